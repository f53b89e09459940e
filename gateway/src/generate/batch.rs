//! Splits an HTTP request with several prompts or `n > 1` into sub-requests. Each is one *call* to
//! [`Backend::generate`].
//!
//! A call's output is read as soon as a worker accepts it, so no call holds worker capacity while
//! waiting for another. Up to four sequences at a time may wait in the router queue like ordinary
//! requests, which guarantees progress even with `max_num_seqs` of 1. All further calls are
//! *best-effort*: the router rejects them unless a worker has spare capacity, so a large batch
//! cannot crowd out other clients.
//!
//! The first sequence goes alone through the router queue, which admits the whole request. The
//! remaining choices of each prompt are then tried as one call. If that is rejected, they are sent
//! one by one. Choice `i` always samples with `seed + i`.
//!
//! Concurrency grows as in TCP slow start: each accepted call allows sending [`SLOW_START_GROWTH`]
//! more, and each finished call one more. A rejection stops growth until an exponential backoff
//! expires.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use starling_protocol::generate::{BatchPart, GenerateError, GenerateFrame, NO_DEADLINE};
use starling_protocol::generate_call::GenerateCall;
use tokio::time::{Instant, Sleep, sleep};

use super::read_ahead::{BufferBudget, ReadAhead};
use super::recording::Recorder;
use crate::Backend;
use crate::chat::parse::FrameError;
use crate::error::RequestError;

const SLOW_START_GROWTH: usize = 4;
/// Sequences that one request may have in flight regardless of spare capacity.
const MAX_QUEUED_SEQUENCES: usize = 4;
/// Maximum calls per request that are dispatched but not yet accepted by a worker.
const MAX_PENDING_CALLS: usize = 16;
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Retries of a partly accepted batch while no worker is available. With backoff they last about 15
/// seconds, as long as a running sequence waits for a worker to restart.
const MAX_UNAVAILABLE_RETRIES: u32 = 20;

/// An item of a call's stream: `Accepted` once a worker takes the call, then its output frames.
pub(crate) enum CallEvent {
    Accepted,
    Frame(GenerateFrame),
}

pub(crate) type CallStream = BoxStream<'static, Result<CallEvent, RequestError>>;

/// Consecutive choices of one prompt.
struct SequenceRange {
    prompt: usize,
    choices: Range<u32>,
}

/// One call in flight. Dropping it cancels the call.
struct InFlightCall {
    sequences: SequenceRange,
    best_effort: bool,
    events: CallStream,
}

/// The calls of one HTTP request.
pub(crate) struct BatchDispatcher {
    backend: Arc<dyn Backend>,
    recorder: Option<Arc<Recorder>>,
    /// One request per prompt, covering all `n` choices. Calls are cloned from these.
    prompts: Vec<GenerateCall>,
    deadline: Option<Instant>,
    /// When the elapsed time in `prompts` was measured. `None` once the response has output.
    waiting_since: Option<Instant>,
    /// Memory budget for buffering output that the client has not read yet. `None` unless
    /// streaming.
    buffer: Option<BufferBudget>,
    unsent: VecDeque<SequenceRange>,
    pending: Vec<InFlightCall>,
    /// Accepted calls in round-robin order.
    running: VecDeque<InFlightCall>,
    /// A worker has accepted a call. From then on, overload and rate limits delay the request
    /// instead of failing it.
    admitted: bool,
    /// Calls that may be sent now.
    credits: usize,
    /// [`MAX_QUEUED_SEQUENCES`], or a quarter of the workers' total `max_num_seqs` if that is less.
    queue_limit: usize,
    backoff: Duration,
    unavailable_retries: u32,
    retry_timer: Option<Pin<Box<Sleep>>>,
}

impl BatchDispatcher {
    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        prompts: Vec<GenerateCall>,
        deadline: Option<Instant>,
        buffer: Option<BufferBudget>,
        max_num_seqs: u32,
    ) -> Self {
        let unsent = prompts
            .iter()
            .enumerate()
            .map(|(prompt, call)| SequenceRange {
                prompt,
                choices: 0..call.spec.choices,
            });

        Self {
            unsent: unsent.collect(),
            backend,
            recorder: None,
            prompts,
            deadline,
            waiting_since: Some(Instant::now()),
            buffer,
            pending: Vec::new(),
            running: VecDeque::new(),
            admitted: false,
            credits: 1,
            queue_limit: (max_num_seqs as usize / 4).clamp(1, MAX_QUEUED_SEQUENCES),
            backoff: MIN_BACKOFF,
            unavailable_retries: 0,
            retry_timer: None,
        }
    }

    pub(crate) fn with_recorder(self, recorder: Option<Arc<Recorder>>) -> Self {
        Self { recorder, ..self }
    }

    /// Ready once a worker has accepted the first call.
    pub(crate) fn poll_admitted(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), RequestError>> {
        self.dispatch(cx)?;
        if self.admitted {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }

    /// Returns the next frame and the index of its prompt, or `None` when every call has finished.
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<(usize, GenerateFrame)>, RequestError>> {
        self.dispatch(cx)?;

        for index in 0..self.running.len() {
            let part = &mut self.running[index];
            let Poll::Ready(event) = part.events.poll_next_unpin(cx) else {
                continue;
            };
            let Some(CallEvent::Frame(mut frame)) = event.transpose()? else {
                let message =
                    "the worker's stream ended before the response was complete".to_owned();
                return Poll::Ready(Err(GenerateError::Internal(message).into()));
            };

            let choice = part.sequences.choices.clone().nth(frame.choice as usize);
            frame.choice = choice.ok_or(FrameError::UnknownChoice(frame.choice))?;
            let prompt = part.sequences.prompt;
            self.running.rotate_left(index + 1);
            self.waiting_since = None;
            return Poll::Ready(Ok(Some((prompt, frame))));
        }

        if self.is_idle() && self.unsent.is_empty() {
            Poll::Ready(Ok(None))
        } else {
            Poll::Pending
        }
    }

    /// Drops the calls of `prompt` whose choices have all finished. If the gateway ended a choice
    /// at a stop string, the worker is still generating, and dropping the call cancels it.
    pub(crate) fn remove_finished(&mut self, prompt: usize, is_finished: impl Fn(u32) -> bool) {
        let before = self.running.len();
        self.running.retain(|part| {
            part.sequences.prompt != prompt || !part.sequences.choices.clone().all(&is_finished)
        });
        self.credits += before - self.running.len();
    }

    /// Cancels all remaining work.
    pub(crate) fn cancel(&mut self) {
        self.unsent.clear();
        self.pending.clear();
        self.running.clear();
    }

    /// Whether the next call may wait in the router queue instead of being best-effort.
    fn may_queue(&self) -> bool {
        let in_flight = self.pending.iter().chain(&self.running);
        let sequences = in_flight.map(|part| part.sequences.choices.len());
        sequences.take(self.queue_limit).sum::<usize>() < self.queue_limit
    }

    fn is_idle(&self) -> bool {
        self.pending.is_empty() && self.running.is_empty()
    }

    /// Sends calls and handles their acceptance or rejection until nothing more is ready.
    fn dispatch(&mut self, cx: &mut Context<'_>) -> Result<(), RequestError> {
        loop {
            if let Some(retry) = &mut self.retry_timer
                && retry.as_mut().poll(cx).is_ready()
            {
                self.retry_timer = None;
                self.credits += 1;
            }

            while self.credits > 0
                && self.pending.len() < MAX_PENDING_CALLS
                && let Some(sequences) = self.unsent.pop_front()
            {
                self.credits -= 1;
                self.send(sequences);
            }

            let mut pending = self.pending.iter_mut().enumerate();
            let ready = pending.find_map(|(index, part)| match part.events.poll_next_unpin(cx) {
                Poll::Ready(event) => Some((index, event)),
                Poll::Pending => None,
            });
            let Some((index, event)) = ready else {
                return Ok(());
            };

            let part = self.pending.remove(index);
            if let Some(Err(error)) = event {
                self.requeue(part, error)?;
            } else {
                self.running.push_back(part);
                self.admitted = true;
                self.credits += SLOW_START_GROWTH;
                self.backoff = MIN_BACKOFF;
                self.unavailable_retries = 0;
            }
        }
    }

    fn send(&mut self, mut sequences: SequenceRange) {
        // A call with several choices is best-effort, and would bypass the router's admission.
        if !self.admitted && sequences.choices.len() > 1 {
            self.unsent.push_front(SequenceRange {
                prompt: sequences.prompt,
                choices: 1..sequences.choices.end,
            });
            sequences.choices.end = 1;
        }

        let Range { start, end } = sequences.choices;
        let best_effort = end - start > 1 || !self.may_queue();

        let mut call = self.prompts[sequences.prompt].clone();
        let index = sequences.prompt as u32 * call.spec.choices + start;
        call.part = BatchPart {
            index,
            best_effort,
            prompt_charged: start > 0,
            precedes_choices: !self.admitted && end < call.spec.choices,
            ..call.part
        };
        call.spec.choices = end - start;
        call.spec.sampling.seed = call.spec.sampling.seed.wrapping_add(start.into());

        let elapsed = self
            .waiting_since
            .map(|since| call.timeouts.elapsed + since.elapsed());
        if self.admitted {
            // The client's timeouts decided whether to start the request. Now it is seen through.
            call.timeouts = Default::default();
        }
        call.timeouts.elapsed = elapsed.unwrap_or_default();
        call.time_left = self.deadline.map_or(NO_DEADLINE, |deadline| {
            deadline.saturating_duration_since(Instant::now())
        });

        let generating = match self.recorder.clone() {
            Some(recorder) => recorder.generate(self.backend.clone(), call),
            None => self.backend.generate(call),
        };
        let mut events: CallStream = generating
            .map_ok(|frames| {
                stream::iter([Ok(CallEvent::Accepted)]).chain(frames.map_ok(CallEvent::Frame))
            })
            .try_flatten_stream()
            .err_into()
            .boxed();
        if let Some(budget) = &self.buffer {
            events = ReadAhead::new(events, budget).boxed();
        }

        self.pending.push(InFlightCall {
            sequences,
            best_effort,
            events,
        });
    }

    /// Requeues a rejected call as single sequences, or returns the error if it is not retryable.
    fn requeue(&mut self, part: InFlightCall, error: RequestError) -> Result<(), RequestError> {
        let retryable = match &error {
            RequestError::Generate(
                GenerateError::Overloaded { .. } | GenerateError::TenantLimit { .. },
            ) => true,
            RequestError::Generate(GenerateError::Unavailable(_)) => {
                self.unavailable_retries += u32::from(!part.best_effort);
                part.best_effort || self.unavailable_retries <= MAX_UNAVAILABLE_RETRIES
            }
            _ => false,
        };
        if !self.admitted || !retryable {
            return Err(error);
        }

        let SequenceRange { prompt, choices } = part.sequences;
        for choice in choices.rev() {
            self.unsent.push_front(SequenceRange {
                prompt,
                choices: choice..choice + 1,
            });
        }

        // Skip the backoff if a rejected best-effort call can be resent as one that waits in the
        // router queue.
        self.credits = usize::from(part.best_effort && self.may_queue());
        if self.credits == 0 && self.retry_timer.is_none() {
            self.retry_timer = Some(Box::pin(sleep(self.backoff)));
            self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
        }

        Ok(())
    }
}
