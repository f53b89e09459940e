//! Parse: takes output tokens, and gives text, reasoning and tool calls.
//!
//! Output is parsed frame by frame as it arrives, so this stage only sets up the parser that the
//! output stream then runs: [the gateway's](crate::chat::parse), or
//! [a reader](crate::chat::codec::decoder) of what the engine has parsed.

use std::mem::take;
use std::sync::Arc;

use crate::chat::codec::decoder::DecoderConfig;
use crate::chat::preprocessed::{PreprocessedRequest, configure_postprocessing};
use crate::generate::output_stream::Postprocessing;

/// Takes the parser's settings out of `job`.
pub(super) fn configure(job: &mut PreprocessedRequest) -> Postprocessing {
    let Some(tokenizer) = &job.tokenizer else {
        return Postprocessing::Engine(DecoderConfig {
            stop_strings: take(&mut job.params.stop_strings).into(),
            output: job.params.output,
            ends_calls_with_stop: job.ends_calls_with_stop,
        });
    };

    let config = configure_postprocessing(tokenizer, &job.params, take(&mut job.parser_config));
    Postprocessing::Gateway(Arc::new(config))
}
