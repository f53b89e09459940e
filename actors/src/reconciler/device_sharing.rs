//! Has an engine take turns on its [shared devices](crate::worker::shared_devices).

use std::io;

use starling_engine::interface::control::EngineAction;
use starling_metrics::Metric;
use starling_protocol::phase::WorkerPhase;
use tokio::time::Instant;

use super::engine::ControlledEngine;
use super::sleep_plan::{DeviceUse, SleepStep};
use crate::worker::shared_devices::DeviceLock;

pub(super) fn next_step(engine: &ControlledEngine, lock: &DeviceLock, updating: bool) -> SleepStep {
    let phase = engine.phase();
    let awake_since = lock.awake_since();
    // After a restart, the workers may still show the sleep of the previous run.
    if awake_since.is_none() && phase == WorkerPhase::Asleep {
        return SleepStep::StayAsleep;
    }

    // The requests that wait for an update get a whole stay after it.
    let awake_since = awake_since
        .filter(|_| !updating)
        .unwrap_or_else(Instant::now);
    lock.set_awake_since(awake_since);
    let stay = awake_since.elapsed();

    let mut should_sleep = engine.should_sleep.lock();
    let usage = DeviceUse {
        phase,
        remaining_stay: lock.is_held().then(|| lock.min_stay.saturating_sub(stay)),
        has_waiters: !lock.list_tickets().is_ok_and(|all| all.is_empty()),
        should_sleep: *should_sleep,
        is_updating: updating,
    };
    let step = usage.next_step();
    should_sleep.take_if(|should_sleep| !*should_sleep && step == SleepStep::StayAwake);
    step
}

pub(super) async fn sleep(engine: &ControlledEngine, lock: &DeviceLock) -> io::Result<()> {
    // A failed update can leave a pause, which waking need not end.
    if lock.is_held() && engine.phase() == WorkerPhase::Paused {
        perform(engine, EngineAction::Resume).await?;
    }
    perform(engine, EngineAction::Sleep).await?;
    lock.release()
}

pub(super) async fn wake(engine: &ControlledEngine, lock: &DeviceLock) -> io::Result<()> {
    if lock.is_held() || lock.try_acquire()? {
        let started_at = Instant::now();
        perform(engine, EngineAction::Wake).await?;
        metrics::histogram!(Metric::EngineWakeSeconds.name()).record(started_at.elapsed());
        lock.set_awake_since(Instant::now());
    }
    Ok(())
}

async fn perform(engine: &ControlledEngine, action: EngineAction) -> io::Result<String> {
    let _guard = engine.change_lock.lock().await;
    engine.perform(action).await.map_err(io::Error::other)
}
