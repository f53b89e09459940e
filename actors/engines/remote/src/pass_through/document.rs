//! Relays a non-streaming JSON response (embeddings, reranking or tokenization) in chunks that fit
//! a link's flow-control window.

use bytes::Bytes;
use reqwest::Response;
use serde::Deserialize;
use serde_json::Value;
use starling_engine::{SequenceError, SequenceId};
use starling_protocol::pass_through::{
    DOCUMENT_CHUNK_BYTES, MAX_DOCUMENT_BYTES, PassThroughOutput,
};

use crate::http::HttpError;
use crate::protocol::json_fields::parse_count;
use crate::protocol::types::{ResponseChunk, StreamEnd};
use crate::task_context::{EventSender, IoEvent};

/// Forwards the document and returns its last chunk. Nothing is forwarded until the whole document
/// has arrived, so that a broken response can be retried.
pub(crate) async fn relay(
    response: &mut Response,
    id: SequenceId,
    sender: &EventSender,
) -> Result<ResponseChunk, HttpError> {
    let mut body = Vec::new();
    while let Some(bytes) = response.chunk().await? {
        if body.len() + bytes.len() > MAX_DOCUMENT_BYTES {
            return Ok(ResponseChunk::error(SequenceError::Rejected(format!(
                "the response exceeds {MAX_DOCUMENT_BYTES} bytes; send fewer inputs"
            ))));
        }
        body.extend_from_slice(&bytes);
    }

    let mut rest = Bytes::from(body);
    let document = rest.clone();
    let parsing = tokio::task::spawn_blocking(move || parse_prompt_tokens(&document));
    let prompt_tokens = parsing.await.ok().flatten();

    loop {
        let output = PassThroughOutput {
            document: rest.split_to(rest.len().min(DOCUMENT_CHUNK_BYTES)),
            prompt_tokens,
            ..PassThroughOutput::default()
        };
        let chunk = ResponseChunk {
            pass_through: Some(Box::new(output)),
            end: rest.is_empty().then_some(StreamEnd::Length),
            ..ResponseChunk::default()
        };

        if rest.is_empty() {
            return Ok(chunk);
        }
        sender.send(IoEvent::Chunk(id, chunk)).await;
    }
}

fn parse_prompt_tokens(document: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Document {
        usage: Value,
    }
    let Document { usage } = serde_json::from_slice(document).ok()?;
    parse_count(&usage["prompt_tokens"]).or_else(|| parse_count(&usage["total_tokens"]))
}
