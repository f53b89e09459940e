//! Makes the changes for which an engine must be idle: new weights and sleep.

use std::time::Duration;

use starling_cluster::discovery::InstanceKind;
use starling_engine::interface::control::{ControlError, EngineAction};
use starling_metrics::Metric;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::WorkerStatus;
use starling_protocol::weights::{
    ProbeOutput, UpdateStage, WeightUpdate, Weights, WeightsSource, WeightsTag,
};
use tokio::time::{Instant, sleep, timeout};

use super::engine::ControlledEngine;
use super::plan::{self, Step};
use super::sleep_plan::SleepStep;
use super::{device_sharing, probe};
use crate::worker::state::{Hold, ReconcileStatus, StateEvent};

/// How often the loop looks at requests and peers during a change.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A managed engine stays out after this many failed loads of one version, since each costs a restart.
const MAX_LOADS: u32 = 2;
/// How long a managed engine may still load after its update has ended. It then restarts.
const ABANDON_DELAY: Duration = Duration::from_secs(60);
/// A rollback or catch-up gets at least this long, since the update's timeout may have been too short.
const MIN_RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long preempted requests have to return to an engine that wakes for an update.
const RETURN_WINDOW: Duration = Duration::from_secs(3);
/// Limits the wait before a sleep for the requests that cannot be preempted.
const YIELD_TIMEOUT: Duration = Duration::from_secs(600);

/// Progress towards one stage of one update.
#[derive(Default)]
struct Attempt {
    stage: Option<(u64, UpdateStage)>,
    is_source_checked: bool,
    is_draining: bool,
    num_loads: u32,
    failure: Option<(Instant, String)>,
}

struct WeightsReconciler<'a> {
    engine: &'a ControlledEngine,
    attempt: Attempt,
    hold: Option<Hold>,
    /// The last weights that the engine loaded, and their output for the test prompt.
    probe: Option<(WeightsTag, ProbeOutput)>,
    /// When the drain before a sleep began.
    yielding_since: Option<Instant>,
    /// Whether the engine's last turn ended with running requests.
    has_preempted: bool,
    woken_at: Option<Instant>,
    /// Whether the engine was killed because it did not sleep, and has not served since.
    is_stopped: bool,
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
        probe: None,
        yielding_since: None,
        has_preempted: false,
        woken_at: None,
        is_stopped: false,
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

        // An engine that is down may return from any checkpoint, so the update must hold it out.
        let update = update.filter(|update| {
            let state = engine.workers[0].state();
            engine.phase() == WorkerPhase::Down || update.applies_to(state.startup_weights())
        });
        if let Err(error) = reconciler.reconcile(update.as_ref()).await {
            reconciler.record_failure(&error);
        }

        let is_active = reconciler.attempt.is_draining
            || engine.shared_devices.is_some()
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
        if is_down {
            self.yielding_since = None;
            if self.defer_restart() {
                return Ok(());
            }
        } else if self.follow_sleep(update).await {
            return Ok(());
        }

        let is_stale = update.is_some_and(|update| is_down || self.is_stale(update));
        // The writer must see a failure, so a running update gets no second attempt.
        let is_running = update.is_some_and(WeightUpdate::is_running);
        let mut failures = self.attempt.failure.iter();
        let is_backing_off = failures.any(|(at, _)| is_running || at.elapsed() < RETRY_DELAY);
        if is_down || is_backing_off {
            self.publish(is_stale.then_some(Hold::Stale));
            if is_down && is_stale {
                self.end_abandoned_pause().await;
            }
            return Ok(());
        }

        let is_asleep = engine.phase() == WorkerPhase::Asleep;
        match update {
            _ if is_asleep && self.has_work(update) => Err(ControlError::Rejected(
                "the engine was put to sleep through its own API; wake it".to_owned(),
            )),
            _ if is_asleep => {
                self.publish(is_stale.then_some(Hold::Stale));
                Ok(())
            }
            Some(update) => self.follow_update(update).await,
            None if engine.tag() == WeightsTag::UNKNOWN => {
                self.hold_or_restart();
                Ok(())
            }
            // The engine has the weights of an earlier cluster's update.
            None if engine.store.has_discarded() && engine.tag() != WeightsTag::default() => {
                self.publish(Some(Hold::Stale));
                engine.declare(WeightsTag::UNKNOWN).await
            }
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

    /// Lets an engine that is down start, unless it cannot sleep and no request needs it: each start
    /// takes the devices from the others. Returns whether requests should wait for it.
    fn defer_restart(&mut self) -> bool {
        let engine = self.engine;
        if let Some(devices) = &engine.shared_devices {
            let is_requested = *engine.should_sleep.lock() == Some(false);
            devices.set_stopped(self.is_stopped && !is_requested);
        }
        self.is_stopped
    }

    /// Returns whether an engine with shared devices is asleep, or on its way there or back.
    async fn follow_sleep(&mut self, update: Option<&WeightUpdate>) -> bool {
        let engine = self.engine;
        let Some(devices) = &engine.shared_devices else {
            return false;
        };
        let Some(lock) = devices.current() else {
            return true;
        };

        let is_updating = self.attempt.failure.is_none() && self.has_work(update);
        let step = device_sharing::next_step(engine, &lock, is_updating);
        let yielding_since = self.yielding_since.take().unwrap_or_else(Instant::now);
        if step == SleepStep::StayAwake {
            self.is_stopped = false;
            return false;
        }

        self.publish(Some(Hold::Asleep));
        self.attempt.is_draining = false;
        let result = match step {
            SleepStep::Sleep if engine.is_idle() => device_sharing::sleep(engine, &lock).await,
            SleepStep::Sleep if yielding_since.elapsed() < YIELD_TIMEOUT => {
                self.yielding_since = Some(yielding_since);
                self.has_preempted = true;
                Ok(())
            }
            SleepStep::Sleep => Err(std::io::Error::other("the running requests did not end")),
            SleepStep::Wake => {
                let woken = device_sharing::wake(engine, &lock).await;
                self.woken_at = Some(Instant::now());
                woken
            }
            SleepStep::StayAwake | SleepStep::StayAsleep => Ok(()),
        };

        if let Err(error) = result {
            tracing::warn!(?step, %error, "the engine failed to take turns on its shared devices");
            metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "engine").increment(1);
            self.is_stopped = step == SleepStep::Sleep;
            devices.set_stopped(self.is_stopped);
            lock.failure.get_or_init(|| error);
            sleep(IDLE_INTERVAL).await;
        }
        true
    }

    /// The weights of a failed update serve only until their rollback, and not if that fails too.
    fn is_stale(&self, update: &WeightUpdate) -> bool {
        let tag = self.engine.tag();
        let cannot_roll_back = update.stage == UpdateStage::Failed
            && tag != update.previous.tag
            && self.attempt.failure.is_some();
        cannot_roll_back || !update.accepts(tag)
    }

    fn has_work(&self, update: Option<&WeightUpdate>) -> bool {
        update.is_some_and(|update| self.next_step(update) == Step::Load)
    }

    fn next_step(&self, update: &WeightUpdate) -> Step {
        let workers = self.engine.list_workers(update);
        plan::next_step(self.engine.mesh.node(), self.engine.tag(), update, &workers)
    }

    async fn follow_update(&mut self, update: &WeightUpdate) -> Result<(), ControlError> {
        let engine = self.engine;
        // Otherwise a reset would wait for an engine that waits for its trainer.
        if update.is_running()
            && update.target.source == WeightsSource::Startup
            && engine.tag() == update.target.tag
        {
            for worker in &engine.workers {
                worker.apply(StateEvent::WeightsReset);
            }
        }

        match self.next_step(update) {
            Step::Serve => self.serve().await?,
            Step::Load if engine.tag() == WeightsTag::UNKNOWN && engine.is_managed => {
                self.hold_or_restart();
            }
            Step::Load => self.load(update).await?,
            Step::StayOut => self.hold_or_restart(),
        }
        Ok(())
    }

    async fn serve(&mut self) -> Result<(), ControlError> {
        if self.may_have_paused && self.engine.phase() != WorkerPhase::Serving {
            self.engine.perform(EngineAction::Resume).await?;
        }

        self.may_have_paused = false;
        self.attempt.is_draining = false;
        self.attempt.failure = None;
        self.publish(None);
        Ok(())
    }

    async fn load(&mut self, update: &WeightUpdate) -> Result<(), ControlError> {
        let engine = self.engine;
        let weights = update.desired();
        if !self.attempt.is_source_checked {
            // An engine whose weights are still good serves meanwhile, and also if the check fails.
            self.publish(self.is_stale(update).then_some(Hold::Stale));
            let checked = self.check_source(weights).await;
            if checked.is_err() && update.is_running() && update.accepts(engine.tag()) {
                self.serve().await?;
            }
            checked?;
            self.attempt.is_source_checked = true;
        }
        if !self.drain(update) {
            return Ok(());
        }

        let _guard = engine.change_lock.lock().await;
        self.may_have_paused = true;
        self.attempt.is_source_checked = false;
        self.attempt.num_loads += 1;

        let limit = Duration::from_secs(update.timeout_secs.into());
        let abandoned = async {
            if !update.is_running() {
                sleep(limit.max(MIN_RECOVERY_TIMEOUT)).await;
            } else if (timeout(limit, engine.wait_for_update_end(update.id)).await).is_ok() {
                sleep(ABANDON_DELAY).await;
            }
        };
        tokio::select! {
            biased;
            result = self.replace_weights(update) => result,
            () = abandoned, if engine.is_managed => {
                Err(ControlError::Unavailable("the load outlasted its update, or the update's timeout".to_owned()))
            }
        }
    }

    /// Leaves the tag unknown unless the engine has loaded the desired weights, and passed a test.
    async fn replace_weights(&mut self, update: &WeightUpdate) -> Result<(), ControlError> {
        let engine = self.engine;
        let weights = update.desired();
        engine.perform(EngineAction::Pause).await?;
        engine.declare(WeightsTag::UNKNOWN).await?;
        engine
            .perform(EngineAction::LoadWeights(weights.source.path()))
            .await?;
        // The files may have changed while the engine read them.
        self.check_source(weights).await?;

        engine.perform(EngineAction::Resume).await?;
        let probe = probe::check_weights(&engine.workers[0]).await?;
        engine.perform(EngineAction::Pause).await?;

        // While the update runs, the writer compares the workers.
        let workers = engine.list_workers(update);
        if update.stage == UpdateStage::Complete
            && plan::is_outlier(engine.mesh.node(), weights.tag, &probe, &workers)
        {
            return Err(ControlError::Rejected(
                "the engine gives other output than its peers with these weights; compare their flags and releases".to_owned(),
            ));
        }
        self.probe = Some((weights.tag, probe));

        if engine.tag() != WeightsTag::UNKNOWN {
            return Err(ControlError::Unavailable("the engine restarted".to_owned()));
        }
        engine.declare(weights.tag).await
    }

    /// Keeps requests from an engine with the wrong weights. If they are unknown, a restart ends
    /// whatever has left them so, such as a load that hangs.
    fn hold_or_restart(&mut self) {
        let should_restart = self.engine.tag() == WeightsTag::UNKNOWN
            && self.engine.is_managed
            && self.attempt.num_loads < MAX_LOADS;
        self.publish(Some(if should_restart {
            Hold::Restart
        } else {
            Hold::Stale
        }));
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
    fn drain(&mut self, update: &WeightUpdate) -> bool {
        if self.hold.is_none() {
            self.publish(Some(Hold::Finishing));
        }

        self.has_preempted &= self.woken_at.is_some_and(|at| at.elapsed() < RETURN_WINDOW);
        let mut workers = self.engine.workers.iter();
        let may_continue = self.has_preempted
            || workers.any(|worker| worker.continuation_window().is_some())
            || (self.hold == Some(Hold::Finishing) && update.is_running() && self.has_decoders());
        if self.engine.is_idle() && !may_continue {
            self.publish(Some(Hold::Updating));
            // A continuation may have been admitted just before that.
            if self.engine.is_idle() {
                self.attempt.is_draining = false;
                return true;
            }
        }

        self.attempt.is_draining = true;
        false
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

    fn record_failure(&mut self, error: &ControlError) {
        tracing::warn!(%error, "failed to bring the engine to its desired state");
        metrics::counter!(Metric::ReconcileFailures.name(), "kind" => "engine").increment(1);

        self.attempt.is_draining = false;
        self.attempt.failure = Some((Instant::now(), error.to_string()));
        self.publish(self.hold);
    }

    fn publish(&mut self, hold: Option<Hold>) {
        self.hold = hold;
        let error = self
            .attempt
            .failure
            .as_ref()
            .map(|(_, error)| error.clone());
        // An engine that has restarted has other weights than those that were tested.
        let tested = self
            .probe
            .clone()
            .filter(|(tag, _)| *tag == self.engine.tag());
        let status = ReconcileStatus {
            hold,
            probe: tested.map(|(_, probe)| probe).unwrap_or_default(),
            failed_update: self.attempt.stage.filter(|_| error.is_some()),
            error,
        };
        for worker in &self.engine.workers {
            worker.apply(StateEvent::Reconciled(status.clone()));
        }
    }
}
