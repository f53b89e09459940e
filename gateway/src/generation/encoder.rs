//! The interface between the output stream and the response format of each API.

use bytes::BytesMut;

use crate::error::ApiError;
use crate::openai::response::{ResponseMetadata, ResponseWriter};
use crate::postprocess::{AggregatedOutput, ChoiceDelta, Usage};

/// Serializes one response, either as a JSON document or as server-sent events.
pub(crate) trait ResponseEncoder: Send {
    /// Writes a non-streaming response.
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage);

    /// Writes the events that precede the first delta.
    fn write_start(&mut self, out: &mut BytesMut, usage: &Usage);

    /// Writes the events of one delta. `usage` computes the token counts so far.
    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        choice: u32,
        delta: &ChoiceDelta,
        usage: &dyn Fn() -> Usage,
    );

    /// Writes the events that end a successful stream.
    fn write_end(&mut self, out: &mut BytesMut, usage: &Usage);

    /// Writes the events that end a failed stream.
    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, usage: &Usage);

    /// How many copies of a streamed delta to charge to the request's memory.
    fn output_copies(&self) -> usize {
        0
    }
}

/// The response side of an API whose requests are translated to Chat Completions.
pub(crate) trait ApiAdapter: Send + Sync {
    /// Creates the encoder for one attempt at the request.
    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder>;
}

/// Encodes chat and text completions.
pub(crate) struct CompletionEncoder {
    pub(crate) writer: ResponseWriter,
    pub(crate) include_usage: bool,
    /// The prompt text to prepend to each choice; empty without `echo`.
    pub(crate) echo: Vec<String>,
}

impl ResponseEncoder for CompletionEncoder {
    fn write_response(&mut self, out: &mut BytesMut, mut output: AggregatedOutput, usage: &Usage) {
        for (choice, prompt) in output.outputs.iter_mut().zip(self.echo.drain(..)) {
            choice.text.insert_str(0, &prompt);
        }
        self.writer.write_response(out, &output, usage);
    }

    fn write_start(&mut self, out: &mut BytesMut, _usage: &Usage) {
        for (choice, text) in (0..).zip(self.echo.drain(..)) {
            let delta = ChoiceDelta {
                text,
                ..ChoiceDelta::default()
            };
            self.writer.write_delta(out, choice, &delta);
        }
    }

    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        choice: u32,
        delta: &ChoiceDelta,
        _usage: &dyn Fn() -> Usage,
    ) {
        self.writer.write_delta(out, choice, delta);
    }

    fn write_end(&mut self, out: &mut BytesMut, usage: &Usage) {
        if self.include_usage {
            self.writer.write_usage_chunk(out, usage);
        }
        out.extend_from_slice(b"data: [DONE]\n\n");
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, _usage: &Usage) {
        out.extend_from_slice(b"data: ");
        error.write_json(out);
        out.extend_from_slice(b"\n\n");
    }
}
