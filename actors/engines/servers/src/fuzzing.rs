//! Lets `tests/fuzz` drive the response parsers without a server.

use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use starling_engine::{SequenceDelta, SequenceRequest};

use crate::engine::sequence::RemoteSequence;
use crate::shared::api::ServerKind;
use crate::shared::protocol::json_fields::parse_event_or_error;
use crate::shared::protocol::stream_parser::StreamParser;
use crate::shared::protocol::tokenizer::TextCodec;

/// Returns the output of a response, up to its finish reason or its first error.
pub fn parse_response(
    kind: ServerKind,
    request: &SequenceRequest,
    codec: &Arc<TextCodec>,
    events: &[Value],
) -> Vec<SequenceDelta> {
    let mut parser = match request.codec.pass_through() {
        Some(_) => Box::new(StreamParser::default()),
        None => kind.response_parser(request, codec),
    };
    let mut sequence = RemoteSequence::new(request.clone(), 0, Instant::now());

    let mut deltas: Vec<SequenceDelta> = Vec::new();
    for event in events.iter().map(Some).chain([None]) {
        let chunk = match event {
            Some(event) => parse_event_or_error(&mut *parser, event),
            None => Ok(parser.finish()),
        };
        let Ok(Ok(delta)) = chunk.map(|chunk| sequence.apply_chunk(chunk, codec)) else {
            break;
        };

        deltas.extend(delta);
        if deltas.last().is_some_and(|delta| delta.finish.is_some()) {
            break;
        }
    }
    deltas
}
