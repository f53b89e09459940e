//! Serializes completion responses and SSE chunks.
//!
//! The prefix shared by all chunks of a stream is serialized once, in [`ResponseWriter::new`].

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use starling_ids::{RequestId, TokenId};
use starling_protocol::sampling::SamplingDefaults;

use super::json_writer::{self, write_comma_separated};
use super::logprobs::{LOGPROB_BYTES, LogprobWriter};
use super::usage::{write_metrics, write_usage};
use crate::chat::parse::{
    AggregatedOutput, ChoiceDelta, ChoiceFinishReason, ChoiceOutput, LogprobEntry, OutputOptions,
    PromptDetails, RolloutDetails, TokenDecoder, Usage,
};

/// Memory for one token ID, both aggregated and serialized.
pub const TOKEN_ID_BYTES: usize = 12;
/// Approximate memory for one routed expert, both aggregated and serialized.
const EXPERT_ID_BYTES: usize = 8;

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
    /// The client's replacement for `request_id`.
    pub client_request_id: Option<String>,
    /// Optional parts of the response.
    pub output: OutputOptions,
    /// Unix time in seconds.
    pub created_s: u64,
    /// The served model name.
    pub model: String,
    /// The model's limit on prompt plus output tokens.
    pub context_length: u32,
    /// Chat or text completion.
    pub kind: CompletionKind,
    /// Whether logprobs were requested.
    pub logprobs: bool,
    /// Decodes the tokens in logprob entries. `None` for pass-through.
    pub decoder: Option<Arc<TokenDecoder>>,
    /// Random seed for tool call IDs.
    pub tool_call_id_seed: u64,
    /// The sampling parameters, as far as the gateway knows them.
    pub sampling: SamplingDefaults,
}

impl ResponseMetadata {
    /// Returns the response's ID without the prefix of its API.
    pub(crate) fn response_id(&self) -> String {
        let chosen = self.client_request_id.clone();
        chosen.unwrap_or_else(|| self.request_id.to_string())
    }

    pub(crate) fn logprob_writer(&self) -> LogprobWriter<'_> {
        LogprobWriter {
            decoder: self.decoder.as_deref(),
            engine_tokens: &[],
            tokens_as_ids: self.output.tokens_as_ids,
        }
    }

    /// Returns the engine's ID, which its chat template may depend on. Without one, returns nine
    /// alphanumeric characters, the only ID format that Mistral's templates accept.
    pub(crate) fn call_id(&self, choice: u32, call: u32, engine_id: Option<&str>) -> String {
        const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
        if let Some(id) = engine_id {
            return id.to_owned();
        }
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
    /// Everything after the `choices` array.
    chunk_suffix: Bytes,
    include_usage: bool,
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
            b",\"usage\":null}\n\n"
        } else {
            b"}\n\n"
        };
        Self {
            metadata,
            chunk_prefix: chunk_prefix.freeze(),
            chunk_suffix: Bytes::from_static(chunk_suffix),
            include_usage,
            role_sent: vec![false; choices],
        }
    }

    /// Sets the usage that later chunks report, if the client asked for continuous usage.
    pub fn update_chunk_usage(&mut self, usage: impl FnOnce() -> Usage) {
        if self.include_usage && self.metadata.output.continuous_usage {
            let mut suffix = BytesMut::from(",\"usage\":");
            write_usage(&mut suffix, &usage());
            suffix.extend_from_slice(b"}\n\n");
            self.chunk_suffix = suffix.freeze();
        }
    }

    /// Writes the chunk that starts a chat choice, if `delta` is the choice's first.
    pub fn write_role_chunk(&mut self, out: &mut BytesMut, choice: u32, delta: &ChoiceDelta) {
        if self.metadata.kind == CompletionKind::Chat
            && let Some(role_sent) = self.role_sent.get_mut(choice as usize)
            && !std::mem::replace(role_sent, true)
        {
            self.write_chunk_choices(out, choice, None, |out| {
                out.extend_from_slice(
                    br#""delta":{"role":"assistant","content":""},"logprobs":null"#,
                );
                self.write_output_ids(out, &[]);
            });
            write_prompt_fields(out, delta.prompt.as_deref());
            out.extend_from_slice(&self.chunk_suffix);
        }
    }

    /// Writes the content and the finish reason of one delta.
    pub fn write_chunks(&self, out: &mut BytesMut, choice: u32, delta: &ChoiceDelta) {
        // Logprobs and token IDs go into the delta's first chunk, whether it holds reasoning, text
        // or a tool call.
        let mut details = Some(delta);
        if !delta.reasoning.is_empty() {
            let write_reasoning = |out: &mut BytesMut| {
                out.extend_from_slice(br#""delta":{"#);
                write_reasoning_fields(out, &delta.reasoning);
                out.extend_from_slice(b"}");
            };
            self.write_content_chunk(out, choice, details.take(), write_reasoning);
        }

        let has_details =
            !delta.logprobs.is_empty() || !delta.token_ids.is_empty() || delta.prompt.is_some();
        let only_details = has_details && delta.reasoning.is_empty() && delta.tool_calls.is_empty();
        if !delta.text.is_empty() || only_details {
            self.write_content_chunk(out, choice, details.take(), |out| {
                self.write_text(out, &delta.text)
            });
        }

        for call in &delta.tool_calls {
            if let Some(name) = &call.name {
                let id = self
                    .metadata
                    .call_id(choice, call.index, call.id.as_deref());
                self.write_content_chunk(out, choice, details.take(), |out| {
                    write_call_delta(out, call.index, Some((&id, name)), "")
                });
            }
            if !call.arguments.is_empty() {
                self.write_content_chunk(out, choice, details.take(), |out| {
                    write_call_delta(out, call.index, None, &call.arguments)
                });
            }
        }

        if let Some(finish) = delta.finish_reason {
            self.write_chunk(out, choice, Some(finish), |out| {
                if self.metadata.kind == CompletionKind::Chat {
                    out.extend_from_slice(br#""delta":{},"logprobs":null"#);
                } else {
                    out.extend_from_slice(br#""text":"","logprobs":"#);
                    self.write_logprobs(out, &[]);
                }
                self.write_output_ids(out, &[]);
                write_stop_reason(out, delta.stop_reason.as_deref());
                write_rollout(out, self.metadata.output, delta.rollout.as_deref());
            });
        }
    }

    /// Writes the final chunk, which has usage and no choices, if the client asked for it.
    pub fn write_usage_chunk(&self, out: &mut BytesMut, usage: &Usage) {
        if !self.include_usage {
            return;
        }
        out.extend_from_slice(&self.chunk_prefix);
        out.extend_from_slice(b"],\"usage\":");
        write_usage(out, usage);
        write_metrics(out, usage, true);
        out.extend_from_slice(b"}\n\n");
    }

    /// Writes a non-streaming response.
    pub fn write_document(&self, out: &mut BytesMut, aggregated: &AggregatedOutput, usage: &Usage) {
        let object = match self.metadata.kind {
            CompletionKind::Chat => "chat.completion",
            CompletionKind::Text => "text_completion",
        };
        write_prefix(out, &self.metadata, object);
        let choices = (0..).zip(&aggregated.outputs);
        write_comma_separated(out, choices, |out, (index, output)| {
            self.write_choice(out, index, output)
        });
        out.extend_from_slice(b"]");
        if self.metadata.kind == CompletionKind::Chat
            && let Some(output) = aggregated.outputs.first()
        {
            self.write_prompt(out, output);
        }
        out.extend_from_slice(b",\"usage\":");
        write_usage(out, usage);
        write_metrics(out, usage, false);
        out.extend_from_slice(b"}");
    }

    fn write_prompt(&self, out: &mut BytesMut, output: &ChoiceOutput) {
        write_prompt_fields(out, output.prompt.as_deref());
        out.extend_from_slice(b",\"prompt_logprobs\":");
        match output
            .prompt
            .as_ref()
            .zip(self.metadata.output.prompt_logprobs)
        {
            Some((prompt, count)) => {
                self.metadata
                    .logprob_writer()
                    .write_prompt_logprobs(out, &prompt.logprobs, count)
            }
            None => out.extend_from_slice(b"null"),
        }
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
                    out.extend_from_slice(b",");
                    write_reasoning_fields(out, &output.reasoning);
                }

                if !output.tool_calls.is_empty() {
                    out.extend_from_slice(b",\"tool_calls\":[");
                    let calls = (0..).zip(&output.tool_calls);
                    write_comma_separated(out, calls, |out, (number, call)| {
                        let id = self
                            .metadata
                            .call_id(index as u32, number, call.id.as_deref());
                        write_call(out, &id, &call.name, &call.arguments);
                    });
                    out.extend_from_slice(b"]");
                }
                out.extend_from_slice(b"}");
            }
            CompletionKind::Text => {
                out.extend_from_slice(b",\"text\":");
                json_writer::write_string(out, &output.text);
                self.write_prompt(out, output);
            }
        }

        out.extend_from_slice(b",\"logprobs\":");
        self.write_logprobs(out, &output.logprobs);
        self.write_output_ids(out, &output.token_ids);
        write_stop_reason(out, output.stop_reason.as_deref());
        write_rollout(out, self.metadata.output, output.rollout.as_deref());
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
        self.write_chunk_choices(out, choice, finish, body);
        out.extend_from_slice(&self.chunk_suffix);
    }

    /// Writes a chunk up to the end of its `choices` array.
    fn write_chunk_choices(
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
        out.extend_from_slice(b"}]");
    }

    fn write_content_chunk(
        &self,
        out: &mut BytesMut,
        choice: u32,
        details: Option<&ChoiceDelta>,
        delta: impl FnOnce(&mut BytesMut),
    ) {
        self.write_chunk(out, choice, None, |out| {
            delta(out);
            out.extend_from_slice(b",\"logprobs\":");
            let Some(details) = details else {
                out.extend_from_slice(b"null");
                return self.write_output_ids(out, &[]);
            };
            self.write_logprobs(out, &details.logprobs);
            self.write_output_ids(out, &details.token_ids);
            if self.metadata.kind == CompletionKind::Text {
                write_prompt_fields(out, details.prompt.as_deref());
            }
        });
    }

    /// With `return_token_ids` every choice has the field, even in a chunk without tokens.
    fn write_output_ids(&self, out: &mut BytesMut, ids: &[TokenId]) {
        if self.metadata.output.token_ids {
            write_token_ids(out, "token_ids", ids);
        }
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
            CompletionKind::Chat => self
                .metadata
                .logprob_writer()
                .write_chat_logprobs(out, entries),
            CompletionKind::Text => self
                .metadata
                .logprob_writer()
                .write_text_logprobs(out, entries),
        }
    }
}

/// Estimates the memory that `delta` adds to a non-streaming response, both aggregated and
/// serialized.
pub fn buffered_bytes(delta: &ChoiceDelta) -> usize {
    let arguments = delta.tool_calls.iter().map(|call| &call.arguments);
    let texts = arguments
        .chain([&delta.text, &delta.reasoning, &delta.reasoning])
        .map(|text| text.len() + json_writer::escaped_len(text));
    let entries = delta.logprobs.iter().map(|entry| {
        size_of::<LogprobEntry>()
            + (1 + entry.token.top.len() + entry.engine_tokens.len()) * LOGPROB_BYTES
    });
    let experts = delta
        .rollout
        .iter()
        .flat_map(|rollout| &rollout.routed_experts);
    let experts = experts.map(|rows| rows.data.len() / rows.id_bytes.max(1) * EXPERT_ID_BYTES);
    texts.chain(entries).chain(experts).sum::<usize>() + delta.token_ids.len() * TOKEN_ID_BYTES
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

fn write_prefix(out: &mut BytesMut, metadata: &ResponseMetadata, object: &str) {
    let prefix = match metadata.kind {
        CompletionKind::Chat => "chatcmpl-",
        CompletionKind::Text => "cmpl-",
    };
    out.extend_from_slice(b"{\"id\":");
    let id = format!("{prefix}{}", metadata.response_id());
    json_writer::write_string(out, &id);
    out.extend_from_slice(b",\"object\":");
    json_writer::write_string(out, object);
    out.extend_from_slice(b",\"created\":");
    json_writer::write_integer(out, metadata.created_s);
    out.extend_from_slice(b",\"model\":");
    json_writer::write_string(out, &metadata.model);
    out.extend_from_slice(b",\"choices\":[");
}

/// Writes reasoning under both vLLM's name and the one that SGLang and DeepSeek use.
fn write_reasoning_fields(out: &mut BytesMut, text: &str) {
    out.extend_from_slice(b"\"reasoning\":");
    json_writer::write_string(out, text);
    out.extend_from_slice(b",\"reasoning_content\":");
    json_writer::write_string(out, text);
}

fn write_prompt_fields(out: &mut BytesMut, prompt: Option<&PromptDetails>) {
    let Some(prompt) = prompt else { return };
    if !prompt.token_ids.is_empty() {
        write_token_ids(out, "prompt_token_ids", &prompt.token_ids);
    }
    if !prompt.text.is_empty() {
        out.extend_from_slice(b",\"prompt_text\":");
        json_writer::write_string(out, &prompt.text);
    }
}

fn write_token_ids(out: &mut BytesMut, field: &str, ids: &[TokenId]) {
    out.extend_from_slice(b",");
    json_writer::write_string(out, field);
    out.extend_from_slice(b":[");
    write_comma_separated(out, ids, |out, id| {
        json_writer::write_integer(out, (*id).into())
    });
    out.extend_from_slice(b"]");
}

/// Appends the requested members to a finished choice, in vLLM's format.
pub(crate) fn write_rollout(
    out: &mut BytesMut,
    options: OutputOptions,
    rollout: Option<&RolloutDetails>,
) {
    let Some(rollout) = rollout else { return };
    if options.weight_versions {
        json_writer::write_member(out, "weight_versions", &rollout.weight_versions);
    }

    out.extend_from_slice(b",\"routed_experts\":");
    match &rollout.routed_experts {
        Some(experts) => json_writer::write_base64(out, &experts.data),
        None => out.extend_from_slice(b"null"),
    }
}

fn write_stop_reason(out: &mut BytesMut, stop_string: Option<&str>) {
    if let Some(text) = stop_string {
        out.extend_from_slice(b",\"stop_reason\":");
        json_writer::write_string(out, text);
    }
}

fn write_finish_reason(out: &mut BytesMut, finish: Option<ChoiceFinishReason>) {
    out.extend_from_slice(b",\"finish_reason\":");
    match finish {
        Some(finish) => json_writer::write_string(out, finish.into()),
        None => out.extend_from_slice(b"null"),
    }
}
