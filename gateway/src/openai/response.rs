//! Serializes completion responses and SSE chunks.
//!
//! The prefix shared by all chunks of a stream is serialized once, in [`ResponseWriter::new`].

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use starling_ids::{RequestId, TokenId};
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use super::json_writer;
use crate::postprocess::{
    AggregatedOutput, ChoiceDelta, ChoiceFinishReason, ChoiceOutput, LogprobEntry, TokenDecoder,
    Usage,
};

/// The response object type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompletionKind {
    /// `chat.completion`.
    Chat,
    /// `text_completion`.
    Text,
}

/// Per-request inputs of response serialization.
#[derive(Debug, Clone)]
pub struct ResponseMetadata {
    /// Forms the response's `id`.
    pub request_id: RequestId,
    /// Unix time in seconds.
    pub created_s: u64,
    /// The served model name.
    pub model: String,
    /// Chat or text completion.
    pub kind: CompletionKind,
    /// Whether logprobs were requested.
    pub logprobs: bool,
    /// Decodes the tokens in logprob entries.
    pub decoder: Arc<TokenDecoder>,
    /// Random seed for tool call IDs.
    pub tool_call_id_seed: u64,
}

impl ResponseMetadata {
    /// Returns nine alphanumeric characters, the only ID format that Mistral's templates accept.
    pub(crate) fn call_id(&self, choice: u32, call: u32) -> String {
        const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
        let offset = (u64::from(choice) << 16) + u64::from(call);
        let number = self.tool_call_id_seed.wrapping_add(offset);
        (0..9)
            .map(|exponent| char::from(DIGITS[(number / 62u64.pow(exponent) % 62) as usize]))
            .collect()
    }
}

/// Serializes one response, as a JSON document or as SSE chunks.
#[derive(Debug)]
pub struct ResponseWriter {
    metadata: ResponseMetadata,
    /// Everything up to and including `"choices":[`.
    chunk_prefix: Bytes,
    /// Everything after the last field of a choice.
    chunk_suffix: &'static [u8],
    /// Whether each choice has sent its initial `role` chunk.
    role_sent: Vec<bool>,
}

impl ResponseWriter {
    /// Creates a writer. With `include_usage`, content chunks carry `"usage":null`.
    pub fn new(metadata: ResponseMetadata, choices: usize, include_usage: bool) -> Self {
        let mut chunk_prefix = BytesMut::with_capacity(192);
        chunk_prefix.extend_from_slice(b"data: ");
        let object = match metadata.kind {
            CompletionKind::Chat => "chat.completion.chunk",
            CompletionKind::Text => "text_completion",
        };
        write_prefix(&mut chunk_prefix, &metadata, object);
        let chunk_suffix: &[u8] = if include_usage {
            b"}],\"usage\":null}\n\n"
        } else {
            b"}]}\n\n"
        };
        Self {
            metadata,
            chunk_prefix: chunk_prefix.freeze(),
            chunk_suffix,
            role_sent: vec![false; choices],
        }
    }

    /// Writes the chunks of one delta: the role (once per choice), the content and the finish
    /// reason.
    pub fn write_delta(&mut self, out: &mut BytesMut, choice: u32, delta: &ChoiceDelta) {
        if let Some(role_sent) = self.role_sent.get_mut(choice as usize)
            && !*role_sent
        {
            *role_sent = true;
            if self.metadata.kind == CompletionKind::Chat {
                self.write_chunk(out, choice, None, |out| {
                    out.extend_from_slice(
                        br#""delta":{"role":"assistant","content":""},"logprobs":null"#,
                    )
                });
            }
        }
        // Logprobs go into the delta's first chunk, whether it holds reasoning, text or a tool
        // call.
        let mut entries = Some(delta.logprobs.as_slice());
        if !delta.reasoning.is_empty() {
            let write_reasoning = |out: &mut BytesMut| {
                out.extend_from_slice(br#""delta":{"reasoning_content":"#);
                json_writer::write_string(out, &delta.reasoning);
                out.extend_from_slice(b"}");
            };
            self.write_content_chunk(out, choice, entries.take(), write_reasoning);
        }
        let only_logprobs =
            delta.reasoning.is_empty() && delta.tool_calls.is_empty() && !delta.logprobs.is_empty();
        if !delta.text.is_empty() || only_logprobs {
            self.write_content_chunk(out, choice, entries.take(), |out| {
                self.write_text(out, &delta.text)
            });
        }
        for call in &delta.tool_calls {
            if let Some(name) = &call.name {
                let id = self.metadata.call_id(choice, call.index);
                self.write_content_chunk(out, choice, entries.take(), |out| {
                    write_call_delta(out, call.index, Some((&id, name)), "")
                });
            }
            if !call.arguments.is_empty() {
                self.write_content_chunk(out, choice, entries.take(), |out| {
                    write_call_delta(out, call.index, None, &call.arguments)
                });
            }
        }
        if let Some(finish) = delta.finish_reason {
            self.write_chunk(out, choice, Some(finish), |out| match self.metadata.kind {
                CompletionKind::Chat => out.extend_from_slice(br#""delta":{},"logprobs":null"#),
                CompletionKind::Text => out.extend_from_slice(br#""text":"","logprobs":null"#),
            });
        }
    }

    /// Writes the final chunk, which has usage and no choices.
    pub fn write_usage_chunk(&self, out: &mut BytesMut, usage: &Usage) {
        out.extend_from_slice(&self.chunk_prefix);
        out.extend_from_slice(b"],\"usage\":");
        write_usage(out, usage);
        out.extend_from_slice(b"}\n\n");
    }

    /// Writes a non-streaming response.
    pub fn write_response(&self, out: &mut BytesMut, aggregated: &AggregatedOutput, usage: &Usage) {
        let object = match self.metadata.kind {
            CompletionKind::Chat => "chat.completion",
            CompletionKind::Text => "text_completion",
        };
        write_prefix(out, &self.metadata, object);
        let choices = (0..).zip(&aggregated.outputs);
        write_comma_separated(out, choices, |out, (index, output)| {
            self.write_choice(out, index, output)
        });
        out.extend_from_slice(b"],\"usage\":");
        write_usage(out, usage);
        out.extend_from_slice(b"}");
    }

    fn write_choice(&self, out: &mut BytesMut, index: u64, output: &ChoiceOutput) {
        out.extend_from_slice(b"{\"index\":");
        json_writer::write_integer(out, index);
        match self.metadata.kind {
            CompletionKind::Chat => {
                out.extend_from_slice(br#","message":{"role":"assistant","content":"#);
                if output.text.is_empty()
                    && !(output.tool_calls.is_empty() && output.reasoning.is_empty())
                {
                    out.extend_from_slice(b"null");
                } else {
                    json_writer::write_string(out, &output.text);
                }
                out.extend_from_slice(b",\"refusal\":null");
                if !output.reasoning.is_empty() {
                    out.extend_from_slice(b",\"reasoning_content\":");
                    json_writer::write_string(out, &output.reasoning);
                }
                if !output.tool_calls.is_empty() {
                    out.extend_from_slice(b",\"tool_calls\":[");
                    let calls = (0..).zip(&output.tool_calls);
                    write_comma_separated(out, calls, |out, (number, call)| {
                        let id = self.metadata.call_id(index as u32, number);
                        write_call(out, &id, &call.name, &call.arguments);
                    });
                    out.extend_from_slice(b"]");
                }
                out.extend_from_slice(b"}");
            }
            CompletionKind::Text => {
                out.extend_from_slice(b",\"text\":");
                json_writer::write_string(out, &output.text);
            }
        }
        out.extend_from_slice(b",\"logprobs\":");
        self.write_logprobs(out, &output.logprobs);
        write_finish_reason(out, output.finish_reason);
        out.extend_from_slice(b"}");
    }

    fn write_chunk(
        &self,
        out: &mut BytesMut,
        choice: u32,
        finish: Option<ChoiceFinishReason>,
        body: impl FnOnce(&mut BytesMut),
    ) {
        out.reserve(self.chunk_prefix.len() + 160);
        out.extend_from_slice(&self.chunk_prefix);
        out.extend_from_slice(b"{\"index\":");
        json_writer::write_integer(out, u64::from(choice));
        out.extend_from_slice(b",");
        body(out);
        write_finish_reason(out, finish);
        out.extend_from_slice(self.chunk_suffix);
    }

    fn write_content_chunk(
        &self,
        out: &mut BytesMut,
        choice: u32,
        entries: Option<&[LogprobEntry]>,
        delta: impl FnOnce(&mut BytesMut),
    ) {
        self.write_chunk(out, choice, None, |out| {
            delta(out);
            out.extend_from_slice(b",\"logprobs\":");
            match entries {
                Some(entries) => self.write_logprobs(out, entries),
                None => out.extend_from_slice(b"null"),
            }
        });
    }

    fn write_text(&self, out: &mut BytesMut, text: &str) {
        match self.metadata.kind {
            CompletionKind::Chat => {
                out.extend_from_slice(br#""delta":{"content":"#);
                json_writer::write_string(out, text);
                out.extend_from_slice(b"}");
            }
            CompletionKind::Text => {
                out.extend_from_slice(br#""text":"#);
                json_writer::write_string(out, text);
            }
        }
    }

    fn write_logprobs(&self, out: &mut BytesMut, entries: &[LogprobEntry]) {
        match self.metadata.kind {
            _ if !self.metadata.logprobs => out.extend_from_slice(b"null"),
            CompletionKind::Chat => self.write_chat_logprobs(out, entries),
            CompletionKind::Text => self.write_text_logprobs(out, entries),
        }
    }

    fn write_chat_logprobs(&self, out: &mut BytesMut, entries: &[LogprobEntry]) {
        out.extend_from_slice(b"{\"content\":[");
        write_comma_separated(out, entries, |out, entry| {
            self.write_token_fields(out, entry.token.id, sampled_logprob(&entry.token));
            out.extend_from_slice(b",\"top_logprobs\":[");
            write_comma_separated(out, &entry.token.top, |out, top: &TokenLogprob| {
                self.write_token_fields(out, top.id, top.logprob);
                out.extend_from_slice(b"}");
            });
            out.extend_from_slice(b"]}");
        });
        out.extend_from_slice(b"],\"refusal\":null}");
    }

    /// Writes a token's logprob object without the closing brace.
    fn write_token_fields(&self, out: &mut BytesMut, id: TokenId, value: f32) {
        let bytes = self.metadata.decoder.token_bytes(id);
        out.extend_from_slice(b"{\"token\":");
        json_writer::write_string(out, &String::from_utf8_lossy(&bytes));
        out.extend_from_slice(b",\"logprob\":");
        json_writer::write_logprob(out, value);
        out.extend_from_slice(b",\"bytes\":[");
        write_comma_separated(out, &bytes, |out, byte| {
            json_writer::write_integer(out, u64::from(*byte))
        });
        out.extend_from_slice(b"]");
    }

    /// Writes the top tokens plus the sampled one. Of tokens with the same text, the most likely is
    /// kept.
    fn write_text_top_logprobs(&self, out: &mut BytesMut, token: &SampledToken) {
        let mut names: Vec<(String, f32)> = Vec::with_capacity(token.top.len() + 1);
        let sampled = (token.id, sampled_logprob(token));
        let top = token.top.iter().map(|top| (top.id, top.logprob));
        for (id, logprob) in top.chain([sampled]) {
            let name = self.token_text(id);
            if names.iter().all(|(other, _)| *other != name) {
                names.push((name, logprob));
            }
        }
        out.extend_from_slice(b"{");
        write_comma_separated(out, &names, |out, (name, logprob)| {
            json_writer::write_string(out, name);
            out.extend_from_slice(b":");
            json_writer::write_logprob(out, *logprob);
        });
        out.extend_from_slice(b"}");
    }

    fn token_text(&self, id: TokenId) -> String {
        String::from_utf8(self.metadata.decoder.token_bytes(id))
            .unwrap_or_else(|error| escape_bytes(error.as_bytes()))
    }

    fn write_text_logprobs(&self, out: &mut BytesMut, entries: &[LogprobEntry]) {
        let write_token_text =
            |out: &mut BytesMut, id: TokenId| json_writer::write_string(out, &self.token_text(id));
        out.extend_from_slice(b"{\"tokens\":[");
        write_comma_separated(out, entries, |out, entry| {
            write_token_text(out, entry.token.id)
        });
        out.extend_from_slice(b"],\"token_logprobs\":[");
        write_comma_separated(out, entries, |out, entry| {
            json_writer::write_logprob(out, sampled_logprob(&entry.token))
        });
        out.extend_from_slice(b"],\"top_logprobs\":[");
        write_comma_separated(out, entries, |out, entry| {
            self.write_text_top_logprobs(out, &entry.token);
        });
        out.extend_from_slice(b"],\"text_offset\":[");
        write_comma_separated(out, entries, |out, entry| {
            json_writer::write_integer(out, entry.char_offset as u64)
        });
        out.extend_from_slice(b"]}");
    }
}

/// Estimates the memory that `delta` adds to a non-streaming response, both aggregated and
/// serialized.
pub fn buffered_bytes(delta: &ChoiceDelta) -> usize {
    /// One log-probability with its token's text and bytes.
    const LOGPROB_BYTES: usize = 96;
    let arguments = delta.tool_calls.iter().map(|call| &call.arguments);
    let texts = arguments
        .chain([&delta.text, &delta.reasoning])
        .map(|text| text.len() + json_writer::escaped_len(text));
    let entries = delta
        .logprobs
        .iter()
        .map(|entry| size_of::<LogprobEntry>() + (1 + entry.token.top.len()) * LOGPROB_BYTES);
    texts.chain(entries).sum()
}

/// Writes a `delta` for one tool call. `id_and_name` is set only for that call's first delta.
fn write_call_delta(
    out: &mut BytesMut,
    index: u32,
    id_and_name: Option<(&str, &str)>,
    arguments: &str,
) {
    out.extend_from_slice(br#""delta":{"tool_calls":[{"index":"#);
    json_writer::write_integer(out, u64::from(index));
    out.extend_from_slice(b",");
    match id_and_name {
        Some((id, name)) => write_call_fields(out, id, name),
        None => out.extend_from_slice(b"\"function\":{"),
    }
    out.extend_from_slice(b"\"arguments\":");
    json_writer::write_string(out, arguments);
    out.extend_from_slice(b"}}]}");
}

fn write_call(out: &mut BytesMut, id: &str, name: &str, arguments: &str) {
    out.extend_from_slice(b"{");
    write_call_fields(out, id, name);
    out.extend_from_slice(b"\"arguments\":");
    json_writer::write_string(out, arguments);
    out.extend_from_slice(b"}}");
}

/// Writes a tool call's ID, type and name, leaving the `function` object open for the arguments.
fn write_call_fields(out: &mut BytesMut, id: &str, name: &str) {
    out.extend_from_slice(b"\"id\":");
    json_writer::write_string(out, id);
    out.extend_from_slice(b",\"type\":\"function\",\"function\":{\"name\":");
    json_writer::write_string(out, name);
    out.extend_from_slice(b",");
}

/// Formats invalid UTF-8 as OpenAI does: `bytes:\xe2\x80`.
fn escape_bytes(bytes: &[u8]) -> String {
    bytes.iter().fold("bytes:".to_owned(), |name, byte| {
        name + &format!("\\x{byte:02x}")
    })
}

/// Returns the sampled token's logprob, which engines always report when logprobs are requested.
fn sampled_logprob(token: &SampledToken) -> f32 {
    token.logprob.unwrap_or(f32::NEG_INFINITY)
}

pub(crate) fn write_comma_separated<T>(
    out: &mut BytesMut,
    items: impl IntoIterator<Item = T>,
    write_item: impl Fn(&mut BytesMut, T),
) {
    for (index, item) in items.into_iter().enumerate() {
        if index > 0 {
            out.extend_from_slice(b",");
        }
        write_item(out, item);
    }
}

fn write_prefix(out: &mut BytesMut, metadata: &ResponseMetadata, object: &str) {
    let prefix = match metadata.kind {
        CompletionKind::Chat => "chatcmpl-",
        CompletionKind::Text => "cmpl-",
    };
    out.extend_from_slice(b"{\"id\":");
    json_writer::write_string(out, &format!("{prefix}{}", metadata.request_id));
    out.extend_from_slice(b",\"object\":");
    json_writer::write_string(out, object);
    out.extend_from_slice(b",\"created\":");
    json_writer::write_integer(out, metadata.created_s);
    out.extend_from_slice(b",\"model\":");
    json_writer::write_string(out, &metadata.model);
    out.extend_from_slice(b",\"choices\":[");
}

fn write_finish_reason(out: &mut BytesMut, finish: Option<ChoiceFinishReason>) {
    out.extend_from_slice(b",\"finish_reason\":");
    match finish {
        Some(finish) => json_writer::write_string(out, finish.into()),
        None => out.extend_from_slice(b"null"),
    }
}

fn write_usage(out: &mut BytesMut, usage: &Usage) {
    out.extend_from_slice(b"{\"prompt_tokens\":");
    json_writer::write_integer(out, usage.prompt_tokens);
    out.extend_from_slice(b",\"completion_tokens\":");
    json_writer::write_integer(out, usage.completion_tokens);
    out.extend_from_slice(b",\"total_tokens\":");
    json_writer::write_integer(out, usage.total_tokens());
    out.extend_from_slice(b",\"prompt_tokens_details\":{\"cached_tokens\":");
    json_writer::write_integer(out, usage.cached_tokens);
    out.extend_from_slice(b"},\"completion_tokens_details\":{\"reasoning_tokens\":");
    json_writer::write_integer(out, usage.reasoning_tokens);
    out.extend_from_slice(b"}}");
}
