//! The answers of one HTTP request while they grow. It owns the workers' streams, the deadline and the ticket.
//!
//! Dropping a [`Run`] drops the streams, which cancels the work: a handler or a body that goes away because
//! its client left needs no other signal. The ticket tells afterwards that nobody had settled it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;
use std::time::Instant;

use starling_protocol::decision_trace::Slip;
use starling_protocol::generate::BatchPart;
use starling_protocol::generate::GenerateError;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::generate::NO_DEADLINE;
use tokio::time::Sleep;

use crate::Call;
use crate::admission::Ticket;
use super::batch::Batch;
use crate::auth::identity::Who;
use crate::state::App;
use crate::state::Names;
use crate::error::Fault;
use crate::http::routing_headers::Manner;
use crate::metrics::Outcome;
use crate::openai::structured_output;
use crate::openai::response::buffered_bytes;
use crate::openai::generate_spec::PromptOrigin;
use crate::openai::generate_spec::name_field;
use super::read_ahead::BufferBudget;
use crate::postprocess::Answers;
use crate::postprocess::Piece;
use crate::postprocess::TextRules;
use crate::postprocess::Transcript;
use crate::postprocess::Usage;

/// One prompt and its answers.
struct Part {
    answers: Answers,
    prompt_tokens: u64,
}

/// The answers of one HTTP request.
pub(crate) struct Run {
    parts: Vec<Part>,
    choices_per_part: u32,
    batch: Batch,
    timeouts: Timeouts,
    origin: PromptOrigin,
    ticket: Ticket,
    last_token: Option<Instant>,
    /// One for each prompt, when the client wants to know how they were routed.
    slips: Vec<Slip>,
    /// The field that asked for a guide.
    guide: Option<&'static str>,
}

/// What a run is started with.
pub(crate) struct Start<'a> {
    pub(crate) app: &'a App,
    pub(crate) names: &'a Names,
    pub(crate) who: Who,
    pub(crate) manner: Manner,
    pub(crate) origin: PromptOrigin,
    /// The field that asked for a guide.
    pub(crate) guide: Option<&'static str>,
    pub(crate) rules: Arc<TextRules>,
    pub(crate) streaming: bool,
    /// Sequence slots of the model version.
    pub(crate) capacity: u32,
}

impl Run {
    /// Starts dispatching. Resolves when a worker has accepted the first call.
    pub(crate) async fn start(ticket: Ticket, start: Start<'_>, specs: Vec<GenerateSpec>) -> Result<Self, RunFault> {
        let app = start.app;
        let choices_per_part = specs.first().map_or(1, |spec| spec.choices);
        let deadline = app.config.request_max().map(|limit| (ticket.since() + limit).into());
        let part = |spec: &GenerateSpec| Part {
            answers: Answers::new(&start.rules, choices_per_part),
            prompt_tokens: spec.prompt.len() as u64,
        };
        let parts = specs.iter().map(part).collect();
        let slips = specs.iter().filter(|_| start.manner.wishes.receipt).map(|_| Slip::default());
        let slips: Vec<Slip> = slips.collect();
        let calls = specs.into_iter().enumerate().map(|(index, spec)| Call {
            request: start.names.request,
            spec: GenerateSpec { adapter: start.manner.adapter.clone(), ..spec },
            part: BatchPart::default(),
            deadline: NO_DEADLINE,
            trace_parent: start.names.trace_parent.clone(),
            baggage: start.names.baggage.clone(),
            who: start.who.clone(),
            session: start.manner.session.clone(),
            wishes: start.manner.wishes.clone(),
            slip: slips.get(index).cloned(),
        });
        let tenant = ticket.tenant().filter(|_| start.streaming).cloned();
        let buffer = tenant.map(|tenant| BufferBudget { quota: app.stream_buffer.clone(), tenant });
        let mut run = Self {
            parts,
            choices_per_part,
            batch: Batch::new(app.backend.clone(), calls.collect(), deadline, buffer, start.capacity),
            timeouts: Timeouts::new(deadline, Duration::from_millis(app.config.stream_idle_ms_max)),
            origin: start.origin,
            ticket,
            last_token: None,
            slips,
            guide: start.guide,
        };
        let admitted = poll_fn(|cx| match run.batch.poll_admitted(cx) {
            Poll::Pending => run.timeouts.poll_expired(cx).map(Err),
            ready @ Poll::Ready(_) => ready,
        });
        match admitted.await {
            Ok(()) => Ok(run),
            Err(fault) => Err(RunFault { fault: run.with_field_name(fault), ticket: run.ticket }),
        }
    }

    /// Attributes a worker's rejection to the request field that caused it.
    fn with_field_name(&self, fault: Fault) -> Fault {
        let Fault::Generate(error) = fault else { return fault };
        name_field(structured_output::named(error, self.guide), self.origin).map_or_else(Fault::Generate, Fault::Validate)
    }

    /// How the prompts were routed as one line of JSON, when the client wants to know; at most so many candidates each.
    pub(crate) fn receipts(&self, candidates: usize) -> Option<String> {
        if self.slips.is_empty() {
            return None;
        }
        let receipts = self.slips.iter().flat_map(Slip::receipts).map(|receipt| receipt.brief(candidates));
        serde_json::to_string(&receipts.collect::<Vec<_>>())
            .inspect_err(|error| tracing::warn!(%error, "a receipt cannot be written"))
            .ok()
    }

    /// See [`Ticket::release_body`].
    pub(crate) fn release_body(&mut self) {
        self.ticket.release_body();
    }

    /// Answers of all prompts together.
    pub(crate) fn choices(&self) -> usize {
        self.parts.len() * self.choices_per_part as usize
    }

    /// What it cost so far.
    pub(crate) fn usage(&self) -> Usage {
        let mut usage = Usage::default();
        for part in &self.parts {
            usage.prompt_tokens += part.prompt_tokens;
            usage.cached_tokens += part.answers.cached_tokens();
            usage.completion_tokens += part.answers.completion_tokens();
            usage.reasoning_tokens += part.answers.reasoning_tokens();
        }
        usage
    }

    /// The next news: the number of an answer with `piece` filled, or `None` when all have ended.
    pub(crate) fn poll_piece(&mut self, cx: &mut Context<'_>, piece: &mut Piece) -> Poll<Result<Option<u32>, Fault>> {
        piece.clear();
        while let Poll::Ready(next) = self.batch.poll_frame(cx) {
            let Some((prompt, frame)) = next.map_err(|fault| self.with_field_name(fault))? else {
                return Poll::Ready(Ok(None));
            };
            self.timeouts.idle_since = None;
            let answers = &mut self.parts[prompt].answers;
            answers.absorb(&frame, piece)?;
            if !frame.tokens.is_empty() {
                measure(&mut self.last_token, &self.ticket);
            }
            if answers.is_finished(frame.choice) {
                self.batch.retire(prompt, |choice| answers.is_finished(choice));
            }
            if !piece.is_empty() {
                return Poll::Ready(Ok(Some(prompt as u32 * self.choices_per_part + frame.choice)));
            }
        }
        self.timeouts.poll_expired(cx).map(Err)
    }

    /// Follows all answers to their end and folds them.
    pub(crate) async fn collect(mut self) -> Result<Collected, RunFault> {
        let mut transcript = Transcript::new(self.choices());
        let mut piece = Piece::default();
        loop {
            match poll_fn(|cx| self.poll_piece(cx, &mut piece)).await {
                Ok(Some(choice)) => match self.ticket.add_memory(buffered_bytes(&piece)) {
                    Ok(()) => transcript.absorb(choice as usize, &mut piece),
                    Err(fault) => return Err(RunFault { fault: fault.into(), ticket: self.ticket }),
                },
                Ok(None) => {
                    let (usage, receipts) = (self.usage(), self.receipts(RECEIPT_CANDIDATES));
                    return Ok(Collected { transcript, usage, receipts, ticket: self.ticket });
                }
                Err(fault) => return Err(RunFault { fault, ticket: self.ticket }),
            }
        }
    }

    /// Ends the work and says how it went. The ticket stays until the run is dropped.
    pub(crate) fn settle(&mut self, outcome: Outcome) {
        self.batch.cancel();
        self.ticket.settle(outcome);
    }
}

/// The optional total timeout and the stream idle timeout, on one timer.
struct Timeouts {
    deadline: Option<tokio::time::Instant>,
    idle_max: Duration,
    /// When the wait for the next frame began. Time in which the client does not read pending output is not idle time.
    idle_since: Option<tokio::time::Instant>,
    /// Fires no later than either timeout. It is moved only when it fires, which saves a timer update per token.
    timer: Pin<Box<Sleep>>,
}

impl Timeouts {
    fn new(deadline: Option<tokio::time::Instant>, idle_max: Duration) -> Self {
        let idle_at = tokio::time::Instant::now() + idle_max;
        let timer = Box::pin(tokio::time::sleep_until(deadline.map_or(idle_at, |at| at.min(idle_at))));
        Self { deadline, idle_max, idle_since: None, timer }
    }

    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<Fault> {
        let idle_at = *self.idle_since.get_or_insert_with(tokio::time::Instant::now) + self.idle_max;
        let due = self.deadline.map_or(idle_at, |at| at.min(idle_at));
        while self.timer.as_mut().poll(cx).is_ready() {
            if self.timer.deadline() >= due {
                let is_idle = due == idle_at;
                return Poll::Ready(if is_idle {
                    Fault::StreamIdle(self.idle_max)
                } else {
                    GenerateError::Deadline.into()
                });
            }
            self.timer.as_mut().reset(due);
        }
        Poll::Pending
    }
}

/// Candidates in a receipt that travels as a header: proxies take headers of some kilobytes.
const RECEIPT_CANDIDATES: usize = 3;

/// All answers, whole.
pub(crate) struct Collected {
    pub(crate) transcript: Transcript,
    pub(crate) usage: Usage,
    /// See [`Run::receipts`].
    pub(crate) receipts: Option<String>,
    pub(crate) ticket: Ticket,
}

/// A fault and the ticket of the request it ends.
pub(crate) struct RunFault {
    pub(crate) fault: Fault,
    pub(crate) ticket: Ticket,
}

/// Time to the first token, then between tokens.
fn measure(last_token: &mut Option<Instant>, ticket: &Ticket) {
    let now = Instant::now();
    match last_token.replace(now) {
        None => ticket.metrics().ttft_s.record((now - ticket.since()).as_secs_f64()),
        Some(before) => ticket.metrics().itl_s.record((now - before).as_secs_f64()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn progress_postpones_the_idle_timeout_but_not_the_deadline() {
        let now = tokio::time::Instant::now();
        let mut timeouts = Timeouts::new(None, Duration::from_secs(3_600));
        // The timer set for an earlier wait fires after a token has arrived.
        timeouts.timer.as_mut().reset(now);
        timeouts.timer.as_mut().await;
        assert!(poll_fn(|cx| Poll::Ready(timeouts.poll_expired(cx))).await.is_pending());
        let mut timeouts = Timeouts::new(Some(now), Duration::from_secs(3_600));
        assert_eq!(poll_fn(|cx| timeouts.poll_expired(cx)).await, GenerateError::Deadline.into());
    }
}
