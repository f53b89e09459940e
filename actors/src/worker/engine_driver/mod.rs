//! Decides when a worker's engine runs a step, and where.
//!
//! The engine of a server only handles events, so the actor steps it in place. An engine that
//! computes is lent to a thread for each step. Commands then wait for its return. In both cases
//! the [`watchdog`] decides whether the engine hangs.

pub(super) mod builder;
pub(crate) mod calibration;
pub(crate) mod kv_event_publisher;
mod load_metrics;
pub(crate) mod outbound_migration;
pub(crate) mod request_table;
pub(super) mod serving;
mod thread;
mod transfer_blocks;
mod watchdog;

use std::sync::Arc;
use std::time::{Duration, Instant};

use builder::EngineBuilder;
use serving::Serving;
use starling_engine::interface::stall::StallConfig;
use starling_engine::{Engine, EngineError, StepOutput};
use starling_metrics::Metric;
use thread::{EngineThread, Outcome};
use tokio::sync::oneshot::{self, error::TryRecvError};
use tokio::task::JoinSet;
use watchdog::{Hang, Watchdog};

use super::context::WorkerContext;
use super::state::StateEvent;
use crate::worker::engine_handle::mailbox::{Mailbox, QueuedCommand, WorkerMsg};

/// How often an idle engine runs a step, in which it checks its own deadlines.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);

/// How late tokio's timers fire on an idle machine. The next simulated step makes up for it.
const TIMER_LAG: Duration = Duration::from_millis(2);

/// Time allowed for flushing persistent state on graceful shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Restarts the worker.
#[derive(Debug, thiserror::Error)]
pub(super) enum EngineFailure {
    #[error("the engine failed: {0}")]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Hung(#[from] Hang),
    #[error("failed to start the engine's thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Where the engine is.
enum Place {
    /// It has yet to be built, or has failed.
    Nowhere,
    Actor(Box<dyn Engine>),
    /// The thread builds it, or runs a step.
    Thread(oneshot::Receiver<Outcome>),
}

pub(super) struct EngineDriver {
    worker: Arc<WorkerContext>,
    builder: Arc<EngineBuilder>,
    mailbox: Mailbox,
    pub(super) serving: Serving,
    place: Place,
    /// `None` unless the engine computes.
    thread: Option<EngineThread>,
    /// Whether the engine has been built. Loading a model or a disk tier may take any time.
    is_built: bool,
    watchdog: Watchdog,
    /// Commands that arrived while the thread had the engine.
    deferred: Vec<QueuedCommand>,
    /// Whether anything has happened since the last step began.
    has_events: bool,
    /// The output of a simulated step whose time has not passed yet.
    held_output: Option<StepOutput>,
    step_start: Instant,
    step_end: Instant,
    /// Zero after an idle step.
    step_time: Duration,
    /// Dropping the task cancels the timer.
    timer: Option<(Instant, JoinSet<()>)>,
}

impl EngineDriver {
    pub(super) fn new(
        worker: Arc<WorkerContext>,
        builder: Arc<EngineBuilder>,
        stall: StallConfig,
        mailbox: Mailbox,
        serving: Serving,
    ) -> Self {
        builder.report_hung_threads();

        mailbox.wake();
        Self {
            is_built: false,
            watchdog: Watchdog::new(stall, Instant::now()),
            worker,
            builder,
            mailbox,
            serving,
            place: Place::Nowhere,
            thread: None,
            deferred: Vec::new(),
            has_events: false,
            held_output: None,
            step_start: Instant::now(),
            step_end: Instant::now(),
            step_time: Duration::ZERO,
            timer: None,
        }
    }

    pub(super) fn handle_command(&mut self, queued: QueuedCommand) {
        match &mut self.place {
            Place::Actor(engine) => self.serving.apply(engine.as_mut(), queued.command),
            Place::Thread(_) => self.deferred.push(queued),
            // The sender sees a closed reply channel, and reports the worker as unavailable.
            Place::Nowhere => return,
        }
        // The step follows the commands that are already queued, so that they share a batch.
        self.mailbox.wake();
    }

    pub(super) fn handle_engine_event(&mut self) -> Result<(), EngineFailure> {
        self.mailbox.acknowledge_wake();
        self.has_events = true;
        self.advance()
    }

    pub(super) fn handle_timer(&mut self) -> Result<(), EngineFailure> {
        self.timer = None;
        self.advance()
    }

    /// Does what is due, and arranges for the next message.
    pub(super) fn advance(&mut self) -> Result<(), EngineFailure> {
        match std::mem::replace(&mut self.place, Place::Nowhere) {
            Place::Nowhere => self.build(),
            Place::Actor(engine) if self.held_output.is_some() => {
                self.resume(engine);
                Ok(())
            }
            Place::Actor(engine) => self.start_step(engine),
            Place::Thread(mut outcome) => match outcome.try_recv() {
                Ok(outcome) => self.take_back(outcome),
                Err(TryRecvError::Empty) => self.watch_thread(outcome),
                Err(TryRecvError::Closed) => {
                    Err(EngineError::Step("its thread has exited".to_owned()).into())
                }
            },
        }
    }

    fn build(&mut self) -> Result<(), EngineFailure> {
        let (builder, mailbox) = (self.builder.clone(), self.mailbox.clone());
        let build = move || Ok((builder.build(&mailbox), None));
        if !self.worker.model.computes() {
            return self.take_back(build());
        }

        let Some(permit) = self.builder.try_reserve_thread() else {
            self.wake_at(Instant::now() + IDLE_INTERVAL);
            return Ok(());
        };
        let thread = EngineThread::start(self.worker.id.index, self.mailbox.clone(), permit)?;

        self.place = Place::Thread(thread.run(build));
        self.thread = Some(thread);
        Ok(())
    }

    fn start_step(&mut self, mut engine: Box<dyn Engine>) -> Result<(), EngineFailure> {
        let now = Instant::now();
        self.serving
            .advance_migrations(engine.as_mut(), self.step_end);

        let is_paced = !self.step_time.is_zero() && self.step_end < now;
        self.step_start = if is_paced && now < self.step_end + TIMER_LAG {
            self.step_end
        } else {
            now
        };
        self.has_events = false;

        let Some(thread) = &self.thread else {
            // The step comes first, because its events may show that the server works.
            let output = engine.step()?;
            if now >= self.watchdog.next_check() {
                self.watch_server(engine.as_mut(), now)?;
            }
            return self.take_back(Ok((engine, Some(output))));
        };

        self.watchdog.begin_step(thread.heartbeat.count(), now);
        self.watch_thread(thread.run(move || {
            let output = engine.step()?;
            Ok((engine, Some(output)))
        }))
    }

    fn watch_server(&mut self, engine: &mut dyn Engine, now: Instant) -> Result<(), Hang> {
        let progress = engine.take_progress();
        let verdict = self.watchdog.check_server(&progress, now);
        if verdict == Err(Hang::Copy) {
            metrics::counter!(Metric::KvConnectorCopyFailures.name(), "kind" => "stuck")
                .increment(1);
        }

        if let Some(stall) = verdict? {
            engine.handle_stall(stall);
            self.mailbox.wake();
        }
        if progress.is_stalled != self.worker.state().is_stalled {
            self.worker
                .apply(StateEvent::SetStalled(progress.is_stalled));
        }
        // The watchdog counts checks, and a stalled server causes few steps.
        if progress.is_stalled {
            self.wake_at(self.watchdog.next_check());
        }
        Ok(())
    }

    fn watch_thread(&mut self, outcome: oneshot::Receiver<Outcome>) -> Result<(), EngineFailure> {
        if let Some(thread) = self.thread.as_ref().filter(|_| self.is_built) {
            let num_heartbeats = thread.heartbeat.count();
            match self.watchdog.check_step(num_heartbeats, Instant::now()) {
                Ok(silence) => self.serving.report_silence(silence),
                Err(hang) => {
                    self.thread = None;
                    warn_of_abandoned_thread();
                    self.worker.model.recover_from_stall();
                    return Err(hang.into());
                }
            }
            self.wake_at(self.watchdog.next_check());
        }

        self.place = Place::Thread(outcome);
        Ok(())
    }

    fn take_back(&mut self, outcome: Outcome) -> Result<(), EngineFailure> {
        let (mut engine, output) = outcome?;
        match output {
            Some(mut output) => {
                self.serving
                    .publish_step(engine.as_mut(), &mut output, self.step_start);
                self.held_output = Some(output);
            }
            None => {
                self.is_built = true;
                self.serving.introduce(engine.as_mut());
                self.mailbox.wake();
            }
        }

        self.resume(engine);
        Ok(())
    }

    /// Delivers the last step's output once its time has passed, and applies the deferred commands.
    fn resume(&mut self, mut engine: Box<dyn Engine>) {
        let now = Instant::now();
        let end_of = |output: &StepOutput| self.step_start + output.simulated_time;

        match self.held_output.as_ref().map(end_of) {
            Some(end) if now < end => self.wake_at(end),
            _ => self.finish_step(engine.as_mut(), now),
        }

        // Cancellations and releases make room for the other commands.
        self.deferred.sort_by_key(|queued| !queued.is_from_guard());
        for queued in self.deferred.drain(..) {
            self.serving.apply(engine.as_mut(), queued.command);
        }
        self.place = Place::Actor(engine);
    }

    fn finish_step(&mut self, engine: &mut dyn Engine, now: Instant) {
        let Some(output) = self.held_output.take() else {
            return;
        };

        let is_idle = output.idle;
        let elapsed = if output.simulated_time.is_zero() {
            now.saturating_duration_since(self.step_start)
        } else {
            output.simulated_time
        };
        self.step_end = (self.step_start + elapsed).max(now - TIMER_LAG);
        self.step_time = if is_idle { Duration::ZERO } else { elapsed };
        self.serving.deliver_step(engine, output, elapsed);

        if self.has_events || !self.deferred.is_empty() || !is_idle {
            self.mailbox.wake();
        } else {
            let timeout = self.serving.idle_timeout(now).unwrap_or(IDLE_INTERVAL);
            self.wake_at(now + timeout.min(IDLE_INTERVAL));
        }
    }

    /// Has a [`WorkerMsg::Timer`] arrive at `time` or earlier.
    fn wake_at(&mut self, time: Instant) {
        if self.timer.as_ref().is_some_and(|(due, _)| *due <= time) {
            return;
        }

        let mailbox = self.mailbox.clone();
        let sleep = tokio::time::sleep(time.saturating_duration_since(Instant::now()));
        let mut task = JoinSet::new();
        task.spawn(async move {
            sleep.await;
            mailbox.notify(WorkerMsg::Timer);
        });
        self.timer = Some((time, task));
    }
}

impl Drop for EngineDriver {
    /// Flushes the disk tier, and frees the engine before a successor is built.
    fn drop(&mut self) {
        if self.thread.take().is_some_and(|thread| !thread.join()) {
            warn_of_abandoned_thread();
        }

        let engine = match std::mem::replace(&mut self.place, Place::Nowhere) {
            Place::Nowhere => None,
            Place::Actor(engine) => Some(engine),
            Place::Thread(mut outcome) => {
                let outcome = outcome.try_recv().ok().and_then(Result::ok);
                outcome.map(|(engine, _)| engine)
            }
        };
        if let Some(mut engine) = engine
            && let Some(kv) = engine.kv()
        {
            kv.close_tiers(CLOSE_TIMEOUT);
        }
    }
}

fn warn_of_abandoned_thread() {
    tracing::warn!(
        "abandoning an unresponsive engine thread; its memory is released when the thread exits"
    );
}
