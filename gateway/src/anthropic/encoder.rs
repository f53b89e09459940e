//! Encodes the output as an Anthropic message or its event stream.

use bytes::BytesMut;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::error::error_object;
use crate::error::{ApiError, RefusalWriter};
use crate::generation::encoder::{ApiAdapter, ResponseEncoder};
use crate::openai::completion_writer::ResponseMetadata;
use crate::postprocess::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, Usage};
use crate::translate::blocks::{Block, BlockEvent, BlockSplitter, into_delta};
use crate::translate::object_writer::ObjectWriter;

/// Clients drop thinking blocks that have no signature. The gateway does not verify it.
const SIGNATURE: &str = "unsigned";

pub(super) struct MessagesAdapter {
    pub(super) max_tokens: Option<u64>,
}

impl ApiAdapter for MessagesAdapter {
    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder> {
        Box::new(MessageEncoder {
            metadata,
            max_tokens: self.max_tokens,
            splitter: BlockSplitter::default(),
            open: None,
            index: 0,
            finish_reason: None,
            stop_sequence: None,
        })
    }

    fn refusal_writer(&self) -> Option<RefusalWriter> {
        Some(Box::new(write_error_event))
    }
}

fn write_error_event(error: &ApiError, out: &mut BytesMut) {
    ObjectWriter::event(out, "error").field("error", error_object(error));
}

struct MessageEncoder {
    metadata: ResponseMetadata,
    max_tokens: Option<u64>,
    splitter: BlockSplitter,
    open: Option<Block>,
    /// Index of the open block, or else of the next one.
    index: usize,
    finish_reason: Option<ChoiceFinishReason>,
    stop_sequence: Option<String>,
}

impl MessageEncoder {
    fn split(&mut self, delta: &ChoiceDelta) -> Vec<BlockEvent> {
        self.finish_reason = self.finish_reason.or(delta.finish_reason);
        if delta.finish_reason == Some(ChoiceFinishReason::Stop) {
            self.stop_sequence.clone_from(&delta.stop_reason);
        }
        self.splitter.push(delta)
    }

    fn stop_reason(&self, usage: &Usage) -> Option<&'static str> {
        let below_limit = self
            .max_tokens
            .is_none_or(|max| usage.completion_tokens < max);
        Some(match self.finish_reason? {
            ChoiceFinishReason::Stop if self.stop_sequence.is_some() => "stop_sequence",
            ChoiceFinishReason::Stop => "end_turn",
            ChoiceFinishReason::Length if below_limit => "model_context_window_exceeded",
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

    /// Serializes a content block. `text` is empty at the start of a streamed block.
    fn block_json(&self, block: &Block, text: &str) -> BytesMut {
        let mut out = BytesMut::new();
        match block {
            Block::Text => ObjectWriter::new(&mut out, "type", "text")
                .field("text", text)
                .field("citations", ()),
            Block::Reasoning => ObjectWriter::new(&mut out, "type", "thinking")
                .field("thinking", text)
                .field("signature", if text.is_empty() { "" } else { SIGNATURE }),
            Block::ToolCall { index, id, name } => ObjectWriter::new(&mut out, "type", "tool_use")
                .field("id", self.metadata.call_id(0, *index, id.as_deref()))
                .field("name", name)
                .field("caller", json!({"type": "direct"}))
                .field_with("input", |out| write_tool_input(out, text.trim())),
        };
        out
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
            self.write_block_delta(out, "signature_delta", "signature", SIGNATURE);
        }
        ObjectWriter::event(out, "content_block_stop").field("index", self.index);
        self.index += 1;
    }
}

impl ResponseEncoder for MessageEncoder {
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage) {
        let mut content = Vec::new();
        let mut events = self.split(&into_delta(output)).into_iter().peekable();
        while let Some(BlockEvent::Start(block)) = events.next() {
            let mut text = String::new();
            while let Some(BlockEvent::Append(more)) = events.peek() {
                text.push_str(more);
                events.next();
            }
            content.push(self.block_json(&block, &text));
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
                        .raw_field("content_block", &self.block_json(&block, ""));
                    self.open = Some(block);
                }
                BlockEvent::Append(text) => {
                    let (kind, key) = match self.open {
                        Some(Block::Reasoning) => ("thinking_delta", "thinking"),
                        Some(Block::ToolCall { .. }) => ("input_json_delta", "partial_json"),
                        Some(Block::Text) | None => ("text_delta", "text"),
                    };

                    self.write_block_delta(out, kind, key, &text);
                }
            }
        }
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
        write_error_event(error, out);
    }

    fn output_copies(&self) -> usize {
        // Text after a tool call is held back.
        usize::from(matches!(self.open, Some(Block::ToolCall { .. })))
    }
}

/// Writes the arguments as generated. `input` must be an object, so truncated or malformed
/// arguments are wrapped in one.
fn write_tool_input(out: &mut BytesMut, arguments: &str) {
    if arguments.is_empty() {
        out.extend_from_slice(b"{}");
    } else if arguments.starts_with('{') && serde_json::from_str::<IgnoredAny>(arguments).is_ok() {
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
