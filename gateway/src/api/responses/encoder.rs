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
use super::tools::{EchoedTools, ToolKind, ToolTable};
use crate::api::translate::blocks::{Block, BlockEvent, BlockSplitter, into_delta};
use crate::api::translate::object_writer::ObjectWriter;
use crate::chat::encode::completion_writer::ResponseMetadata;
use crate::chat::parse::{AggregatedOutput, ChoiceDelta, ChoiceFinishReason, FrameError, Usage};
use crate::chat::request::revision::Revision;
use crate::error::{ApiError, RequestError};
use crate::generate::encoder::{ApiAdapter, ResponseEncoder};
use crate::generate::recording::{Recorder, Recording};
use crate::http::keep_alive::{KEEP_ALIVE_COMMENT, WaitingEvents};
use crate::metrics::fallback::Fallback;
use crate::state::unix_time_secs;
use starling_response_store::{LogWriter, ResponseId, Section};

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
    pub(super) document: Bytes,
    /// Without logprobs, as input for later requests.
    output_items: Vec<Bytes>,
}

impl FinishedResponse {
    /// Adds the output items to a log.
    pub(super) fn push_output(&self, writer: &mut LogWriter) {
        for item in &self.output_items {
            writer.push(Section::OutputItem, item.clone());
        }
    }
}

/// The parts of a request that its response depends on.
pub(crate) struct ResponseContext {
    pub(super) target: ResponseTarget,
    pub(super) model: String,
    pub(super) echoed_fields: Vec<(&'static str, BytesMut)>,
    pub(super) echoed_tools: EchoedTools,
    /// The request's parameters, and the model's defaults once a model version is chosen.
    pub(super) sampling: parking_lot::Mutex<SamplingDefaults>,
    /// Empty if the response is not stored.
    pub(super) input_items: Vec<Bytes>,
    pub(super) tools: ToolTable,
    pub(super) reasoning_as_summary: bool,
    /// Whether reasoning items get `encrypted_content`.
    pub(super) has_opaque_reasoning: bool,
    /// Set for a background response.
    pub(super) recorder: Option<Arc<Recorder>>,
    /// Numbers the events that are sent before a worker accepts the request.
    pub(super) early_events: parking_lot::Mutex<EventSequence>,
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
        3 * (echoed + self.echoed_tools.heap_bytes()) + input + self.tools.heap_bytes()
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

    /// Writes `response.created` unless it has been sent, and then `response.in_progress`.
    fn write_progress(&self, out: &mut BytesMut, events: &mut EventSequence) {
        let document = self.in_progress_document();
        let created = events.is_at_start().then_some("response.created");
        for name in created.into_iter().chain(["response.in_progress"]) {
            events.event(out, name).raw_field("response", &document);
        }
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
        // The API has no reason for a malformed call.
        let incomplete = matches!(status, Status::Incomplete { is_truncated: true })
            .then(|| json!({"reason": "max_output_tokens"}));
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
            .raw_field("tools", self.echoed_tools.json());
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
    fn record_revision(&self, revision: Revision) {
        if revision == Revision::DropDefaultStrict {
            self.echoed_tools.drop_default();
        }
    }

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
            has_broken_call: false,
            error: None,
        })
    }

    fn waiting_events(&self) -> Option<Box<dyn WaitingEvents>> {
        if self.is_background() {
            return None;
        }
        Some(Box::new(self.clone()))
    }

    fn recorder(&self) -> Option<Arc<Recorder>> {
        self.recorder.clone()
    }
}

impl WaitingEvents for Arc<ResponseContext> {
    fn write_keep_alive(&self, out: &mut BytesMut) {
        self.write_progress(out, &mut self.early_events.lock());
    }

    /// A keep-alive has already sent `response.created`, unless the refusal came at the same time.
    fn write_refusal(&self, error: &ApiError, out: &mut BytesMut) {
        let mut events = *self.early_events.lock();
        if events.is_at_start() {
            self.write_progress(out, &mut events);
        }

        let failed = self.document(Status::Failed(error), &[], None);
        write_error_event(out, &mut events, error);
        events
            .event(out, "response.failed")
            .raw_field("response", &failed);
    }
}

#[derive(Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
enum Status<'a> {
    Queued,
    InProgress,
    Completed,
    Incomplete { is_truncated: bool },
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
    has_broken_call: bool,
    /// Set once a stream can only fail. Later output is dropped.
    error: Option<ApiError>,
}

impl ResponsesApiEncoder {
    fn push(&mut self, out: &mut BytesMut, delta: &ChoiceDelta) {
        self.truncated |= delta.finish_reason == Some(ChoiceFinishReason::Length);
        self.logprobs
            .extend(convert_logprobs(&self.metadata, delta));
        for event in self.splitter.push(delta) {
            if matches!(event, BlockEvent::Start(_)) {
                self.check_grammar();
            }
            match event {
                _ if self.error.is_some() => return,
                BlockEvent::Start(block) => self.open_item(out, block),
                BlockEvent::Append(text) => self.append(out, &text),
                BlockEvent::Abandon => {
                    self.has_broken_call = true;
                    self.abandon_item();
                }
            }
        }
    }

    /// Treats the open item as malformed if it is a call whose input breaks its tool's grammar.
    fn check_grammar(&mut self) {
        let is_malformed = self.open.as_ref().is_some_and(|item| {
            matches!(&item.kind, ItemKind::ToolCall { tool, .. } if tool.kind == ToolKind::Custom
                && !self.context.tools.allows_input(tool, &item.custom_input()))
        });
        if !is_malformed {
            return;
        }

        Fallback::ToolCallMalformed.record();
        self.has_broken_call = true;
        self.abandon_item();
        if self.events.is_some() {
            self.error = Some(RequestError::Frame(FrameError::MalformedToolCall).to_api_error());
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
            has_opaque_copy: context.has_opaque_reasoning,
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
        if let Some(item) = self.end_item(status)
            && let Some(events) = &mut self.events
        {
            item.write_done(out, events, &self.output[item.index]);
        }
    }

    /// Ends the open item without the `done` events, on which clients run a call of any status.
    fn abandon_item(&mut self) {
        self.end_item(OutputStatus::Incomplete);
    }

    /// Adds the open item to the output.
    fn end_item(&mut self, status: OutputStatus) -> Option<OutputItem> {
        let mut item = self.open.take()?;
        let logprobs = take(&mut item.logprobs);
        self.output.push(item.to_json(status, logprobs));
        if self.context.target.is_stored {
            self.history.push(item.to_json(status, Vec::new()).freeze());
        }
        Some(item)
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
        let context = &self.context;
        let events = if context.is_background() {
            EventSequence::starting_at(NUM_QUEUED_EVENTS)
        } else {
            *context.early_events.lock()
        };
        context.write_progress(out, self.events.insert(events));
    }

    fn write_keep_alive(&mut self, out: &mut BytesMut) {
        let context = &self.context;
        let has_output = self.open.is_some() || !self.output.is_empty();
        // A gateway that continues a background response must repeat its events exactly.
        match self.events.as_mut().filter(|_| !context.is_background()) {
            None => out.extend_from_slice(KEEP_ALIVE_COMMENT),
            // SDKs would replace the output so far with that of `response.in_progress`.
            Some(events) if has_output => drop(events.event(out, "keepalive")),
            Some(events) => context.write_progress(out, events),
        }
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
        self.check_grammar();
        if let Some(error) = self.error.take().or_else(|| self.splitter.error()) {
            return self.write_error(out, &error, usage);
        }
        let is_truncated = self.truncated;
        let (status, event) = if is_truncated || self.has_broken_call {
            self.close_item(out, OutputStatus::Incomplete);
            (Status::Incomplete { is_truncated }, "response.incomplete")
        } else {
            self.close_item(out, OutputStatus::Completed);
            (Status::Completed, "response.completed")
        };
        let document = self.finish(status, usage);
        self.write_document(out, event, &document);
    }

    fn write_error(&mut self, out: &mut BytesMut, error: &ApiError, usage: &Usage) {
        self.abandon_item();
        if let Some(events) = &mut self.events {
            write_error_event(out, events, error);
        }
        let document = self.finish(Status::Failed(error), usage);
        self.write_document(out, "response.failed", &document);
    }

    fn output_copies(&self) -> usize {
        // Four of the final events repeat the text, and two its longer encoding.
        if self.context.has_opaque_reasoning {
            7
        } else {
            4
        }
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
