//! The interface between the output stream and the response format of each API.

use std::sync::Arc;

use bytes::BytesMut;
use starling_protocol::codec::{CodecReport, EngineDefaults};

use super::recording::Recorder;
use crate::chat::encode::completion_writer::{ResponseMetadata, ResponseWriter};
use crate::chat::parse::{AggregatedOutput, ChoiceDelta, Usage};
use crate::chat::request::CommonParams;
use crate::chat::request::revision::Revision;
use crate::error::ApiError;
use crate::http::keep_alive::{KEEP_ALIVE_COMMENT, WaitingChunks, WaitingEvents};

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

    /// Writes what the API's clients count as activity on an idle stream.
    fn write_keep_alive(&mut self, out: &mut BytesMut) {
        out.extend_from_slice(KEEP_ALIVE_COMMENT);
    }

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
    /// Sets the parameters that depend on the engine, or that only this API has.
    fn configure(&self, _: &mut CommonParams, _: &CodecReport) {}

    /// Returns the settings that the engine applies on its own route for this API.
    fn engine_defaults(&self, codec: &CodecReport) -> Option<EngineDefaults> {
        codec.defaults
    }

    /// Notes that the request was revised, for a response that repeats its settings.
    fn record_revision(&self, _: Revision) {}

    /// Creates the encoder for one attempt at the request.
    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder>;

    /// Returns `None` if no client waits for the stream.
    fn waiting_events(&self) -> Option<Box<dyn WaitingEvents>> {
        Some(Box::new(WaitingChunks))
    }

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
