//! The decoded output of one HTTP request.
//!
//! An [`OutputStream`] owns the worker streams, the timeouts and the admission permit. Dropping it
//! cancels generation, so a client disconnect needs no separate signal.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::generate::{GenerateError, GenerateSpec};
use starling_protocol::origin::ResponseOrigin;
use starling_protocol::session::{SharedTurnEnding, TurnEnding};
use tokio::time::{Instant, Sleep, sleep_until};

use super::batch::BatchDispatcher;
use super::call::build_call;
use super::encoder::ApiAdapter;
use super::read_ahead::BufferBudget;
use crate::admit::admission::AdmissionPermit;
use crate::admit::auth::identity::RequestIdentity;
use crate::chat::codec::decoder::{DecoderConfig, ParsedDecoder};
use crate::chat::encode::completion_writer::{CompletionKind, buffered_bytes};
use crate::chat::parse::{
    AggregatedOutput, ChoiceDelta, FrameDecoder, PostprocessConfig, PromptOutput, RequestTiming,
    Usage,
};
use crate::chat::request::structured_output;
use crate::chat::validate::ValidationError;
use crate::error::{HttpError, RequestError};
use crate::http::request_record::{Interruption, RecordHandle};
use crate::http::routing_headers::RoutingHeaders;
use crate::metrics::StatusClass;
use crate::state::{AppState, RequestContext};

enum PromptState {
    Tokens {
        decoder: FrameDecoder,
        prompt_tokens: u64,
    },
    Parsed(ParsedDecoder),
}

impl PromptState {
    fn is_finished(&self, choice: u32) -> bool {
        match self {
            Self::Tokens { decoder, .. } => decoder.is_finished(choice),
            Self::Parsed(decoder) => decoder.is_finished(choice),
        }
    }

    fn usage(&self) -> Usage {
        match self {
            Self::Tokens {
                decoder,
                prompt_tokens,
            } => Usage {
                prompt_tokens: *prompt_tokens,
                cached_tokens: decoder.cached_tokens(),
                completion_tokens: decoder.completion_tokens(),
                reasoning_tokens: decoder.reasoning_tokens(),
                timing: None,
            },
            Self::Parsed(decoder) => decoder.usage(),
        }
    }
}

/// Yields the deltas of all prompts and choices of a request.
pub(crate) struct OutputStream {
    prompts: Vec<PromptState>,
    /// The output tokens of each prompt that the metrics already include.
    counted_tokens: Vec<u64>,
    choices_per_prompt: u32,
    batch: BatchDispatcher,
    timeouts: Timeouts,
    /// See [`AdmissionPermit::revoked`].
    revoked: BoxFuture<'static, ()>,
    prompt_field: &'static str,
    /// Declared before `permit`, so that a drain waits until the record is written.
    record: RecordHandle,
    permit: AdmissionPermit,
    last_token_at: Option<std::time::Instant>,
    timing: Option<RequestTiming>,
    /// Collectors of the router's decisions: one per prompt if the client requested them, otherwise
    /// empty.
    decision_traces: Vec<DecisionTrace>,
    structured_output_field: Option<&'static str>,
    ending: SharedTurnEnding,
    /// The choice and the delta that [`Self::wait_for_output`] has read ahead.
    first_output: Option<Box<(u32, ChoiceDelta)>>,
}

/// A request's identity and routing inputs.
#[derive(Clone, Copy)]
pub(crate) struct RequestMeta<'a> {
    pub(crate) context: &'a RequestContext,
    pub(crate) identity: &'a RequestIdentity,
    pub(crate) routing: &'a RoutingHeaders,
    /// Maximum concurrent sequences over all workers of the selected model version.
    pub(crate) capacity: u32,
    pub(crate) context_length: u32,
    pub(crate) origin: &'a ResponseOrigin,
    /// Set if the request was translated from another API.
    pub(crate) api_adapter: Option<&'a dyn ApiAdapter>,
}

/// The component that parses the output.
pub(crate) enum Postprocessing {
    Gateway(Arc<PostprocessConfig>),
    Engine(DecoderConfig),
}

pub(crate) struct OutputStreamParams<'a> {
    pub(crate) app: &'a AppState,
    pub(crate) meta: RequestMeta<'a>,
    pub(crate) kind: CompletionKind,
    /// The request field to name in context length errors.
    pub(crate) prompt_field: &'static str,
    /// The request field to name in structured output errors.
    pub(crate) structured_output_field: Option<&'static str>,
    pub(crate) postprocess: Postprocessing,
    pub(crate) streaming: bool,
    /// One per prompt, or empty if the response does not repeat the prompt.
    pub(crate) prompt_outputs: Vec<PromptOutput>,
}

impl OutputStream {
    /// Starts sending the prompts to the backend. The request may be split into several backend
    /// requests; resolves once a worker has admitted the first.
    #[expect(clippy::result_large_err, reason = "the error returns the permit")]
    pub(crate) async fn start(
        mut permit: AdmissionPermit,
        params: OutputStreamParams<'_>,
        specs: Vec<GenerateSpec>,
    ) -> Result<Self, FailedRequest> {
        let OutputStreamParams { app, meta, .. } = params;
        let choices_per_prompt = specs.first().map_or(1, |spec| spec.choices);
        let headers = meta.routing.timeouts;
        let idle_timeout = app.config.stream_idle_timeout;
        let to_deadline = |timeout| Instant::from(permit.arrived_at() + timeout);
        // Routers order requests by `time_left`, so a client's own would let it jump the queue.
        // A line of a batch waits by design, and has the batch's deadline instead.
        let timeout = app.config.request_timeout.filter(|_| !permit.is_batch_line);
        let deadline = timeout.map(to_deadline);
        let expiry = headers
            .deadline
            .map(to_deadline)
            .into_iter()
            .chain(deadline)
            .min();

        let mut prompt_outputs = params.prompt_outputs.into_iter();
        let new_state = |spec: &GenerateSpec| match &params.postprocess {
            Postprocessing::Engine(config) => PromptState::Parsed(ParsedDecoder::new(spec, config)),
            Postprocessing::Gateway(config) => PromptState::Tokens {
                decoder: FrameDecoder::new(config, choices_per_prompt)
                    .with_prompt(prompt_outputs.next()),
                prompt_tokens: spec.prompt.len() as u64,
            },
        };
        let prompts = specs.iter().map(new_state).collect();
        let counted_tokens = vec![0; specs.len()];

        let ending = meta.routing.initial_ending();
        if params.kind == CompletionKind::Text {
            ending.record(TurnEnding::RawText);
        }

        let mut decision_traces = Vec::new();
        let mut calls = Vec::with_capacity(specs.len());
        for spec in specs {
            let mut call = build_call(
                app,
                meta.context,
                &mut permit,
                meta.identity,
                meta.routing,
                spec,
                params.streaming,
            );
            call.ending = ending.clone();
            call.origin = meta.origin.clone();
            decision_traces.extend(call.trace.clone());
            calls.push(call);
        }

        let tenant = permit.tenant().filter(|_| params.streaming).cloned();
        let buffer = tenant.map(|tenant| BufferBudget {
            quota: app.stream_buffer.clone(),
            tenant,
        });
        let backend = app.backend.clone();
        let mut stream = Self {
            prompts,
            counted_tokens,
            choices_per_prompt,
            batch: BatchDispatcher::new(backend, calls, deadline, buffer, meta.capacity)
                .with_recorder(meta.api_adapter.and_then(ApiAdapter::recorder)),
            timeouts: Timeouts::new(expiry, idle_timeout, meta.origin.clone()),
            revoked: Box::pin(permit.revoked()),
            prompt_field: params.prompt_field,
            record: meta.context.record.clone(),
            permit,
            last_token_at: None,
            timing: None,
            decision_traces,
            structured_output_field: params.structured_output_field,
            ending,
            first_output: None,
        };

        let queue_deadline = stream.permit.arrived_at() + app.config.limits.queue_timeout;
        stream.timeouts.queue_deadline = Some(queue_deadline.into());
        let admitted = poll_fn(|cx| match stream.batch.poll_admitted(cx) {
            Poll::Pending => stream.poll_expired(cx).map(Err),
            ready @ Poll::Ready(_) => ready,
        });
        match admitted.await {
            Ok(()) => {
                stream.timeouts.record_admission();
                let is_timed = app.config.per_request_metrics && stream.num_choices() == 1;
                stream.timing = is_timed.then(|| RequestTiming {
                    accepted: stream.permit.arrived_at().elapsed(),
                    ..RequestTiming::default()
                });
                Ok(stream)
            }
            Err(error) => Err(FailedRequest {
                error: stream.with_field_name(error),
                permit: stream.permit,
            }),
        }
    }

    /// Attributes a worker's rejection to the request field that caused it.
    fn with_field_name(&self, error: RequestError) -> RequestError {
        let RequestError::Generate(error) = error else {
            return error;
        };
        match structured_output::with_client_field_name(error, self.structured_output_field) {
            GenerateError::ContextLength { prompt, context } => ValidationError::PromptTooLong {
                param: self.prompt_field,
                prompt,
                context,
            }
            .into(),
            error => error.into(),
        }
    }

    /// Returns the routing decision records as one line of JSON, if the client requested them.
    pub(crate) fn decision_records(&self, max_candidates: usize) -> Option<String> {
        if self.decision_traces.is_empty() {
            return None;
        }
        let decision_records = self
            .decision_traces
            .iter()
            .flat_map(DecisionTrace::records)
            .map(|record| record.truncate_candidates(max_candidates));
        serde_json::to_string(&decision_records.collect::<Vec<_>>())
            .inspect_err(|error| tracing::warn!(%error, "failed to serialize decision records"))
            .ok()
    }

    /// See [`AdmissionPermit::release_body`].
    pub(crate) fn release_body(&mut self) {
        self.permit.release_body();
    }

    /// Charges `copies` of `delta` to the request's memory.
    pub(crate) fn retain(
        &mut self,
        delta: &ChoiceDelta,
        copies: usize,
    ) -> Result<(), RequestError> {
        if copies > 0 {
            self.permit.add_memory(copies * buffered_bytes(delta))?;
        }
        Ok(())
    }

    /// Total choices over all prompts.
    pub(crate) fn num_choices(&self) -> usize {
        self.prompts.len() * self.choices_per_prompt as usize
    }

    pub(crate) fn usage(&self) -> Usage {
        let mut usage = Usage {
            timing: self.timing,
            ..Usage::default()
        };
        for part in self.prompts.iter().map(PromptState::usage) {
            usage.prompt_tokens += part.prompt_tokens;
            usage.cached_tokens += part.cached_tokens;
            usage.completion_tokens += part.completion_tokens;
            usage.reasoning_tokens += part.reasoning_tokens;
        }
        usage
    }

    /// Waits for the first delta, which [`Self::poll_delta`] then returns.
    pub(crate) async fn wait_for_output(&mut self) -> Result<(), RequestError> {
        let mut delta = Box::<ChoiceDelta>::default();
        let choice = poll_fn(|cx| self.poll_delta(cx, &mut delta)).await?;
        self.first_output = choice.map(|choice| Box::new((choice, *delta)));
        Ok(())
    }

    /// Fills `delta` and returns its choice index, or `None` once all choices have finished.
    pub(crate) fn poll_delta(
        &mut self,
        cx: &mut Context<'_>,
        delta: &mut ChoiceDelta,
    ) -> Poll<Result<Option<u32>, RequestError>> {
        if let Some(first) = self.first_output.take() {
            let (choice, output) = *first;
            *delta = output;
            return Poll::Ready(Ok(Some(choice)));
        }
        delta.clear();

        while let Poll::Ready(next) = self.batch.poll_frame(cx) {
            let Some((prompt, mut frame)) = next.map_err(|error| self.with_field_name(error))?
            else {
                return Poll::Ready(Ok(None));
            };
            self.timeouts.idle_since = None;

            let decoder = &mut self.prompts[prompt];
            let has_tokens = frame.num_new_tokens() > 0;
            match decoder {
                PromptState::Tokens { decoder, .. } => decoder.decode_frame(&frame, delta)?,
                PromptState::Parsed(decoder) => decoder.decode_frame(&mut frame, delta)?,
            }

            let counted = &mut self.counted_tokens[prompt];
            let num_new = decoder.usage().completion_tokens.saturating_sub(*counted);
            if let Some(metrics) = self.permit.model_metrics() {
                metrics.output_tokens.increment(num_new);
                *counted += num_new;
            }

            if !delta.tool_calls.is_empty() {
                self.ending.record(TurnEnding::ToolCall);
            }

            if has_tokens {
                record_token_latency(&mut self.last_token_at, &self.permit, &self.record);
                if let Some(timing) = &mut self.timing {
                    timing
                        .record_output(self.permit.arrived_at().elapsed(), !delta.text.is_empty());
                }
            }

            if decoder.is_finished(frame.choice) {
                self.batch
                    .remove_finished(prompt, |choice| decoder.is_finished(choice));
            }

            if !delta.is_empty() {
                let choice = prompt as u32 * self.choices_per_prompt + frame.choice;
                return Poll::Ready(Ok(Some(choice)));
            }
        }

        self.poll_expired(cx).map(Err)
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<RequestError> {
        if self.revoked.as_mut().poll(cx).is_ready() {
            return Poll::Ready(HttpError::ShuttingDown.into());
        }
        self.timeouts.poll_expired(cx)
    }

    /// Aggregates the stream for a non-streaming response.
    pub(crate) async fn collect(&mut self) -> Result<AggregatedOutput, RequestError> {
        let mut output = AggregatedOutput::new(self.num_choices());
        let mut delta = ChoiceDelta::default();
        let mut choice_bytes = vec![0; self.num_choices()];
        while let Some(choice) = poll_fn(|cx| self.poll_delta(cx, &mut delta)).await? {
            let bytes = &mut choice_bytes[choice as usize];
            let other_bytes = self.permit.memory_bytes() - *bytes;
            *bytes = buffered_bytes(&delta) + if delta.is_restart { 0 } else { *bytes };
            self.permit.set_memory(other_bytes + *bytes)?;
            output.append(choice as usize, &mut delta);
        }
        Ok(output)
    }

    /// Adds the prompt's tokens to the metrics, and all counts to the request's record. `interruption` is what
    /// cut a streaming response short.
    pub(crate) fn record_end(&self, interruption: Option<Interruption>) {
        let usage = self.usage();
        if let Some(metrics) = self
            .permit
            .model_metrics()
            .filter(|_| self.last_token_at.is_some())
        {
            metrics.prompt_tokens.increment(usage.prompt_tokens);
            metrics.cached_tokens.increment(usage.cached_tokens);
        }
        self.record.set_usage(usage);
        (self.record).update(|summary| summary.interruption = interruption);
    }

    /// Cancels remaining work and returns the admission permit.
    pub(crate) fn into_permit(self) -> AdmissionPermit {
        self.permit
    }

    /// Cancels generation and sets the outcome reported in the request metrics. The permit is held
    /// until the stream is dropped.
    pub(crate) fn finish(&mut self, outcome: StatusClass) {
        self.batch.cancel();
        self.permit.set_outcome(outcome);
    }
}

/// The optional total timeout and the stream idle timeout, on one timer.
struct Timeouts {
    deadline: Option<Instant>,
    /// The end of the wait budget, until the request is admitted.
    queue_deadline: Option<Instant>,
    idle_timeout: Duration,
    /// When the wait for the next frame began. Client backpressure does not count toward the idle
    /// timeout.
    idle_since: Option<Instant>,
    /// Fires no later than either timeout. Tokens do not reset it, which saves a timer update per
    /// token; if it fires too early, it is rearmed.
    timer: Pin<Box<Sleep>>,
    /// A pause of the engine restarts the idle timeout.
    origin: ResponseOrigin,
}

impl Timeouts {
    fn new(deadline: Option<Instant>, idle_timeout: Duration, origin: ResponseOrigin) -> Self {
        let idle_at = Instant::now() + idle_timeout;
        Self {
            deadline,
            queue_deadline: None,
            idle_timeout,
            idle_since: None,
            origin,
            timer: Box::pin(sleep_until(deadline.map_or(idle_at, |at| at.min(idle_at)))),
        }
    }

    fn record_admission(&mut self) {
        self.queue_deadline = None;
        self.idle_since = None;
    }

    /// Whether the request waits for a worker, within its budget.
    fn is_queued(&self) -> bool {
        // A pass-through request has a worker before its first output admits it.
        self.origin.weights().is_none() && self.queue_deadline.is_some_and(|at| Instant::now() < at)
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<RequestError> {
        let idle_at = *self.idle_since.get_or_insert_with(Instant::now) + self.idle_timeout;
        let due = self.deadline.map_or(idle_at, |at| at.min(idle_at));
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.timer.deadline() >= due {
                if due == idle_at && (self.origin.take_pause() || self.is_queued()) {
                    self.idle_since = None;
                    return self.poll_expired(cx);
                }
                return Poll::Ready(if due == idle_at {
                    RequestError::StreamIdle(self.idle_timeout)
                } else {
                    GenerateError::Deadline.into()
                });
            }
            self.timer.as_mut().reset(due);
        }
        Poll::Pending
    }
}

/// A request error together with the admission permit, so that the caller can retry or record the
/// outcome.
pub(crate) struct FailedRequest {
    pub(crate) error: RequestError,
    pub(crate) permit: AdmissionPermit,
}

/// Records TTFT for the first token and ITL afterward.
fn record_token_latency(
    last_token_at: &mut Option<std::time::Instant>,
    permit: &AdmissionPermit,
    record: &RecordHandle,
) {
    let now = std::time::Instant::now();
    let previous = last_token_at.replace(now);
    let Some(metrics) = permit.model_metrics() else {
        return;
    };
    match previous {
        None => {
            let ttft = now - permit.arrived_at();
            if !permit.is_batch_line {
                metrics.ttft_s.record(ttft);
            }
            record.update(|summary| summary.ttft = Some(ttft));
        }
        Some(_) if permit.is_batch_line => {}
        Some(previous) => metrics.itl_s.record(now - previous),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pause_restarts_the_idle_timeout() {
        let idle_timeout = Duration::from_millis(20);
        let origin = ResponseOrigin::default();
        let started_at = Instant::now();
        let mut timeouts = Timeouts::new(None, idle_timeout, origin.clone());

        origin.record_pause();
        let error = poll_fn(|cx| timeouts.poll_expired(cx)).await;

        assert_eq!(error, RequestError::StreamIdle(idle_timeout));
        assert!(started_at.elapsed() >= 2 * idle_timeout);
    }

    #[tokio::test]
    async fn progress_postpones_the_idle_timeout_but_not_the_deadline() {
        let now = tokio::time::Instant::now();
        let mut timeouts =
            Timeouts::new(None, Duration::from_secs(3_600), ResponseOrigin::default());
        // Simulate a stale idle timer firing after a new token has arrived.
        timeouts.timer.as_mut().reset(now);
        timeouts.timer.as_mut().await;
        assert!(
            poll_fn(|cx| Poll::Ready(timeouts.poll_expired(cx)))
                .await
                .is_pending()
        );
        let mut timeouts = Timeouts::new(
            Some(now),
            Duration::from_secs(3_600),
            ResponseOrigin::default(),
        );
        assert_eq!(
            poll_fn(|cx| timeouts.poll_expired(cx)).await,
            GenerateError::Deadline.into()
        );
    }
}
