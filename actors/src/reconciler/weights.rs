//! Makes the changes for which an engine must be idle: new weights, a trainer's pause, and sleep.

use std::time::Duration;

use starling_cluster::discovery::InstanceKind;
use starling_engine::control::{ControlError, EngineAction};
use starling_metrics::Metric;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::{UpdateStage, WeightUpdate, Weights, WeightsSource, WeightsTag};
use tokio::time::{Instant, sleep, timeout};

use super::device_sharing;
use super::engine::{ControlledEngine, TrainerPause};
use super::plan::{self, LocalEngine, Step};
use super::sleep_plan::SleepStep;
use crate::worker::state::{Hold, ReconcileStatus, StateEvent};

/// How often the loop looks at requests and peers during a change.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Limits the drain before a sleep, so that an endless request cannot keep the devices.
const YIELD_TIMEOUT: Duration = Duration::from_secs(600);

/// Progress towards one stage of one update.
#[derive(Default)]
struct Attempt {
    stage: Option<(u64, UpdateStage)>,
    is_source_checked: bool,
    draining_since: Option<Instant>,
    failure: Option<(Instant, String)>,
}

struct WeightsReconciler<'a> {
    engine: &'a ControlledEngine,
    attempt: Attempt,
    hold: Option<Hold>,
    ticket: Option<u64>,
    /// When the drain before a sleep began.
    yielding_since: Option<Instant>,
    /// Whether this loop, or one before a restart, may have paused the engine.
    may_have_paused: bool,
    /// When an engine that is down was last told to resume.
    resumed_at: Option<Instant>,
}

pub(super) async fn run(engine: &ControlledEngine) {
    let mut desired = engine.store.watch();
    let mut state = engine.workers[0].watch_state();
    let mut reconciler = WeightsReconciler {
        engine,
        attempt: Attempt::default(),
        hold: None,
        ticket: None,
        yielding_since: None,
        may_have_paused: false,
        resumed_at: None,
    };
    let mut has_seen_update = false;

    loop {
        let update = desired
            .borrow_and_update()
            .weights
            .get(&engine.model)
            .cloned();
        // A node that has lost its saved state learns from its peers of the update that it was in.
        if update.is_some() && !has_seen_update {
            has_seen_update = true;
            reconciler.may_have_paused = true;
        }

        if let Err(error) = reconciler.reconcile(update.as_ref()).await {
            reconciler.record_failure(update.as_ref(), &error).await;
        } else if let Some(update) = engine.store.get().weights.get(&engine.model)
            && let Some(concluded) = plan::conclude(update, &engine.list_workers())
        {
            engine.write(concluded).await;
        }

        let is_active = reconciler.attempt.draining_since.is_some()
            || engine.workers[0].shared_devices.is_some()
            || update.as_ref().is_some_and(WeightUpdate::is_running);
        // The senders live in `engine`, so waiting cannot fail.
        tokio::select! {
            biased;
            _ = desired.changed() => {}
            _ = state.changed() => {}
            () = sleep(if is_active { ACTIVE_INTERVAL } else { IDLE_INTERVAL }) => {}
        }
    }
}

/// Fails an update that makes no progress, also while [`run`] waits for the engine.
pub(super) async fn enforce_timeout(engine: &ControlledEngine) {
    let mut furthest = None;
    let mut since = Instant::now();
    loop {
        sleep(IDLE_INTERVAL).await;
        let update = engine.store.get().weights.get(&engine.model).cloned();
        let Some(update) = update.filter(WeightUpdate::is_running) else {
            continue;
        };

        let mut workers = engine.list_workers();
        workers.retain(|worker| worker.tag == Some(update.target.tag));
        let progress = Some((update.id, update.stage, workers.len()));
        if progress > furthest {
            furthest = progress;
            since = Instant::now();
        } else if since.elapsed().as_secs() >= u64::from(update.timeout_secs) {
            let problem = match update.stage {
                UpdateStage::Paused => "the trainer did not commit",
                _ => "a worker did not finish its requests and switch",
            };
            let error = format!("{problem} within the update's timeout");
            engine.write(update.failed(error)).await;
        }
    }
}

impl WeightsReconciler<'_> {
    async fn reconcile(&mut self, update: Option<&WeightUpdate>) -> Result<(), ControlError> {
        let engine = self.engine;
        let stage = update.map(|update| (update.id, update.stage));
        if self.attempt.stage != stage {
            self.attempt = Attempt {
                stage,
                ..Attempt::default()
            };
        }

        let is_down = engine.phase() == WorkerPhase::Down;
        let is_over = |pause: &mut TrainerPause| {
            is_down || update.is_none_or(|update| update.id != pause.update)
        };
        let mut pause = engine.pause.lock().await;
        pause.take_if(is_over);
        self.ticket = pause.map(|pause| pause.ticket);
        drop(pause);

        if is_down {
            self.yielding_since = None;
        } else if self.follow_sleep(update).await {
            return Ok(());
        }

        let is_stale = update.is_some_and(|update| is_down || !update.accepts(engine.tag()));
        let is_backing_off = self
            .attempt
            .failure
            .iter()
            .any(|(at, _)| at.elapsed() < RETRY_DELAY);
        if is_down || is_backing_off {
            self.publish(is_stale.then_some(Hold::Stale));
            if is_down && is_stale {
                self.end_abandoned_pause().await;
            }
            return Ok(());
        }

        let is_asleep = self.ticket.is_none() && engine.phase() == WorkerPhase::Asleep;
        match update {
            _ if is_asleep && self.has_work(update) => Err(ControlError::Rejected(
                "the engine was put to sleep through its own API; wake it".to_owned(),
            )),
            _ if is_asleep => {
                self.publish(is_stale.then_some(Hold::Stale));
                Ok(())
            }
            Some(update) => self.follow_update(update).await,
            None => self.serve().await,
        }
    }

    /// Some servers fail their health check while paused, so one that went down in a pause would
    /// stay down. It gets no requests until its weights have been checked.
    async fn end_abandoned_pause(&mut self) {
        if self.may_have_paused && self.resumed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY) {
            self.resumed_at = Some(Instant::now());
            let resume = self.engine.perform(EngineAction::Resume);
            timeout(IDLE_INTERVAL, resume).await.ok();
        }
    }

    /// Returns whether an engine with shared devices is asleep, or on its way there or back.
    async fn follow_sleep(&mut self, update: Option<&WeightUpdate>) -> bool {
        let engine = self.engine;
        let Some(devices) = &engine.workers[0].shared_devices else {
            return false;
        };
        let Some(lock) = devices.current() else {
            return true;
        };

        let is_updating =
            self.ticket.is_some() || (self.attempt.failure.is_none() && self.has_work(update));
        let step = device_sharing::next_step(engine, &lock, is_updating);
        let yielding_since = self.yielding_since.take().unwrap_or_else(Instant::now);
        if step == SleepStep::StayAwake {
            return false;
        }

        self.publish(Some(Hold::Asleep));
        self.attempt.draining_since = None;
        let result = match step {
            SleepStep::Sleep if engine.is_idle() => device_sharing::sleep(engine, &lock).await,
            SleepStep::Sleep if yielding_since.elapsed() < YIELD_TIMEOUT => {
                self.yielding_since = Some(yielding_since);
                Ok(())
            }
            SleepStep::Sleep => Err(std::io::Error::other("the running requests did not end")),
            SleepStep::Wake => device_sharing::wake(engine, &lock).await,
            SleepStep::StayAwake | SleepStep::StayAsleep => Ok(()),
        };

        if let Err(error) = result {
            tracing::warn!(?step, %error, "the engine failed to take turns on its shared devices");
            metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "engine").increment(1);
            lock.failure.get_or_init(|| error);
            sleep(IDLE_INTERVAL).await;
        }
        true
    }

    fn has_work(&self, update: Option<&WeightUpdate>) -> bool {
        update.is_some_and(|update| !matches!(self.next_step(update), Step::Serve | Step::StayOut))
    }

    fn next_step(&self, update: &WeightUpdate) -> Step {
        let local = LocalEngine {
            node: self.engine.mesh.node(),
            tag: self.engine.tag(),
            ticket: self.ticket,
        };
        local.next_step(update, &self.engine.list_workers())
    }

    async fn follow_update(&mut self, update: &WeightUpdate) -> Result<(), ControlError> {
        let engine = self.engine;
        let step = self.next_step(update);
        if step != Step::Pause && self.ticket.take().is_some() {
            // Waits for a trainer's call, which may have changed the tag or failed.
            let pause = engine.pause.lock().await.take();
            if step != Step::Commit || !pause.is_some_and(|pause| pause.has_calls) {
                self.publish(Some(Hold::Updating));
                return Ok(());
            }
        }

        match step {
            Step::Serve => self.serve().await?,
            Step::Pause => self.pause_for_trainer(update).await?,
            Step::Commit => engine.declare(update.target.tag).await?,
            Step::Load => self.load(update).await?,
            Step::StayOut => self.publish(Some(Hold::Stale)),
        }
        Ok(())
    }

    async fn serve(&mut self) -> Result<(), ControlError> {
        if self.may_have_paused && self.engine.phase() != WorkerPhase::Serving {
            self.engine.perform(EngineAction::Resume).await?;
        }

        self.may_have_paused = false;
        self.attempt.draining_since = None;
        self.attempt.failure = None;
        self.publish(None);
        Ok(())
    }

    async fn pause_for_trainer(&mut self, update: &WeightUpdate) -> Result<(), ControlError> {
        let engine = self.engine;
        let mut pause = engine.pause.lock().await;
        if pause.is_some() || !self.drain(update)? {
            return Ok(());
        }

        self.may_have_paused = true;
        engine.perform(EngineAction::Pause).await?;

        let ticket = rand::random();
        *pause = Some(TrainerPause {
            update: update.id,
            ticket,
            has_calls: false,
        });
        self.ticket = Some(ticket);
        self.publish(Some(Hold::Paused));
        Ok(())
    }

    async fn load(&mut self, update: &WeightUpdate) -> Result<(), ControlError> {
        let engine = self.engine;
        let weights = update.desired();
        if !self.attempt.is_source_checked {
            // An engine whose weights are still good serves meanwhile, and also if the check fails.
            self.publish((!update.accepts(engine.tag())).then_some(Hold::Stale));
            let checked = self.check_source(weights).await;
            if checked.is_err() && update.accepts(engine.tag()) {
                self.serve().await?;
            }
            checked?;
            self.attempt.is_source_checked = true;
        }
        if !self.drain(update)? {
            return Ok(());
        }

        let _guard = engine.pause.lock().await;
        self.may_have_paused = true;
        self.attempt.is_source_checked = false;
        engine.perform(EngineAction::Pause).await?;
        engine.declare(WeightsTag::UNKNOWN).await?;
        engine
            .perform(EngineAction::LoadWeights(weights.source.path()))
            .await?;

        // The files may have changed while the engine read them.
        self.check_source(weights).await?;
        if engine.tag() != WeightsTag::UNKNOWN {
            return Err(ControlError::Unavailable("the engine restarted".to_owned()));
        }
        engine.declare(weights.tag).await
    }

    async fn check_source(&self, weights: &Weights) -> Result<(), ControlError> {
        let found = self
            .engine
            .perform(EngineAction::CheckWeights(weights.source.path()))
            .await?;
        match &weights.source {
            WeightsSource::Checkpoint { path, digest } if *digest != found => {
                Err(ControlError::Rejected(format!(
                    "{} no longer holds version {}; give each checkpoint its own directory",
                    path.display(),
                    weights.tag.version
                )))
            }
            _ => Ok(()),
        }
    }

    /// Admits no new responses. Returns whether the running ones have ended.
    fn drain(&mut self, update: &WeightUpdate) -> Result<bool, ControlError> {
        if self.hold.is_none() {
            self.publish(Some(Hold::Finishing));
        }

        let mut workers = self.engine.workers.iter();
        let may_continue = workers.any(|worker| worker.continuation_window().is_some())
            || (self.hold == Some(Hold::Finishing) && update.is_running() && self.has_decoders());
        if self.engine.is_idle() && !may_continue {
            self.publish(Some(Hold::Updating));
            // A continuation may have been admitted just before that.
            if self.engine.is_idle() {
                self.attempt.draining_since = None;
                return Ok(true);
            }
        }

        let since = *self.attempt.draining_since.get_or_insert_with(Instant::now);
        if since.elapsed().as_secs() >= u64::from(update.timeout_secs) {
            let problem = "the running requests did not end within the update's timeout";
            return Err(ControlError::Unavailable(problem.to_owned()));
        }
        Ok(false)
    }

    /// Returns whether this is a prefill engine on which a decode worker may still depend.
    fn has_decoders(&self) -> bool {
        let snapshot = self.engine.mesh.current_snapshot();
        let mut peers = snapshot.instances(InstanceKind::Worker);
        self.engine.workers[0].state().role == WorkerRole::Prefill
            && peers.any(|(_, peer)| {
                peer.model.as_ref() == Some(&self.engine.model)
                    && WorkerStatus::decode(&peer.status)
                        .is_ok_and(|status| plan::needs_prefill(&status, self.engine.tag()))
            })
    }

    async fn record_failure(&mut self, update: Option<&WeightUpdate>, error: &ControlError) {
        tracing::warn!(%error, "failed to bring the engine to its desired state");
        metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "engine").increment(1);
        self.attempt.draining_since = None;

        if let Some(update) = update.filter(|update| update.is_running()) {
            let node = self.engine.mesh.node();
            let failed = update.failed(format!("{node}: {error}"));
            self.engine.write(failed).await;
        } else {
            self.attempt.failure = Some((Instant::now(), error.to_string()));
            self.publish(self.hold);
        }
    }

    fn publish(&mut self, hold: Option<Hold>) {
        self.hold = hold;
        let error = self
            .attempt
            .failure
            .as_ref()
            .map(|(_, error)| error.clone());
        let status = ReconcileStatus {
            hold,
            ticket: self.ticket,
            error,
        };
        for worker in &self.engine.workers {
            worker.apply(StateEvent::Reconciled(status.clone()));
        }
    }
}
