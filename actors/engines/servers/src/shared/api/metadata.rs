//! What a server reports about its model and its cache.

use serde_json::Value;
use starling_protocol::codec::EngineDefaults;

use super::ServerKind;
use super::query::DiscoveryError;
use crate::shared::protocol::json_fields::{parse_positive, parse_text};

/// Smallest block size for routing, in tokens. Smaller blocks would inflate the prefix index.
const MIN_BLOCK_SIZE: u32 = 16;
/// Maximum number of data-parallel ranks, which is the worker limit of a node.
pub(crate) const MAX_RANKS: u32 = 64;

/// The configuration that a server reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerMetadata {
    /// The kind of server.
    pub kind: ServerKind,
    /// The name of the base model in the server's API.
    pub served_name: Option<String>,
    /// The server's other names for the base model.
    pub aliases: Vec<String>,
    /// The path or Hugging Face ID from which the server loaded the model.
    pub model_path: Option<String>,
    /// Maximum number of prompt plus output tokens.
    pub context_length: Option<u32>,
    /// Tokens per KV block: the smallest multiple of the server's block size that is at least 16.
    pub block_size: u32,
    /// The server's 1 to 64 data-parallel ranks, in ascending order. They start above 0 if other
    /// servers run the lower ranks.
    pub ranks: Vec<u32>,
    /// Whether the server is known to compute embeddings or scores instead of generating text.
    pub is_pooling: bool,
    /// Whether the server is known to accept only audio, as it does for Whisper.
    pub is_speech_only: bool,
    /// Set if the server can be the codec of requests that carry token IDs.
    pub token_routes: Option<TokenRoutes>,
    /// Set if the server renders a whole chat request, but parses no tokens.
    pub renderer: Option<PromptRenderer>,
    /// SGLang's `--preferred-sampling-params`, which apply to `/generate` but not to chat requests.
    pub preferred_sampling: Option<EngineDefaults>,
    /// The server's flags that cost performance, each with its remedy.
    pub warnings: Vec<&'static str>,
}

/// What a server's routes for rendering and parsing have shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TokenRoutes {
    /// A lower bound, for a node that cannot read the tokenizer.
    pub min_vocab_size: u32,
    /// The name of the reasoning parser, if one is configured.
    pub reasoning_parser: Option<String>,
}

/// The settings of a server whose output the gateway must parse. Parsers have vLLM's names, or
/// `auto` if the server does not report them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromptRenderer {
    /// The route that renders.
    pub path: &'static str,
    /// The tool call parser, if the server has one.
    pub tool_parser: Option<String>,
    /// The reasoning parser, if the server has one.
    pub reasoning_parser: Option<String>,
    /// Whether omitted sampling parameters are neutral.
    pub ignores_generation_config: bool,
}

impl ServerMetadata {
    /// Reads an entry of `/v1/models`.
    pub(crate) fn new(kind: ServerKind, model: &Value) -> Self {
        Self {
            kind,
            served_name: parse_text(&model["id"]),
            aliases: Vec::new(),
            model_path: parse_text(&model["root"]),
            context_length: parse_positive(&model["max_model_len"]),
            block_size: MIN_BLOCK_SIZE,
            ranks: vec![0],
            is_pooling: false,
            is_speech_only: false,
            token_routes: None,
            renderer: None,
            preferred_sampling: None,
            warnings: Vec::new(),
        }
    }

    /// Derives the block size for routing from the server's own, if that is known.
    pub(crate) fn set_block_size(&mut self, reported: Option<u32>) {
        self.block_size = reported
            .and_then(|size| MIN_BLOCK_SIZE.checked_next_multiple_of(size))
            .unwrap_or(MIN_BLOCK_SIZE);
    }

    /// Checks that workers which started with this metadata can serve the restarted server. They
    /// follow a new context length or checkpoint by publishing a new model version.
    pub(crate) fn check_compatible(&self, current: &Self) -> Result<(), DiscoveryError> {
        let change = if self.block_size != current.block_size {
            format!(
                "block size changed from {} to {}",
                self.block_size, current.block_size
            )
        } else if self.is_pooling != current.is_pooling {
            "task changed between generation and pooling".to_owned()
        } else if self.renderer != current.renderer {
            "parsers or chat settings changed".to_owned()
        } else if self.ranks != current.ranks {
            format!(
                "data-parallel ranks changed from {:?} to {:?}",
                self.ranks, current.ranks
            )
        } else if let (Some(old), Some(new)) = (&self.served_name, &current.served_name)
            && old != new
        {
            format!("model name changed from {old} to {new}")
        } else {
            return Ok(());
        };

        let reason = format!("the server's {change}; restart this node");
        Err(DiscoveryError::Misconfigured(reason))
    }
}
