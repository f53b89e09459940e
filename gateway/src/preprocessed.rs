//! The result of preprocessing, whether the gateway or the engine tokenizes the prompt.

use std::sync::Arc;

use starling_protocol::generate::GenerateSpec;

use crate::openai::completion_writer::CompletionKind;
use crate::openai::request::CommonParams;
use crate::postprocess::{MessageParserConfig, PromptOutput};
use crate::preprocess::ModelTokenizer;

/// A request that was tokenized and validated for one model version.
pub(crate) struct PreprocessedRequest {
    /// `None` if the engine tokenizes the prompt and parses the output.
    pub(crate) tokenizer: Option<Arc<ModelTokenizer>>,
    pub(crate) params: CommonParams,
    pub(crate) specs: Vec<GenerateSpec>,
    /// `messages` or `prompt`.
    pub(crate) prompt_field: &'static str,
    pub(crate) kind: CompletionKind,
    pub(crate) parser_config: MessageParserConfig,
    /// One per prompt, or empty if the response does not repeat the prompt.
    pub(crate) prompt_outputs: Vec<PromptOutput>,
}
