//! Adapts a request with a structural tag to the server, resending it before the first token if
//! necessary.
//!
//! If the server rejects the tag, the request is resent with its non-strict schemas relaxed.
//!
//! A server may defer a grammar until it has seen the end of the reasoning, with no way to report
//! or override that. A one-token probe detects such a server, which gets the tag without its
//! reasoning block. If the model then skips reasoning, the grammar would never apply, so the request
//! is resent with an empty block appended to the prompt. A resumed request's earlier output shows
//! whether it needs that block.

use std::sync::{Arc, OnceLock};

use serde_json::Value;
use starling_engine::{SequenceError, SequenceRequest, SubmitError};
use starling_protocol::sampling::SampledToken;
use starling_protocol::structured_output::{
    Format, ReasoningBlock, StructuralTag, StructuredOutput,
};

use super::{Attempt, parse_error_response, send};
use crate::engine::messages::{EventSender, IoRequest};
use crate::engine::task_context::TaskContext;
use crate::shared::api::constraint;
use crate::shared::api::resume;
use crate::shared::http::read_body;
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{
    HttpRequest, ResponseChunk, ResponseError, ResponseParser, StreamEnd,
};

const REASONING_SKIPPED: &str = "the model skipped its reasoning";
/// Bounds the whitespace that may precede the opening marker.
const MAX_HELD_TOKENS: usize = 16;

/// Sends the request up to four times and returns the last attempt.
pub(super) async fn run(
    context: &TaskContext,
    request: &mut IoRequest,
    sequence: &SequenceRequest,
    mut tag: StructuralTag,
    sender: &EventSender,
) -> Result<Attempt, SequenceError> {
    let mut deferred = None;
    if let Some(block) = &tag.reasoning
        && defers_grammar(context, &request.defers_grammar, block).await?
    {
        deferred = tag.reasoning.take();
        if let Some(block) =
            deferred.take_if(|block| has_skipped_reasoning(&context.codec, sequence, block))
        {
            append_empty_reasoning(context, &mut request.http_request, sequence, &block)?;
        }
        prepare_request(context, request, sequence, &tag, deferred.as_ref())?;
    }

    loop {
        let attempt = send(context, request, sender).await;
        let reason = match &attempt.final_chunk.end {
            Some(StreamEnd::Error(SequenceError::Rejected(reason))) if !attempt.has_output => {
                reason
            }
            _ => return Ok(attempt),
        };

        if let Some(block) = deferred.take_if(|_| reason == REASONING_SKIPPED) {
            append_empty_reasoning(context, &mut request.http_request, sequence, &block)?;
        } else if !tag.relax() {
            return Err(SequenceError::Rejected(without_grammar(reason, &tag)));
        }

        prepare_request(context, request, sequence, &tag, deferred.as_ref())?;
    }
}

/// Sets the grammar and resets the parser. `deferred` is the reasoning block, if the server applies
/// the grammar only after that block.
fn prepare_request(
    context: &TaskContext,
    request: &mut IoRequest,
    sequence: &SequenceRequest,
    tag: &StructuralTag,
    deferred: Option<&ReasoningBlock>,
) -> Result<(), SequenceError> {
    let constraint = match deferred {
        Some(block) => Format::sequence([block.padding(), tag.format.clone()]).into(),
        None => StructuredOutput::Tag(Box::new(tag.clone())),
    };
    constraint::insert(context.kind, &constraint, &mut request.http_request.body)
        .map_err(SequenceError::rejected)?;

    let inner = context.kind.response_parser(sequence, &context.codec);
    request.parser = match deferred {
        Some(block) if !block.is_open && sequence.resumed_tokens == 0 => Box::new(ReasoningGuard {
            inner,
            codec: context.codec.clone(),
            begin: block.begin.trim().to_owned(),
            held: Some(Vec::new()),
        }),
        _ => inner,
    };

    Ok(())
}

/// Returns whether the server leaves reasoning unconstrained by itself. The watchdog's timeout for
/// the request's first token also bounds the probe.
async fn defers_grammar(
    context: &TaskContext,
    probed: &OnceLock<bool>,
    block: &ReasoningBlock,
) -> Result<bool, SequenceError> {
    let Some(deferral) = &context.kind.capabilities.grammar_deferral else {
        return Ok(false);
    };
    if let Some(&known) = probed.get() {
        return Ok(known);
    }

    let prompt = context.codec.encode(&block.begin);
    let probe = (deferral.probe)(prompt.map_err(SequenceError::rejected)?);

    let unavailable = |error| SequenceError::Unavailable(context.describe_error(error));
    let mut response = context
        .client
        .post(probe.path, &probe)
        .await
        .map_err(unavailable)?;
    if response.status() != 200 {
        return Err(parse_error_response(&mut response).await);
    }

    let body = read_body(response).await.map_err(unavailable)?;
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    Ok(*probed.get_or_init(|| (deferral.is_deferred)(&body)))
}

/// Returns whether the sequence has earlier output that does not begin with reasoning.
fn has_skipped_reasoning(
    codec: &TextCodec,
    sequence: &SequenceRequest,
    block: &ReasoningBlock,
) -> bool {
    let (_, output) = sequence.split_resumed();
    let start = &output[..output.len().min(MAX_HELD_TOKENS)];
    let text = codec.decode(start).unwrap_or_default();
    !block.is_open && !output.is_empty() && !text.trim_start().starts_with(block.begin.trim())
}

fn append_empty_reasoning(
    context: &TaskContext,
    request: &mut HttpRequest,
    sequence: &SequenceRequest,
    block: &ReasoningBlock,
) -> Result<(), SequenceError> {
    let empty = context
        .codec
        .encode(&format!("{}{}", block.begin, block.end));
    let empty = empty.map_err(SequenceError::rejected)?;
    let (prompt, output) = sequence.split_resumed();
    let prompt = [prompt, &empty[..], output].concat();
    let context_length = context.expected.context_length.unwrap_or(u32::MAX) as usize;
    let remaining_context = context_length.saturating_sub(prompt.len());
    let max_tokens = remaining_context.min(sequence.stop.max_tokens as usize);

    if let Some(deferral) = &context.kind.capabilities.grammar_deferral {
        (deferral.replace_prompt)(request, prompt, max_tokens);
    }
    if !output.is_empty() {
        resume::mark_output(context.kind, &mut request.body, sequence);
    }
    Ok(())
}

/// Replaces a grammar error, which may quote the generated grammar.
fn without_grammar(reason: &str, tag: &StructuralTag) -> String {
    let lowercase = reason.to_lowercase();
    if !["grammar", "structural", "schema"]
        .iter()
        .any(|word| lowercase.contains(word))
    {
        return reason.to_owned();
    }
    let reason = match tag.as_json() {
        Some(_) => reason,
        None => {
            "the engine cannot compile the constraint; simplify it or set `strict` to false, and \
             check that the engine supports structural tags"
        }
    };
    SubmitError::StructuredOutput(reason.to_owned()).to_string()
}

/// Ends a response with [`REASONING_SKIPPED`] unless it starts with the opening marker.
struct ReasoningGuard {
    inner: Box<dyn ResponseParser>,
    codec: Arc<TextCodec>,
    begin: String,
    /// The output so far, or `None` once the marker is complete.
    held: Option<Vec<SampledToken>>,
}

impl ReasoningGuard {
    fn check(&mut self, mut chunk: ResponseChunk) -> ResponseChunk {
        let has_failed = matches!(chunk.end, Some(StreamEnd::Error(_)));
        let Some(mut held) = self.held.take().filter(|_| !has_failed) else {
            return chunk;
        };
        held.append(&mut chunk.tokens);
        let ids: Vec<_> = held.iter().map(|token| token.id).collect();
        let text = self.codec.decode(&ids).unwrap_or_default();
        let text = text.trim_start();
        if text.starts_with(&self.begin) {
            chunk.tokens = held;
        } else if self.begin.starts_with(text) && chunk.end.is_none() && ids.len() < MAX_HELD_TOKENS
        {
            self.held = Some(held);
        } else {
            return ResponseChunk::error(SequenceError::Rejected(REASONING_SKIPPED.to_owned()));
        }
        chunk
    }
}

impl ResponseParser for ReasoningGuard {
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let chunk = self.inner.parse_event(data)?;
        Ok(self.check(chunk))
    }

    fn unread_members(&self) -> &'static [&'static str] {
        self.inner.unread_members()
    }

    fn max_event_entries(&self) -> usize {
        self.inner.max_event_entries()
    }

    fn finish(&mut self) -> ResponseChunk {
        let chunk = self.inner.finish();
        self.check(chunk)
    }
}
