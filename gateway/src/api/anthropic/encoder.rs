//! Encodes the output as an Anthropic message or its event stream.

use std::mem::take;

use bytes::BytesMut;
use serde_json::{Value, json};

use super::error::error_object;
use crate::api::translate::blocks::{Block, BlockEvent, BlockSplitter, into_delta};
use crate::api::translate::object_writer::ObjectWriter;
use crate::api::translate::opaque_reasoning;
use crate::chat::encode::completion_writer::ResponseMetadata;
use crate::chat::parse::output::delta::are_arguments_whole;
use crate::chat::parse::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, Usage};
use crate::error::ApiError;
use crate::generate::encoder::{ApiAdapter, ResponseEncoder};
use crate::http::keep_alive::WaitingEvents;

/// Clients drop thinking blocks that have no signature. The gateway does not verify it.
const SIGNATURE: &str = "unsigned";
/// SGLang and llama.cpp stop up to this many tokens before the end of the context.
const CONTEXT_MARGIN: u64 = 2;

/// What a thinking block shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ThinkingDisplay {
    Text,
    /// The signature holds the reasoning, so that the model still sees it in later turns.
    Omitted,
}

pub(super) struct MessagesAdapter {
    pub(super) max_tokens: Option<u64>,
    pub(super) display: ThinkingDisplay,
}

impl ApiAdapter for MessagesAdapter {
    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder> {
        Box::new(MessageEncoder {
            metadata,
            max_tokens: self.max_tokens,
            display: self.display,
            omitted_thinking: String::new(),
            splitter: BlockSplitter::default(),
            open: None,
            index: 0,
            finish_reason: None,
            stop_sequence: None,
            has_broken_call: false,
        })
    }

    fn waiting_events(&self) -> Option<Box<dyn WaitingEvents>> {
        Some(Box::new(StatelessEvents))
    }
}

/// The events that may come at any point of a stream.
struct StatelessEvents;

impl WaitingEvents for StatelessEvents {
    fn write_keep_alive(&self, out: &mut BytesMut) {
        ObjectWriter::event(out, "ping");
    }

    fn write_refusal(&self, error: &ApiError, out: &mut BytesMut) {
        ObjectWriter::event(out, "error").field("error", error_object(error));
    }
}

struct MessageEncoder {
    metadata: ResponseMetadata,
    max_tokens: Option<u64>,
    display: ThinkingDisplay,
    /// The text of the open block, while it is streamed without that text.
    omitted_thinking: String,
    splitter: BlockSplitter,
    open: Option<Block>,
    /// Index of the open block, or else of the next one.
    index: usize,
    finish_reason: Option<ChoiceFinishReason>,
    stop_sequence: Option<String>,
    has_broken_call: bool,
}

impl MessageEncoder {
    fn split(&mut self, delta: &ChoiceDelta) -> Vec<BlockEvent> {
        self.finish_reason = self.finish_reason.or(delta.finish_reason);
        if delta.finish_reason == Some(ChoiceFinishReason::Stop) {
            self.stop_sequence.clone_from(&delta.stop_reason);
        }

        let events = self.splitter.push(delta);
        self.has_broken_call |= events.contains(&BlockEvent::Abandon);
        events
    }

    fn stop_reason(&self, usage: &Usage) -> Option<&'static str> {
        let below_limit = self
            .max_tokens
            .is_none_or(|max| usage.completion_tokens < max);
        let fills_context = below_limit
            && usage.total_tokens() + CONTEXT_MARGIN >= u64::from(self.metadata.context_length);

        Some(match self.finish_reason? {
            ChoiceFinishReason::Stop if self.stop_sequence.is_some() => "stop_sequence",
            // The API's reason for a response whose calls must not be run.
            ChoiceFinishReason::Stop if self.has_broken_call => "schema_enforcement_failed",
            ChoiceFinishReason::Stop => "end_turn",
            ChoiceFinishReason::Length if fills_context => "model_context_window_exceeded",
            ChoiceFinishReason::Length => "max_tokens",
            ChoiceFinishReason::ToolCalls => "tool_use",
        })
    }

    fn write_message(&self, out: &mut BytesMut, content: &[BytesMut], usage: &Usage) {
        ObjectWriter::new(out, "type", "message")
            .field("id", format!("msg_{}", self.metadata.request_id))
            .field("role", "assistant")
            .field("model", &self.metadata.model)
            .raw_list("content", content)
            .field("stop_reason", self.stop_reason(usage))
            .field("stop_sequence", &self.stop_sequence)
            .field("stop_details", ())
            .field("container", ())
            .field("usage", usage_object(usage));
    }

    /// Serializes a content block. `content` is `None` at the start of a streamed block.
    fn block_json(&self, block: &Block, content: Option<&str>) -> BytesMut {
        let text = content.unwrap_or_default();
        let mut out = BytesMut::new();
        match block {
            Block::Text => ObjectWriter::new(&mut out, "type", "text")
                .field("text", text)
                .field("citations", ()),
            Block::Reasoning => ObjectWriter::new(&mut out, "type", "thinking")
                .field(
                    "thinking",
                    if self.display == ThinkingDisplay::Text {
                        text
                    } else {
                        ""
                    },
                )
                .field(
                    "signature",
                    content.map(|text| self.signature(text)).unwrap_or_default(),
                ),
            Block::ToolCall { index, id, name } => ObjectWriter::new(&mut out, "type", "tool_use")
                .field("id", self.metadata.call_id(0, *index, id.as_deref()))
                .field("name", name)
                .field("caller", json!({"type": "direct"}))
                .field_with("input", |out| {
                    write_tool_input(out, content.unwrap_or("{}").trim())
                }),
        };
        out
    }

    fn signature(&self, thinking: &str) -> String {
        match self.display {
            ThinkingDisplay::Text => SIGNATURE.to_owned(),
            ThinkingDisplay::Omitted => opaque_reasoning::encode(thinking),
        }
    }

    fn omits_open_block(&self) -> bool {
        self.display == ThinkingDisplay::Omitted && self.open == Some(Block::Reasoning)
    }

    fn write_block_delta(&self, out: &mut BytesMut, kind: &str, key: &str, text: &str) {
        ObjectWriter::event(out, "content_block_delta")
            .field("index", self.index)
            .field_with("delta", |out| {
                ObjectWriter::new(out, "type", kind).field(key, text);
            });
    }

    fn close_block(&mut self, out: &mut BytesMut) {
        let Some(block) = self.open.take() else {
            return;
        };
        if block == Block::Reasoning {
            let thinking = take(&mut self.omitted_thinking);
            self.write_block_delta(
                out,
                "signature_delta",
                "signature",
                &self.signature(&thinking),
            );
        }
        ObjectWriter::event(out, "content_block_stop").field("index", self.index);
        self.index += 1;
    }
}

impl ResponseEncoder for MessageEncoder {
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage) {
        let mut content = Vec::new();
        let events = self.split(&into_delta(output)).into_iter();
        let mut events = events
            .filter(|event| *event != BlockEvent::Abandon)
            .peekable();
        while let Some(BlockEvent::Start(block)) = events.next() {
            let mut text = String::new();
            while let Some(BlockEvent::Append(more)) = events.peek() {
                text.push_str(more);
                events.next();
            }
            content.push(self.block_json(&block, Some(&text)));
        }
        self.write_message(out, &content, usage);
    }

    fn write_start(&mut self, out: &mut BytesMut, usage: &Usage) {
        ObjectWriter::event(out, "message_start")
            .field_with("message", |out| self.write_message(out, &[], usage));
    }

    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        _choice: u32,
        delta: &ChoiceDelta,
        _usage: &dyn Fn() -> Usage,
    ) {
        for event in self.split(delta) {
            match event {
                BlockEvent::Start(block) => {
                    self.close_block(out);
                    ObjectWriter::event(out, "content_block_start")
                        .field("index", self.index)
                        .raw_field("content_block", &self.block_json(&block, None));
                    self.open = Some(block);
                }
                // The empty delta shows the client that the model is at work.
                BlockEvent::Append(text) if self.omits_open_block() => {
                    self.omitted_thinking.push_str(&text);
                    self.write_block_delta(out, "thinking_delta", "thinking", "");
                }
                BlockEvent::Append(text) => {
                    let (kind, key) = match self.open {
                        Some(Block::Reasoning) => ("thinking_delta", "thinking"),
                        Some(Block::ToolCall { .. }) => ("input_json_delta", "partial_json"),
                        Some(Block::Text) | None => ("text_delta", "text"),
                    };

                    self.write_block_delta(out, kind, key, &text);
                }
                // As at Anthropic, the block gets no `content_block_stop`, on which clients run it.
                BlockEvent::Abandon => {
                    self.open = None;
                    self.index += 1;
                }
            }
        }
    }

    fn write_keep_alive(&mut self, out: &mut BytesMut) {
        StatelessEvents.write_keep_alive(out);
    }

    fn write_end(&mut self, out: &mut BytesMut, usage: &Usage) {
        if let Some(error) = self.splitter.error() {
            return self.write_error(out, &error, usage);
        }
        self.close_block(out);
        let reason = self.stop_reason(usage);
        let delta = json!({
            "stop_reason": reason,
            "stop_sequence": self.stop_sequence,
            "stop_details": null,
            "container": null,
        });
        ObjectWriter::event(out, "message_delta")
            .field("delta", delta)
            .field("usage", usage_object(usage));
        ObjectWriter::event(out, "message_stop");
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, _usage: &Usage) {
        StatelessEvents.write_refusal(error, out);
    }

    fn output_copies(&self) -> usize {
        if self.omits_open_block() {
            // The text, and its longer encoding.
            return 3;
        }
        // The arguments of a call are kept, and text after it is held back.
        usize::from(matches!(self.open, Some(Block::ToolCall { .. })))
    }
}

/// Writes the arguments as generated. `input` must be an object, so truncated or malformed
/// arguments are wrapped in one.
fn write_tool_input(out: &mut BytesMut, arguments: &str) {
    if are_arguments_whole(arguments) {
        out.extend_from_slice(arguments.as_bytes());
    } else {
        ObjectWriter::new(out, "INVALID_JSON", arguments);
    }
}

/// Unlike OpenAI's `prompt_tokens`, `input_tokens` excludes cached tokens.
fn usage_object(usage: &Usage) -> Value {
    json!({
        "input_tokens": usage.prompt_tokens.saturating_sub(usage.cached_tokens),
        "cache_read_input_tokens": usage.cached_tokens,
        "cache_creation_input_tokens": 0,
        "output_tokens": usage.completion_tokens,
        "output_tokens_details": {"thinking_tokens": usage.reasoning_tokens},
        "cache_creation": null,
        "server_tool_use": null,
        "service_tier": "standard",
        "inference_geo": null,
    })
}
