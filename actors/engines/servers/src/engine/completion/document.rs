//! Relays a response that the worker does not parse, such as embeddings or a transcript, in chunks
//! that fit a link's flow-control window.

use bytes::Bytes;
use reqwest::Response;
use reqwest::header::CONTENT_TYPE;
use serde::Deserialize;
use serde_json::Value;
use starling_engine::{SequenceError, SequenceId};
use starling_platform::thread::spawn_blocking;
use starling_protocol::pass_through::{
    DOCUMENT_CHUNK_BYTES, EngineApi, MAX_DOCUMENT_BYTES, MAX_TRANSCRIPT_CHUNKS, ParsedOutput,
};

use crate::engine::messages::{EventSender, IoEvent};
use crate::shared::http::{HttpError, read_body_up_to};
use crate::shared::protocol::json_fields::parse_count;
use crate::shared::protocol::types::{ResponseChunk, StreamEnd};

/// Forwards the document and returns its last chunk. Nothing is forwarded until the whole document
/// has arrived, so that a broken response can be retried.
pub(crate) async fn relay(
    response: &mut Response,
    api: EngineApi,
    id: SequenceId,
    sender: &EventSender,
) -> Result<ResponseChunk, HttpError> {
    let body = match read_body_up_to(response, MAX_DOCUMENT_BYTES).await {
        Err(error @ HttpError::BodyTooLarge(_)) => {
            let reason = format!("the {error}; send fewer inputs");
            return Ok(ResponseChunk::error(SequenceError::Rejected(reason)));
        }
        result => result?,
    };

    let mut rest = Bytes::from(body);
    let document = rest.clone();
    let parsing = spawn_blocking(move || match api {
        EngineApi::Render => count_rendered_tokens(&document),
        _ => parse_prompt_tokens(&document),
    });
    let prompt_tokens = parsing.await.ok().flatten();

    loop {
        let output = ParsedOutput {
            document: rest.split_to(rest.len().min(DOCUMENT_CHUNK_BYTES)),
            prompt_tokens,
            ..ParsedOutput::default()
        };
        let chunk = ResponseChunk {
            parsed: Some(Box::new(output)),
            end: rest.is_empty().then_some(StreamEnd::Length),
            ..ResponseChunk::default()
        };

        if rest.is_empty() {
            return Ok(chunk);
        }
        sender.send(IoEvent::Chunk(id, chunk)).await;
    }
}

/// Only SGLang has this field. vLLM refuses to render a prompt that exceeds the context.
fn count_rendered_tokens(document: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Document {
        count: u32,
    }
    serde_json::from_slice::<Document>(document)
        .ok()
        .map(|it| it.count)
}

pub(crate) fn is_event_stream(response: &Response) -> bool {
    let content_type = response.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
}

/// Forwards a streamed transcript as it arrives, and returns an empty last chunk.
pub(crate) async fn relay_stream(
    response: &mut Response,
    id: SequenceId,
    sender: &EventSender,
) -> Result<ResponseChunk, HttpError> {
    let to_chunk = |document, end| ResponseChunk {
        parsed: Some(Box::new(ParsedOutput {
            document,
            ..ParsedOutput::default()
        })),
        end,
        ..ResponseChunk::default()
    };

    let mut num_chunks = 0;
    let mut num_bytes = 0;
    while let Some(mut bytes) = response.chunk().await? {
        num_chunks += bytes.len().div_ceil(DOCUMENT_CHUNK_BYTES);
        num_bytes += bytes.len();
        if num_chunks > MAX_TRANSCRIPT_CHUNKS || num_bytes > MAX_DOCUMENT_BYTES {
            let reason = "the transcript is too long; send shorter audio".to_owned();
            return Ok(ResponseChunk::error(SequenceError::Rejected(reason)));
        }

        while !bytes.is_empty() {
            let document = bytes.split_to(bytes.len().min(DOCUMENT_CHUNK_BYTES));
            sender
                .send(IoEvent::Chunk(id, to_chunk(document, None)))
                .await;
        }
    }
    Ok(to_chunk(Bytes::new(), Some(StreamEnd::Length)))
}

fn parse_prompt_tokens(document: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Document {
        usage: Value,
    }
    let Document { usage } = serde_json::from_slice(document).ok()?;
    parse_count(&usage["prompt_tokens"]).or_else(|| parse_count(&usage["total_tokens"]))
}
