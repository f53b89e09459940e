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

/// The token counts that a document reports.
#[derive(Debug, Default)]
struct Usage {
    prompt_tokens: Option<u32>,
    output_tokens: i32,
}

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
        EngineApi::EmbedV2 => Usage {
            prompt_tokens: count_billed_tokens(&document),
            output_tokens: 0,
        },
        EngineApi::Render => Usage {
            prompt_tokens: count_rendered_tokens(&document),
            output_tokens: 0,
        },
        _ => parse_usage(&document, api).unwrap_or_default(),
    });
    let mut usage = parsing.await.unwrap_or_default();

    loop {
        let output = ParsedOutput {
            document: rest.split_to(rest.len().min(DOCUMENT_CHUNK_BYTES)),
            prompt_tokens: usage.prompt_tokens,
            new_tokens: std::mem::take(&mut usage.output_tokens),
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

/// Cohere's format counts all tokens of a request with an image as image tokens.
fn count_billed_tokens(document: &[u8]) -> Option<u32> {
    #[derive(Deserialize)]
    struct Document {
        meta: Value,
    }
    let Document { meta } = serde_json::from_slice(document).ok()?;
    let count = |name| parse_count(&meta["billed_units"][name]);
    let counts = ["input_tokens", "image_tokens"]
        .into_iter()
        .filter_map(count);
    counts.reduce(u32::saturating_add)
}

fn parse_usage(document: &[u8], api: EngineApi) -> Option<Usage> {
    #[derive(Deserialize)]
    struct Document {
        usage: Value,
    }
    let Document { usage } = serde_json::from_slice(document).ok()?;
    let count = |names: &[&str]| names.iter().find_map(|name| parse_count(&usage[name]));

    let output_tokens =
        count(&["completion_tokens", "output_tokens"]).filter(|_| api.scores_labels());
    Some(Usage {
        prompt_tokens: count(&["prompt_tokens", "input_tokens", "total_tokens"]),
        output_tokens: output_tokens.unwrap_or(0).try_into().ok()?,
    })
}
