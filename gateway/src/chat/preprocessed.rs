//! The result of preprocessing, whether the gateway or the engine tokenizes the prompt.

use std::sync::Arc;

use starling_protocol::generate::GenerateSpec;

use crate::chat::encode::completion_writer::CompletionKind;
use crate::chat::parse::{MessageParserConfig, PostprocessConfig, PromptOutput};
use crate::chat::render::ModelTokenizer;
use crate::chat::request::CommonParams;

/// A request that was tokenized and validated for one model version.
pub(crate) struct PreprocessedRequest {
    /// `None` if the engine parses the output.
    pub(crate) tokenizer: Option<Arc<ModelTokenizer>>,
    pub(crate) params: CommonParams,
    pub(crate) specs: Vec<GenerateSpec>,
    /// `messages` or `prompt`.
    pub(crate) prompt_field: &'static str,
    pub(crate) kind: CompletionKind,
    pub(crate) parser_config: MessageParserConfig,
    /// One per prompt, or empty if the response does not repeat the prompt.
    pub(crate) prompt_outputs: Vec<PromptOutput>,
    /// Whether a tool call finishes with `stop`, as in vLLM's chat API if `tool_choice` names it.
    pub(crate) ends_calls_with_stop: bool,
}

impl PreprocessedRequest {
    /// Returns whether a prompt leaves less than its output limit, counted up to half of the context,
    /// or than an eighth of the context if there is no limit. A pass-through prompt's length is unknown.
    pub(crate) fn lacks_output_space(&self, context_length: u32) -> bool {
        let limit = self.params.max_tokens.unwrap_or(context_length / 8);
        let max_prompt = (context_length - limit.min(context_length / 2)) as usize;
        let specs = self.specs.iter();
        let mut tokenized = specs.filter(|spec| !spec.codec.is_pass_through());
        tokenized.any(|spec| spec.prompt.len() > max_prompt)
    }
}

pub(crate) fn configure_postprocessing(
    tokenizer: &ModelTokenizer,
    params: &CommonParams,
    parser_config: MessageParserConfig,
) -> PostprocessConfig {
    PostprocessConfig {
        decoder: tokenizer.decoder().clone(),
        stop_strings: params.stop_strings.as_slice().into(),
        min_tokens: params.min_tokens,
        skip_special_tokens: params.skip_special_tokens,
        preserved_tokens: tokenizer.special_token_ids(&parser_config.tags()).into(),
        stop_tokens: if params.ignore_eos {
            Vec::new()
        } else {
            tokenizer.special_token_ids(parser_config.stop_tokens())
        },
        logprobs: params.logprobs.is_some(),
        output: params.output,
        parser_config,
    }
}
