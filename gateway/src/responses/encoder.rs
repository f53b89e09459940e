//! Encodes the output as a response object or its event stream, and stores the response.

use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use async_openai::types::responses::{
    InputTokenDetails, LogProb, OutputStatus, OutputTokenDetails, ResponseUsage, TopLogProb,
};
use bytes::BytesMut;
use serde_json::json;

use super::output_item::{EventSequence, ItemKind, OutputItem};
use super::store::{ItemLog, ResponseId, ResponseStore, StoredResponse};
use super::tools::ToolTable;
use crate::error::ApiError;
use crate::generation::encoder::{ApiAdapter, ResponseEncoder};
use crate::openai::completion_writer::ResponseMetadata;
use crate::postprocess::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, Usage};
use crate::state::unix_time_secs;
use crate::translate::blocks::{Block, BlockEvent, BlockSplitter, into_delta};
use crate::translate::object_writer::ObjectWriter;

/// The ID of a new response and where to store it.
pub(crate) struct ResponseTarget {
    pub(crate) id: ResponseId,
    pub(crate) tenant: String,
    pub(crate) store: Option<Arc<ResponseStore>>,
}

/// The parts of a request that its response depends on.
pub(super) struct ResponseContext {
    pub(super) target: ResponseTarget,
    pub(super) echoed_fields: Vec<(&'static str, BytesMut)>,
    /// Empty if the response is not stored.
    pub(super) input_items: ItemLog,
    pub(super) tools: ToolTable,
    pub(super) reasoning_as_summary: bool,
}

impl ResponseContext {
    pub(super) fn memory_bytes(&self) -> usize {
        let echoed: usize = self.echoed_fields.iter().map(|(_, json)| json.len()).sum();
        // The first write of a stream holds two more copies of the echoed fields.
        3 * echoed + self.input_items.heap_bytes() + self.tools.heap_bytes()
    }
}

impl ApiAdapter for Arc<ResponseContext> {
    fn encoder(&self, metadata: ResponseMetadata) -> Box<dyn ResponseEncoder> {
        Box::new(ResponsesApiEncoder {
            context: self.clone(),
            metadata,
            events: None,
            splitter: BlockSplitter::default(),
            open: None,
            output: Vec::new(),
            history: Vec::new(),
            logprobs: Vec::new(),
            truncated: false,
            store: self.target.store.clone(),
        })
    }
}

#[derive(Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Status<'a> {
    InProgress,
    Completed,
    Incomplete,
    Failed(&'a ApiError),
}

struct ResponsesApiEncoder {
    context: Arc<ResponseContext>,
    metadata: ResponseMetadata,
    /// `None` unless the response is streamed.
    events: Option<EventSequence>,
    splitter: BlockSplitter,
    open: Option<OutputItem>,
    /// The finished items.
    output: Vec<BytesMut>,
    /// The finished items without logprobs, as input for later requests.
    history: Vec<BytesMut>,
    /// Logprobs that wait for the next text delta.
    logprobs: Vec<LogProb>,
    truncated: bool,
    store: Option<Arc<ResponseStore>>,
}

impl ResponsesApiEncoder {
    fn push(&mut self, out: &mut BytesMut, delta: &ChoiceDelta) {
        self.truncated |= delta.finish_reason == Some(ChoiceFinishReason::Length);
        self.logprobs
            .extend(convert_logprobs(&self.metadata, delta));
        for event in self.splitter.push(delta) {
            match event {
                BlockEvent::Start(block) => self.open_item(out, block),
                BlockEvent::Append(text) => self.append(out, &text),
            }
        }
    }

    fn open_item(&mut self, out: &mut BytesMut, block: Block) {
        self.close_item(out, OutputStatus::Completed);

        let context = &self.context;
        let kind = match block {
            Block::Text => ItemKind::Message,
            Block::Reasoning if context.reasoning_as_summary => ItemKind::ReasoningSummary,
            Block::Reasoning => ItemKind::Reasoning,
            Block::ToolCall { index, id, name } => ItemKind::ToolCall {
                tool: context.tools.resolve(name),
                call_id: self.metadata.call_id(0, index, id.as_deref()),
            },
        };

        let index = self.output.len();
        let position = context.input_items.len() + index;
        let item = self.open.insert(OutputItem {
            id: context.target.id.item_id(kind.id_prefix(), position),
            index,
            kind,
            text: String::new(),
            logprobs: Vec::new(),
        });

        if let Some(events) = &mut self.events {
            item.write_added(out, events);
        }
    }

    fn append(&mut self, out: &mut BytesMut, text: &str) {
        let Some(item) = &mut self.open else {
            return;
        };
        if let Some(events) = &mut self.events {
            item.write_delta(out, events, text, &self.logprobs);
        }
        item.text.push_str(text);
        if matches!(item.kind, ItemKind::Message) {
            item.logprobs.append(&mut self.logprobs);
        }
    }

    fn close_item(&mut self, out: &mut BytesMut, status: OutputStatus) {
        let Some(mut item) = self.open.take() else {
            return;
        };
        let logprobs = take(&mut item.logprobs);
        let json = item.to_json(status, logprobs);
        if let Some(events) = &mut self.events {
            item.write_done(out, events, &json);
        }
        self.output.push(json);
        if self.store.is_some() {
            self.history.push(item.to_json(status, Vec::new()));
        }
    }

    /// Stores the response, if requested. Returns false if it does not fit.
    fn save(&mut self, document: &[u8]) -> bool {
        let Some(store) = &self.store else {
            return true;
        };
        let ResponseContext {
            target,
            input_items,
            ..
        } = &*self.context;
        let mut items = input_items.clone();
        for json in self.history.drain(..) {
            items.push(&json);
        }
        let response = StoredResponse::new(document, items, input_items.len());
        store.insert(&target.tenant, target.id, response, Instant::now())
    }

    fn document(&self, status: Status<'_>, usage: Option<&Usage>) -> BytesMut {
        let error = match status {
            Status::Failed(error) => {
                Some(json!({"code": failure_code(error), "message": error.message}))
            }
            _ => None,
        };
        let incomplete =
            matches!(status, Status::Incomplete).then(|| json!({"reason": "max_output_tokens"}));
        let completed_at = matches!(status, Status::Completed).then(unix_time_secs);

        let mut out = BytesMut::new();
        let mut object = ObjectWriter::new(&mut out, "id", &self.context.target.id.to_string())
            .field("object", "response")
            .field("created_at", self.metadata.created_s)
            .field("completed_at", completed_at)
            .field("model", &self.metadata.model)
            .field("status", <&str>::from(status))
            .field("error", error)
            .field("incomplete_details", incomplete)
            .raw_list("output", &self.output)
            .field("usage", usage.map(convert_usage))
            .field("store", self.store.is_some())
            .field("background", false)
            .field("truncation", "disabled");
        for (field, json) in &self.context.echoed_fields {
            object = object.raw_field(field, json);
        }
        drop(object);

        out
    }

    /// Writes the response object, as the event `name` if the response is streamed.
    fn write_document(&mut self, out: &mut BytesMut, name: &str, document: &[u8]) {
        if let Some(events) = &mut self.events {
            events.event(out, name).raw_field("response", document);
        } else {
            out.extend_from_slice(document);
        }
    }
}

impl ResponseEncoder for ResponsesApiEncoder {
    fn write_response(&mut self, out: &mut BytesMut, output: AggregatedOutput, usage: &Usage) {
        self.push(out, &into_delta(output));
        self.write_end(out, usage);
    }

    fn write_start(&mut self, out: &mut BytesMut, _usage: &Usage) {
        self.events = Some(EventSequence::default());
        let document = self.document(Status::InProgress, None);
        self.write_document(out, "response.created", &document);
        self.write_document(out, "response.in_progress", &document);
    }

    fn write_delta(
        &mut self,
        out: &mut BytesMut,
        _choice: u32,
        delta: &ChoiceDelta,
        _usage: &dyn Fn() -> Usage,
    ) {
        self.push(out, delta);
    }

    fn write_end(&mut self, out: &mut BytesMut, usage: &Usage) {
        if let Some(error) = self.splitter.error() {
            return self.write_error(out, &error, usage);
        }
        let (status, event) = if self.truncated {
            self.close_item(out, OutputStatus::Incomplete);
            (Status::Incomplete, "response.incomplete")
        } else {
            self.close_item(out, OutputStatus::Completed);
            (Status::Completed, "response.completed")
        };
        let mut document = self.document(status, Some(usage));
        // Store the response before the client can refer to it.
        if !self.save(&document) {
            self.store = None;
            document = self.document(status, Some(usage));
        }
        self.write_document(out, event, &document);
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, usage: &Usage) {
        self.store = None;
        // The open item gets no `done` event, on which a client would run a partial tool call.
        if let Some(item) = self.open.take() {
            self.output
                .push(item.to_json(OutputStatus::Incomplete, Vec::new()));
        }
        if let Some(events) = &mut self.events {
            // The API documents the flat fields, but OpenAI's SDKs raise only on a nested `error`.
            let nested = json!({
                "type": error.error_type(),
                "code": error.code,
                "message": error.message,
            });
            events
                .event(out, "error")
                .field("code", error.code)
                .field("message", &error.message)
                .raw_field("param", b"null")
                .field("error", nested);
        }
        let document = self.document(Status::Failed(error), Some(usage));
        self.write_document(out, "response.failed", &document);
    }

    fn output_copies(&self) -> usize {
        // Four of the final events repeat the text.
        4
    }
}

/// Maps an error to the codes that clients act on in a failed response.
fn failure_code(error: &ApiError) -> &'static str {
    match error.code {
        code @ ("rate_limit_exceeded" | "context_length_exceeded") => code,
        _ if error.status == 400 => "invalid_prompt",
        _ => "server_error",
    }
}

fn convert_usage(usage: &Usage) -> ResponseUsage {
    let narrow = |count: u64| u32::try_from(count).unwrap_or(u32::MAX);
    ResponseUsage {
        input_tokens: narrow(usage.prompt_tokens),
        input_tokens_details: InputTokenDetails {
            cached_tokens: narrow(usage.cached_tokens),
            cache_write_tokens: Some(0),
        },
        output_tokens: narrow(usage.completion_tokens),
        output_tokens_details: OutputTokenDetails {
            reasoning_tokens: narrow(usage.reasoning_tokens),
        },
        total_tokens: narrow(usage.total_tokens()),
    }
}

fn convert_logprobs(metadata: &ResponseMetadata, delta: &ChoiceDelta) -> Vec<LogProb> {
    let describe = |entry, id, logprob: f32| {
        let bytes = metadata.logprob_writer().for_entry(entry).token_bytes(id);
        TopLogProb {
            token: String::from_utf8_lossy(&bytes).into_owned(),
            bytes,
            // JSON has no infinity.
            logprob: logprob.max(-9999.0).into(),
        }
    };

    let entries = delta.logprobs.iter().map(|entry| {
        let token = &entry.token;
        let sampled = describe(entry, token.id, token.logprob.unwrap_or(f32::NEG_INFINITY));
        let top = token
            .top
            .iter()
            .map(|top| describe(entry, top.id, top.logprob));
        LogProb {
            token: sampled.token,
            bytes: sampled.bytes,
            logprob: sampled.logprob,
            top_logprobs: top.collect(),
        }
    });
    entries.collect()
}
