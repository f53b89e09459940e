//! Prepares the parts of a prompt that the response repeats, and charges their memory.

use starling_protocol::sampling::MAX_PROMPT_LOGPROBS;

use crate::admit::admission::AdmissionPermit;
use crate::chat::encode::completion_writer::TOKEN_ID_BYTES;
use crate::chat::encode::json_writer::escaped_len;
use crate::chat::encode::logprobs::LOGPROB_BYTES;
use crate::chat::parse::{PromptDetails, PromptOutput};
use crate::chat::render::prompt_options::PromptTokens;
use crate::chat::request::{CommonParams, ResponseMode};
use crate::chat::validate::invalid_value;
use crate::error::RequestError;

/// Lower than the non-streaming limit, because streams are serialized on the async runtime instead
/// of the tokenizer pool.
const MAX_STREAMED_PROMPT_LOGPROBS: usize = 1 << 16;

/// The text forms of a prompt; empty unless requested.
#[derive(Default)]
pub(super) struct PromptTexts {
    pub(super) echo: String,
    pub(super) rendered: String,
}

/// Returns `None` if the response does not repeat the prompt.
pub(super) fn prepare(
    params: &CommonParams,
    permit: &mut AdmissionPermit,
    prompt: &PromptTokens,
    texts: PromptTexts,
) -> Result<Option<PromptOutput>, RequestError> {
    let options = params.output;
    if !options.returns_prompt() {
        return Ok(None);
    }

    let choices = params.choices as usize;
    let top = options.engine_prompt_logprobs();
    // Remote engines return the same number of top logprobs for prompt and output tokens.
    let per_token = top.map_or(0, |top| {
        usize::from(top.max(params.logprobs.unwrap_or(0))) + 1
    });
    let num_logprobs = choices * prompt.ids.len() * per_token;

    let max = match params.response_mode {
        ResponseMode::Unary => MAX_PROMPT_LOGPROBS,
        ResponseMode::Stream { .. } => MAX_STREAMED_PROMPT_LOGPROBS,
    };
    if num_logprobs > max {
        let param = options
            .prompt_logprobs
            .map_or("logprobs", |_| "prompt_logprobs");
        let rule = format!(
            "results in {num_logprobs} logprobs for one prompt, above the limit of {max}; lower it or shorten the prompt"
        );
        return Err(invalid_value(param, rule).into());
    }

    let token_ids = if options.token_ids {
        prompt.ids.clone()
    } else {
        Vec::new()
    };

    // Every choice holds a copy, and the serialized response holds another.
    let text_bytes = |text: &str| text.len() + escaped_len(text);
    let choice_bytes =
        text_bytes(&texts.echo) + text_bytes(&texts.rendered) + token_ids.len() * TOKEN_ID_BYTES;
    permit.add_memory(choices * choice_bytes + num_logprobs * LOGPROB_BYTES)?;

    Ok(Some(PromptOutput {
        echo: texts.echo,
        has_added_bos: prompt.has_added_bos,
        is_truncated: prompt.is_truncated,
        details: PromptDetails {
            token_ids,
            text: texts.rendered,
            logprobs: Vec::new(),
        },
    }))
}
