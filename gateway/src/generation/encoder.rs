//! The interface between the output stream and the response format of each API.

use std::sync::Arc;

use bytes::BytesMut;
use starling_protocol::codec::{CodecReport, EngineDefaults};

use super::recording::Recorder;
use crate::error::{ApiError, RefusalWriter};
use crate::openai::completion_writer::{ResponseMetadata, ResponseWriter};
use crate::openai::request::CommonParams;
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

/// The response side of an API whose requests are translated to chat or text completions.
pub(crate) trait ApiAdapter: Send + Sync {
    /// Sets the parameters for which the translated body has no field.
    fn configure(&self, _: &mut CommonParams, _: &CodecReport) {}

    /// Returns the settings that the engine applies on its own route for this API.
    fn engine_defaults(&self, codec: &CodecReport) -> Option<EngineDefaults> {
        codec.defaults
    }

    /// Creates the encoder for one attempt at the request.
    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder>;

    /// Returns the writer of a late refusal, or `None` if no client waits for the stream.
    fn refusal_writer(&self) -> Option<RefusalWriter>;

    /// Returns the recorder of a request that another gateway may have to continue.
    fn recorder(&self) -> Option<Arc<Recorder>> {
        None
    }
}

impl ResponseEncoder for ResponseWriter {
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage) {
        self.write_document(out, &output, usage);
    }

    fn write_start(&mut self, _out: &mut BytesMut, usage: &Usage) {
        self.update_chunk_usage(|| *usage);
    }

    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        choice: u32,
        delta: &ChoiceDelta,
        usage: &dyn Fn() -> Usage,
    ) {
        self.write_role_chunk(out, choice, delta);
        self.update_chunk_usage(usage);
        self.write_chunks(out, choice, delta);
    }

    fn write_end(&mut self, out: &mut BytesMut, usage: &Usage) {
        self.write_usage_chunk(out, usage);
        out.extend_from_slice(b"data: [DONE]\n\n");
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, _usage: &Usage) {
        error.write_event(out);
    }
}
