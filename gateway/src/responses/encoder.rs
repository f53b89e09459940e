//! Encodes the output as a response object or its event stream.

use std::mem::take;
use std::sync::{Arc, OnceLock};

use async_openai::types::responses::{
    InputTokenDetails, LogProb, OutputStatus, OutputTokenDetails, ResponseUsage, TopLogProb,
};
use bytes::{Bytes, BytesMut};
use serde::Deserialize;
use serde_json::{Value, json};
use starling_protocol::sampling::SamplingDefaults;

use super::output_item::{EventSequence, ItemKind, OutputItem};
use super::store::{LogWriter, ResponseId, Section};
use super::tools::ToolTable;
use crate::error::{ApiError, RefusalWriter};
use crate::generation::encoder::{ApiAdapter, ResponseEncoder};
use crate::generation::recording::{Recorder, Recording};
use crate::openai::completion_writer::ResponseMetadata;
use crate::postprocess::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, Usage};
use crate::state::unix_time_secs;
use crate::translate::blocks::{Block, BlockEvent, BlockSplitter, into_delta};
use crate::translate::object_writer::ObjectWriter;

/// The events that a background response has before a worker takes it.
const QUEUED_EVENTS: [&str; 2] = ["response.created", "response.queued"];
pub(super) const NUM_QUEUED_EVENTS: usize = QUEUED_EVENTS.len();

/// The identity of a new response.
pub(crate) struct ResponseTarget {
    pub(crate) id: ResponseId,
    pub(crate) is_stored: bool,
    /// Unix time in seconds.
    pub(crate) created_s: u64,
    /// Set for a background response, to the output from earlier gateways.
    pub(crate) earlier_output: Option<Recording>,
}

/// What remains to be stored once a response has ended.
pub(super) struct FinishedResponse {
    document: Bytes,
    /// Without logprobs, as input for later requests.
    output_items: Vec<Bytes>,
}

impl FinishedResponse {
    /// Adds the output and the final document to a log, and ends it.
    pub(super) fn end_log(&self, writer: &mut LogWriter) {
        for item in &self.output_items {
            writer.push(Section::OutputItem, item.clone());
        }
        writer.push(Section::Document, self.document.clone());
        writer.end();
    }
}

/// The parts of a request that its response depends on.
pub(crate) struct ResponseContext {
    pub(super) target: ResponseTarget,
    pub(super) model: String,
    pub(super) echoed_fields: Vec<(&'static str, BytesMut)>,
    /// The request's parameters, and the model's defaults once a model version is chosen.
    pub(super) sampling: parking_lot::Mutex<SamplingDefaults>,
    /// Empty if the response is not stored.
    pub(super) input_items: Vec<Bytes>,
    pub(super) tools: ToolTable,
    pub(super) reasoning_as_summary: bool,
    /// Set for a background response.
    pub(super) recorder: Option<Arc<Recorder>>,
    /// The result of a response to store, once its last bytes have been encoded.
    pub(super) finished: OnceLock<FinishedResponse>,
}

impl ResponseContext {
    pub(super) fn memory_bytes(&self) -> usize {
        let echoed: usize = self.echoed_fields.iter().map(|(_, json)| json.len()).sum();
        let input: usize = self
            .input_items
            .iter()
            .map(|item| size_of_val(item) + item.len())
            .sum();
        // The first write of a stream holds two more copies of the echoed fields.
        3 * echoed + input + self.tools.heap_bytes()
    }

    pub(super) fn is_background(&self) -> bool {
        self.recorder.is_some()
    }

    pub(super) fn queued_document(&self) -> Bytes {
        self.document(Status::Queued, &[], None)
    }

    pub(super) fn in_progress_document(&self) -> Bytes {
        self.document(Status::InProgress, &[], None)
    }

    pub(super) fn queued_events(&self) -> [Bytes; NUM_QUEUED_EVENTS] {
        let document = self.queued_document();
        let mut events = EventSequence::starting_at(0);
        QUEUED_EVENTS.map(|name| {
            let mut out = BytesMut::new();
            events
                .event(&mut out, name)
                .raw_field("response", &document);
            out.freeze()
        })
    }

    /// Writes all events of a stream that no worker accepted.
    fn write_refusal(&self, error: &ApiError, out: &mut BytesMut) {
        let created = self.in_progress_document();
        let failed = self.document(Status::Failed(error), &[], None);

        let mut events = EventSequence::starting_at(0);
        events
            .event(out, "response.created")
            .raw_field("response", &created);
        write_error_event(out, &mut events, error);
        events
            .event(out, "response.failed")
            .raw_field("response", &failed);
    }

    /// Only a background response is stored if it fails.
    fn is_stored(&self, status: Status<'_>) -> bool {
        self.target.is_stored && (self.is_background() || !matches!(status, Status::Failed(_)))
    }

    fn document(&self, status: Status<'_>, output: &[BytesMut], usage: Option<&Usage>) -> Bytes {
        let error = match status {
            Status::Failed(error) => Some(failure(error)),
            _ => None,
        };
        let incomplete =
            matches!(status, Status::Incomplete).then(|| json!({"reason": "max_output_tokens"}));
        let completed_at = matches!(status, Status::Completed).then(unix_time_secs);
        let sampling = self.sampling.lock().or(SamplingDefaults::NEUTRAL);

        let mut out = BytesMut::new();
        let mut object = ObjectWriter::new(&mut out, "id", &self.target.id.to_string())
            .field("object", "response")
            .field("created_at", self.target.created_s)
            .field("completed_at", completed_at)
            .field("model", &self.model)
            .field("status", <&str>::from(status))
            .field("error", error)
            .field("incomplete_details", incomplete)
            .raw_list("output", output)
            .field("usage", usage.map(convert_usage))
            .field("background", self.is_background())
            .field("temperature", sampling.temperature)
            .field("top_p", sampling.top_p)
            .field("service_tier", "default")
            .field("truncation", "disabled");
        for (field, json) in &self.echoed_fields {
            object = object.raw_field(field, json);
        }
        // Last, for `mark_not_stored`.
        object.field("store", self.is_stored(status));

        out.freeze()
    }
}

/// Clears `store` in the response object with which `output` ends.
pub(super) fn mark_not_stored(output: &[u8]) -> Bytes {
    const STORED: &[u8] = br#""store":true"#;
    let Some(start) = output
        .windows(STORED.len())
        .rposition(|window| window == STORED)
    else {
        return Bytes::copy_from_slice(output);
    };
    [
        &output[..start],
        br#""store":false"#,
        &output[start + STORED.len()..],
    ]
    .concat()
    .into()
}

/// Reads the field `background` of a response object.
pub(super) fn is_background(document: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Document {
        background: bool,
    }
    serde_json::from_slice(document).is_ok_and(|document: Document| document.background)
}

impl ApiAdapter for Arc<ResponseContext> {
    fn encoder(&self, mut metadata: ResponseMetadata) -> Box<dyn ResponseEncoder> {
        *self.sampling.lock() = metadata.sampling;
        // A gateway that continues the response must give its calls the same IDs.
        metadata.tool_call_id_seed = self.target.id.seed();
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
        })
    }

    fn refusal_writer(&self) -> Option<RefusalWriter> {
        if self.is_background() {
            return None;
        }
        let context = self.clone();
        let write = move |error: &ApiError, out: &mut BytesMut| context.write_refusal(error, out);
        Some(Box::new(write))
    }

    fn recorder(&self) -> Option<Arc<Recorder>> {
        self.recorder.clone()
    }
}

#[derive(Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Status<'a> {
    Queued,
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
    history: Vec<Bytes>,
    /// Logprobs that wait for the next text delta.
    logprobs: Vec<LogProb>,
    truncated: bool,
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
        if self.context.target.is_stored {
            self.history.push(item.to_json(status, Vec::new()).freeze());
        }
    }

    /// Returns the final response object, and hands it to the code that stores it.
    fn finish(&mut self, status: Status<'_>, usage: &Usage) -> Bytes {
        let context = &self.context;
        let document = context.document(status, &self.output, Some(usage));
        if context.is_stored(status) {
            context.finished.get_or_init(|| FinishedResponse {
                document: document.clone(),
                output_items: take(&mut self.history),
            });
        }
        document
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
        let document = self.context.in_progress_document();
        if self.context.is_background() {
            self.events = Some(EventSequence::starting_at(NUM_QUEUED_EVENTS));
        } else {
            self.events = Some(EventSequence::starting_at(0));
            self.write_document(out, "response.created", &document);
        }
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
        let document = self.finish(status, usage);
        self.write_document(out, event, &document);
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, usage: &Usage) {
        // The open item gets no `done` event, on which a client would run a partial tool call.
        if let Some(item) = self.open.take() {
            self.output
                .push(item.to_json(OutputStatus::Incomplete, Vec::new()));
        }
        if let Some(events) = &mut self.events {
            write_error_event(out, events, error);
        }
        let document = self.finish(Status::Failed(error), usage);
        self.write_document(out, "response.failed", &document);
    }

    fn output_copies(&self) -> usize {
        // Four of the final events repeat the text.
        4
    }
}

pub(super) fn write_error_event(out: &mut BytesMut, events: &mut EventSequence, error: &ApiError) {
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

/// Returns the `error` of a failed response, with one of the codes that clients act on.
pub(super) fn failure(error: &ApiError) -> Value {
    let code = match error.code {
        code @ ("rate_limit_exceeded" | "context_length_exceeded") => code,
        _ if error.status == 400 => "invalid_prompt",
        _ => "server_error",
    };
    json!({"code": code, "message": error.message})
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
