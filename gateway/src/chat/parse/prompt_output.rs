//! Adds the prompt's text, token IDs and logprobs to the first delta of a choice.

use starling_protocol::sampling::SampledToken;

use super::choice::PostprocessConfig;
use super::detokenize::Detokenizer;
use super::output::delta::{ChoiceDelta, LogprobEntry, PromptDetails};

/// The parts of one prompt that the response repeats.
#[derive(Debug, Default)]
pub struct PromptOutput {
    /// Text to prepend to each choice.
    pub echo: String,
    /// Whether the first token is a BOS token that `echo` does not contain.
    pub has_added_bos: bool,
    /// Whether the prompt was truncated. As in vLLM, an added BOS token then has no logprob entry.
    pub is_truncated: bool,
    /// The details that are known before generation.
    pub details: PromptDetails,
}

impl PromptOutput {
    /// Prepends the prompt to `out`. `scored` holds the engine's prompt logprobs, if requested.
    pub(super) fn prepend(
        &self,
        config: &PostprocessConfig,
        scored: &[SampledToken],
        out: &mut ChoiceDelta,
    ) {
        out.text.insert_str(0, &self.echo);
        if let Some(count) = config.output.echo_logprobs {
            out.logprobs
                .splice(..0, self.echo_logprobs(config, scored, count));
        }
        let mut details = self.details.clone();
        if config.output.prompt_logprobs.is_some() {
            details.logprobs = scored.to_vec();
        }
        out.prompt = Some(Box::new(details));
    }

    fn echo_logprobs(
        &self,
        config: &PostprocessConfig,
        scored: &[SampledToken],
        count: u8,
    ) -> Vec<LogprobEntry> {
        let mut detokenizer = Detokenizer::new(config.decoder.clone(), false);
        let mut entries = Vec::with_capacity(scored.len());
        let mut text = String::new();
        let mut char_offset = 0;

        for (index, token) in scored.iter().enumerate() {
            text.clear();
            if index > 0 || !self.has_added_bos {
                detokenizer.push(token.id, &mut text);
            } else if self.is_truncated {
                continue;
            }

            let mut token = token.clone();
            token.top.truncate(count.into());
            entries.push(LogprobEntry {
                token,
                char_offset,
                engine_tokens: Vec::new(),
            });
            char_offset += text.chars().count();
        }

        entries
    }
}
