//! Decides when an engine that shares its devices sleeps and wakes.

use std::time::Duration;

use starling_protocol::phase::WorkerPhase;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SleepStep {
    StayAwake,
    StayAsleep,
    /// Preempt the requests, sleep, and release the devices.
    Sleep,
    /// Queue for the devices, and wake.
    Wake,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct DeviceUse {
    pub(super) phase: WorkerPhase,
    /// What remains of the minimum stay. `None` unless the engine holds its devices.
    pub(super) remaining_stay: Option<Duration>,
    pub(super) has_waiters: bool,
    /// What a gateway or the planner has asked for.
    pub(super) should_sleep: Option<bool>,
    /// Whether a weight update waits for this engine.
    pub(super) is_updating: bool,
}

impl DeviceUse {
    pub(super) fn next_step(self) -> SleepStep {
        let is_wanted = self.is_updating || self.should_sleep == Some(false);
        let must_yield = !self.is_updating && (self.has_waiters || self.should_sleep == Some(true));

        match (self.remaining_stay, self.phase) {
            // The engine was woken through its own API.
            (None, WorkerPhase::Serving) => SleepStep::Sleep,
            (None, _) if is_wanted => SleepStep::Wake,
            (None, _) => SleepStep::StayAsleep,
            (Some(stay), _) if stay.is_zero() && must_yield => SleepStep::Sleep,
            (Some(_), WorkerPhase::Asleep) => SleepStep::Wake,
            (Some(_), _) => SleepStep::StayAwake,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AWAKE: DeviceUse = DeviceUse {
        phase: WorkerPhase::Serving,
        remaining_stay: Some(Duration::ZERO),
        has_waiters: false,
        should_sleep: None,
        is_updating: false,
    };

    #[test]
    fn busy_engine_yields_to_a_waiter_only_after_its_stay() {
        let mut engine = AWAKE;
        engine.should_sleep = Some(false);
        assert_eq!(engine.next_step(), SleepStep::StayAwake);

        engine.has_waiters = true;
        assert_eq!(engine.next_step(), SleepStep::Sleep);

        engine.remaining_stay = Some(Duration::from_millis(1));
        assert_eq!(engine.next_step(), SleepStep::StayAwake);
    }

    #[test]
    fn weight_update_keeps_and_gets_the_devices() {
        let mut engine = AWAKE;
        engine.has_waiters = true;
        engine.is_updating = true;
        assert_eq!(engine.next_step(), SleepStep::StayAwake);

        engine.remaining_stay = None;
        engine.phase = WorkerPhase::Asleep;
        assert_eq!(engine.next_step(), SleepStep::Wake);

        engine.is_updating = false;
        assert_eq!(engine.next_step(), SleepStep::StayAsleep);
    }

    #[test]
    fn engine_that_is_awake_without_its_devices_goes_back_to_sleep() {
        let mut engine = AWAKE;
        engine.remaining_stay = None;
        engine.should_sleep = Some(false);
        assert_eq!(engine.next_step(), SleepStep::Sleep);
    }
}
