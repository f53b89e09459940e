//! One output item of a response, and the events that stream it.

use async_openai::types::responses::{
    AssistantRole, FunctionToolCall, LogProb, OutputMessage, OutputMessageContent, OutputStatus,
    OutputTextContent, ReasoningItem, ReasoningItemContent, ReasoningTextContent, SummaryPart,
    SummaryTextContent,
};
use bytes::BytesMut;
use serde::Serialize;
use serde_json::{Value, json};

use super::tools::{CUSTOM_INPUT, ClientTool, ToolKind};
use crate::api::translate::object_writer::{ObjectWriter, to_json};
use crate::api::translate::opaque_reasoning;

/// Numbers the events of one stream.
#[derive(Clone, Copy, Default)]
pub(super) struct EventSequence(usize);

impl EventSequence {
    pub(super) fn starting_at(number: usize) -> Self {
        Self(number)
    }

    pub(super) fn is_at_start(self) -> bool {
        self.0 == 0
    }

    pub(super) fn event<'a>(&mut self, out: &'a mut BytesMut, name: &str) -> ObjectWriter<'a> {
        let number = self.0;
        self.0 += 1;
        ObjectWriter::event(out, name).field("sequence_number", number)
    }
}

pub(super) enum ItemKind {
    Message,
    Reasoning,
    /// Reasoning for a client that asked for a summary, which is all that such clients display.
    ReasoningSummary,
    ToolCall {
        tool: ClientTool,
        call_id: String,
    },
}

impl ItemKind {
    pub(super) fn id_prefix(&self) -> &'static str {
        match self {
            Self::Message => "msg",
            Self::Reasoning | Self::ReasoningSummary => "rs",
            Self::ToolCall { tool, .. } => match tool.kind {
                ToolKind::Function => "fc",
                ToolKind::Custom => "ctc",
                ToolKind::Search => "tsc",
            },
        }
    }
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum WireItem<'a> {
    Message(OutputMessage),
    Reasoning(ReasoningItem),
    FunctionCall(FunctionToolCall),
    /// async-openai's type lacks `status`, which the Vercel AI SDK requires.
    CustomToolCall {
        id: &'a str,
        call_id: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        namespace: Option<&'a str>,
        name: &'a str,
        input: String,
        status: OutputStatus,
    },
    ToolSearchCall {
        id: &'a str,
        call_id: &'a str,
        execution: &'static str,
        arguments: Value,
        status: OutputStatus,
    },
}

/// An item that is being generated.
pub(super) struct OutputItem {
    pub(super) id: String,
    /// Position in the response's `output`.
    pub(super) index: usize,
    pub(super) kind: ItemKind,
    /// The text or tool call arguments so far.
    pub(super) text: String,
    pub(super) logprobs: Vec<LogProb>,
    /// Whether the client asked for `encrypted_content`, without which some drop a reasoning item.
    pub(super) has_opaque_copy: bool,
}

impl OutputItem {
    /// Serializes the item. An item in progress has no content parts yet.
    pub(super) fn to_json(&self, status: OutputStatus, logprobs: Vec<LogProb>) -> BytesMut {
        let id = self.id.clone();
        let text = (status != OutputStatus::InProgress).then(|| self.text.clone());
        let opaque_copy = || {
            let is_included = self.has_opaque_copy && status != OutputStatus::InProgress;
            is_included.then(|| opaque_reasoning::encode(&self.text))
        };

        to_json(match &self.kind {
            ItemKind::Message => WireItem::Message(OutputMessage {
                id,
                role: AssistantRole::Assistant,
                content: Vec::from_iter(text.map(|text| text_part(text, logprobs))),
                phase: None,
                status,
            }),
            ItemKind::Reasoning => WireItem::Reasoning(ReasoningItem {
                id: Some(id),
                summary: Vec::new(),
                content: Some(Vec::from_iter(text.map(reasoning_part))),
                encrypted_content: opaque_copy(),
                status: Some(status),
            }),
            ItemKind::ReasoningSummary => WireItem::Reasoning(ReasoningItem {
                id: Some(id),
                summary: Vec::from_iter(text.map(summary_part)),
                content: None,
                encrypted_content: opaque_copy(),
                status: Some(status),
            }),
            ItemKind::ToolCall { tool, call_id } if tool.kind == ToolKind::Search => {
                WireItem::ToolSearchCall {
                    id: &self.id,
                    call_id,
                    execution: "client",
                    arguments: serde_json::from_str(&self.text).unwrap_or_else(|_| json!({})),
                    status,
                }
            }
            ItemKind::ToolCall { tool, call_id } if tool.kind == ToolKind::Custom => {
                WireItem::CustomToolCall {
                    id: &self.id,
                    call_id,
                    namespace: tool.namespace.as_deref(),
                    name: &tool.name,
                    input: self.custom_input(),
                    status,
                }
            }
            ItemKind::ToolCall { tool, call_id } => WireItem::FunctionCall(FunctionToolCall {
                id: Some(id),
                call_id: call_id.clone(),
                namespace: tool.namespace.clone(),
                name: tool.name.clone(),
                arguments: text.unwrap_or_default(),
                status: Some(status),
                caller: None,
                r#async: None,
            }),
        })
    }

    pub(super) fn write_added(&self, out: &mut BytesMut, events: &mut EventSequence) {
        events
            .event(out, "response.output_item.added")
            .field("output_index", self.index)
            .raw_field("item", &self.to_json(OutputStatus::InProgress, Vec::new()));
        self.write_part(out, events, "added");
    }

    pub(super) fn write_delta(
        &self,
        out: &mut BytesMut,
        events: &mut EventSequence,
        text: &str,
        logprobs: &[LogProb],
    ) {
        let name = match &self.kind {
            ItemKind::Message => "response.output_text.delta",
            ItemKind::Reasoning => "response.reasoning_text.delta",
            ItemKind::ReasoningSummary => "response.reasoning_summary_text.delta",
            // A custom input is known only once its JSON wrapper is complete, and a search has no deltas.
            ItemKind::ToolCall { tool, .. } if tool.kind != ToolKind::Function => return,
            ItemKind::ToolCall { .. } => "response.function_call_arguments.delta",
        };
        let event = self.event(out, events, name).field("delta", text);
        if matches!(self.kind, ItemKind::Message) {
            event.field("logprobs", logprobs);
        }
    }

    /// Writes the events that end the item, whose final form is `json`.
    pub(super) fn write_done(&self, out: &mut BytesMut, events: &mut EventSequence, json: &[u8]) {
        self.write_content_done(out, events);
        self.write_part(out, events, "done");
        events
            .event(out, "response.output_item.done")
            .field("output_index", self.index)
            .raw_field("item", json);
    }

    fn write_content_done(&self, out: &mut BytesMut, events: &mut EventSequence) {
        match &self.kind {
            ItemKind::Message => self
                .event(out, events, "response.output_text.done")
                .field("text", &self.text)
                .raw_field("logprobs", b"[]"),
            ItemKind::Reasoning => self
                .event(out, events, "response.reasoning_text.done")
                .field("text", &self.text),
            ItemKind::ReasoningSummary => self
                .event(out, events, "response.reasoning_summary_text.done")
                .field("text", &self.text),
            ItemKind::ToolCall { tool, .. } if tool.kind == ToolKind::Search => return,
            ItemKind::ToolCall { tool, .. } if tool.kind == ToolKind::Custom => {
                let input = self.custom_input();
                self.event(out, events, "response.custom_tool_call_input.delta")
                    .field("delta", &input);
                self.event(out, events, "response.custom_tool_call_input.done")
                    .field("input", &input)
            }
            ItemKind::ToolCall { tool, .. } => self
                .event(out, events, "response.function_call_arguments.done")
                .field("name", &tool.name)
                .field("arguments", &self.text),
        };
    }

    fn write_part(&self, out: &mut BytesMut, events: &mut EventSequence, stage: &str) {
        let text = self.text.clone();
        let (name, part) = match self.kind {
            ItemKind::Message => ("content_part", to_json(text_part(text, Vec::new()))),
            ItemKind::Reasoning => ("content_part", to_json(reasoning_part(text))),
            ItemKind::ReasoningSummary => ("reasoning_summary_part", to_json(summary_part(text))),
            ItemKind::ToolCall { .. } => return,
        };
        self.event(out, events, &format!("response.{name}.{stage}"))
            .raw_field("part", &part);
    }

    /// Opens an event about the item's content.
    fn event<'a>(
        &self,
        out: &'a mut BytesMut,
        events: &mut EventSequence,
        name: &str,
    ) -> ObjectWriter<'a> {
        let event = events
            .event(out, name)
            .field("item_id", &self.id)
            .field("output_index", self.index);
        match self.kind {
            ItemKind::Message | ItemKind::Reasoning => event.field("content_index", 0),
            ItemKind::ReasoningSummary => event.field("summary_index", 0),
            ItemKind::ToolCall { .. } => event,
        }
    }

    /// Unwraps a custom tool's input. Arguments of any other shape are returned as generated.
    pub(super) fn custom_input(&self) -> String {
        let arguments: Value = serde_json::from_str(&self.text).unwrap_or_default();
        arguments[CUSTOM_INPUT]
            .as_str()
            .unwrap_or(&self.text)
            .to_owned()
    }
}

fn text_part(text: String, logprobs: Vec<LogProb>) -> OutputMessageContent {
    OutputMessageContent::OutputText(OutputTextContent {
        text,
        annotations: Vec::new(),
        logprobs: Some(logprobs),
    })
}

fn reasoning_part(text: String) -> ReasoningItemContent {
    ReasoningItemContent::ReasoningText(ReasoningTextContent { text })
}

fn summary_part(text: String) -> SummaryPart {
    SummaryPart::SummaryText(SummaryTextContent { text })
}
