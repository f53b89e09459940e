//! Codecs, which render a request to token IDs and parse its output, and what workers report about
//! their engines' codecs.

use std::hash::{Hash, Hasher};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use starling_ids::TokenId;

use crate::pass_through::{EngineApi, PassThroughRequest};
use crate::sampling::SamplingDefaults;
use crate::tokenizer::TokenizerBundle;

/// The component that renders a request and parses its output.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Codec {
    /// The gateway. Workers see only token IDs.
    #[default]
    Gateway,
    /// The engine's token routes. Workers get token IDs, and return them along with parsed output.
    Engine(Arc<RenderedChat>),
    /// The engine's OpenAI-compatible API. The prompt is only a routing key, which workers do not
    /// receive, and of the sampling parameters only the seed applies.
    PassThrough(Arc<PassThroughRequest>),
}

impl Codec {
    /// Returns the request of [`Self::PassThrough`].
    pub fn pass_through(&self) -> Option<&Arc<PassThroughRequest>> {
        match self {
            Self::PassThrough(request) => Some(request),
            Self::Gateway | Self::Engine(_) => None,
        }
    }

    /// Returns the chat of [`Self::Engine`].
    pub fn rendered(&self) -> Option<&RenderedChat> {
        match self {
            Self::Engine(chat) => Some(chat),
            Self::Gateway | Self::PassThrough(_) => None,
        }
    }

    /// Returns whether the token IDs stay inside the engine.
    pub fn is_pass_through(&self) -> bool {
        self.pass_through().is_some()
    }

    /// See [`PassThroughRequest::is_rendering`].
    pub fn is_rendering(&self) -> bool {
        self.pass_through().is_some_and(|call| call.is_rendering())
    }

    /// See [`RenderedChat::grammar_hash`].
    pub fn grammar_hash(&self) -> Option<u64> {
        self.rendered()?.grammar_hash
    }
}

/// What an engine needs besides the prompt to generate and parse the response to a chat.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenderedChat {
    /// The engine's own sampling parameters and parser context: [`Rendering::fields`] as JSON.
    #[debug(skip)]
    pub fields: String,
    /// Identifies the grammar in `fields`, if there is one.
    pub grammar_hash: Option<u64>,
    /// Whether the client streams. Engines parse a stream and a whole message differently.
    pub is_streamed: bool,
    /// Whether the text omits special tokens.
    pub skips_special_tokens: bool,
}

/// The response of vLLM's `/v1/chat/completions/render`, or of SGLang's `/tokenize`.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Rendering {
    /// The prompt.
    #[serde(alias = "tokens")]
    pub token_ids: Vec<TokenId>,
    /// The other fields of a request to `/inference/v1/generate`.
    #[serde(flatten)]
    pub fields: Map<String, Value>,
}

impl Rendering {
    /// Returns the sampling parameters that differ from the engine's built-in defaults.
    pub fn sampling_params(&self) -> &Value {
        self.fields.get("sampling_params").unwrap_or(&Value::Null)
    }

    /// Returns the output limit, which the engine has fitted to its context and its flags.
    pub fn max_tokens(&self) -> Option<u32> {
        u32::deserialize(&self.sampling_params()["max_tokens"]).ok()
    }
}

/// Where the gateway's codec differs from an engine's, in increasing order of severity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CodecDifference {
    /// The prompts are equal, but the sampling parameters or the parsed messages are not.
    Output,
    /// The prompts differ, or the gateway cannot render any.
    Prompt,
}

/// The result of comparing the gateway's codec with an engine's. The default is that of an engine
/// without a codec.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct CodecReport {
    /// Whether the engine supports [`Codec::Engine`].
    #[serde(rename = "token-routes")]
    pub has_token_routes: bool,
    /// Whether an engine without token routes renders prompts, whose output the gateway can parse.
    pub renders_prompts: bool,
    /// Whether the engine has no tool call parser, so that only the gateway serves tools.
    pub refuses_tools: bool,
    /// Whether an engine that only renders has no reasoning parser, so that reasoning is content.
    pub keeps_reasoning: bool,
    /// Whether the engine rejects `chat_template_kwargs`, as vLLM does with Mistral's tokenizers.
    pub refuses_template_kwargs: bool,
    /// Identifies the parsers of an engine with token routes. A chat that one engine has rendered
    /// runs only on engines with the same parsers.
    pub parsers: u32,
    /// Applies to every chat.
    pub chat_difference: Option<CodecDifference>,
    /// Applies to chats with tools or tool calls.
    pub tool_difference: Option<CodecDifference>,
    /// Replaces the model's `generation_config.json`, if known.
    pub defaults: Option<EngineDefaults>,
    /// SGLang's `--preferred-sampling-params`: values for the fields that a `/generate` request omits.
    pub preferred_sampling: Option<EngineDefaults>,
    /// Whether an engine with token routes lacks Starling's plugin, so that it parses a resumed
    /// stream only in separate calls.
    pub defers_resumed_parsing: bool,
}

impl CodecReport {
    /// Returns a report that holds for a request which may run on either engine. Keeps the
    /// parsers and defaults of `self`.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            has_token_routes: self.has_token_routes && other.has_token_routes,
            renders_prompts: self.renders_prompts && other.renders_prompts,
            refuses_tools: self.refuses_tools || other.refuses_tools,
            keeps_reasoning: self.keeps_reasoning && other.keeps_reasoning,
            refuses_template_kwargs: self.refuses_template_kwargs || other.refuses_template_kwargs,
            parsers: self.parsers,
            chat_difference: self.chat_difference.max(other.chat_difference),
            tool_difference: self.tool_difference.max(other.tool_difference),
            defaults: self.defaults.or(other.defaults),
            preferred_sampling: self.preferred_sampling.or(other.preferred_sampling),
            defers_resumed_parsing: self.defers_resumed_parsing || other.defers_resumed_parsing,
        }
    }

    /// Returns whether the engine has the routes that `codec` needs.
    pub fn supports(&self, codec: &Codec) -> bool {
        match codec {
            Codec::Engine(_) => self.has_token_routes,
            Codec::PassThrough(call) if call.api == EngineApi::Render => self.can_render(),
            Codec::Gateway | Codec::PassThrough(_) => true,
        }
    }

    /// Returns whether a chat that the engine renders can take the token path.
    pub fn can_render(&self) -> bool {
        self.has_token_routes || self.renders_prompts
    }

    /// Returns the difference that applies to a chat.
    pub fn difference(&self, has_tools: bool) -> Option<CodecDifference> {
        let tool_difference = self.tool_difference.filter(|_| has_tools);
        self.chat_difference.max(tool_difference)
    }
}

/// The generation settings that result from an engine's model files and flags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct EngineDefaults {
    /// The values of the parameters that a request omits.
    pub sampling: SamplingDefaults,
    /// An upper bound on every request's output tokens.
    pub max_tokens: Option<u32>,
    /// The default `presence_penalty`.
    pub presence_penalty: f32,
    /// The default `frequency_penalty`.
    pub frequency_penalty: f32,
    /// Whether `skip_special_tokens` is false by default.
    pub keeps_special_tokens: bool,
}

// The numbers come from JSON, which has no NaN.
impl Eq for EngineDefaults {}

impl Hash for EngineDefaults {
    fn hash<H: Hasher>(&self, state: &mut H) {
        rmp_serde::to_vec(self).ok().hash(state);
    }
}

/// Runs the gateway's codec on a fixed set of chats, at a Unix time in seconds. Blocks. Returns no
/// probes if the model's files are unusable.
pub type BuildProbes = fn(&TokenizerBundle, i64) -> Vec<CodecProbe>;

/// A chat, and what the gateway's codec makes of it.
#[derive(Debug, Clone)]
pub struct CodecProbe {
    /// A Chat Completions request without a model.
    pub request: Value,
    /// `None` if the gateway rejects the request.
    pub prompt: Option<Vec<TokenId>>,
    /// Possible responses. `None` if the gateway has no parser for them.
    pub outputs: Option<Vec<ProbeOutput>>,
}

impl CodecProbe {
    /// Returns whether the chat declares tools.
    pub fn has_tools(&self) -> bool {
        !self.request["tools"].is_null()
    }
}

/// A model's output, and the message that the gateway parses from it.
#[derive(Debug, Clone)]
pub struct ProbeOutput {
    /// Names the case in logs.
    pub name: &'static str,
    /// The output without its stop token.
    pub token_ids: Vec<TokenId>,
    /// `None` if the gateway fails the request.
    pub message: Option<ProbeMessage>,
}

/// An assistant message without its call IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProbeMessage {
    /// The reasoning, possibly empty.
    pub reasoning: String,
    /// The content, possibly empty.
    pub content: String,
    /// The name and the arguments of each call.
    pub tool_calls: Vec<(String, String)>,
}
