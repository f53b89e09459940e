//! Decides when to kill a managed engine, and when restarting it is futile. I/O-free.
//!
//! The workers decide whether a running engine hangs. Only the deadlines for its start and for its
//! recovery are here.
//!
//! Some faults, such as a container that has lost its GPU, outlast any restart of the engine. The
//! node then exits, which escalates the fault to its orchestrator. A crash after serving is never
//! escalated, because a request can cause it.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Consecutive runs that never served before the node gives up.
pub(super) const MAX_FAILED_STARTS: u32 = 5;
/// A restart hangs if it prints nothing for this many times the longest successful start, and for
/// at least the start timeout divided by [`MIN_SILENCE_DIVISOR`].
const SILENCE_FACTOR: u32 = 3;
const MIN_SILENCE_DIVISOR: u32 = 20;
/// For this long after a start, the workers may not have noticed the end of the previous run.
const STALE_STATUS: Duration = Duration::from_secs(10);
/// How long an engine may stay down, whether it is unreachable or its workers have found it hung.
const STALL_TIMEOUTS_TO_KILL: u32 = 3;

/// Measures the time between periodic checks, leaving out pauses of this process.
#[derive(Debug, Default)]
pub(super) struct Stopwatch {
    last: Option<Instant>,
}

impl Stopwatch {
    const MAX_LAP: Duration = Duration::from_secs(1);

    pub(super) fn lap(&mut self, now: Instant) -> Duration {
        let last = self.last.replace(now).unwrap_or(now);
        (now - last).min(Self::MAX_LAP)
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EngineTimeouts {
    pub(super) start: Duration,
    /// How long a running engine, or a member of its group, may be unresponsive.
    pub(super) hang: Duration,
}

impl EngineTimeouts {
    pub(super) fn new(start: Duration, stall: Duration) -> Self {
        let hang = stall * STALL_TIMEOUTS_TO_KILL;
        Self { start, hang }
    }
}

/// What the workers know about their engine, from worst to best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EngineStatus {
    #[default]
    Down,
    /// Answering a worker's own checks, and not yet its clients.
    Preparing,
    Serving,
    /// Paused or drained, and so not expected to serve.
    Exempt,
}

/// How an engine hangs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Hang {
    #[display("the engine was unavailable for {_0:?}")]
    Unavailable(Duration),
    #[display("the engine did not start within {_0:?} (--engine-start-timeout-secs)")]
    StartTimedOut(Duration),
    #[display("the engine printed nothing for {_0:.0?} while it restarted")]
    SilentRestart(Duration),
    #[display(
        "a failed load or another client has left the engine without the weights of `starling weights status`"
    )]
    UnknownWeights,
}

impl Hang {
    /// Whether to escalate at once. Five such starts could take hours.
    pub(super) fn is_in_start(self) -> bool {
        !matches!(self, Self::Unavailable(_) | Self::UnknownWeights)
    }
}

/// What outlives the runs of an engine. Only the current run changes it.
#[derive(Debug)]
pub(super) struct RunHistory {
    pub(super) timeouts: EngineTimeouts,
    /// 0 until a run has served.
    longest_start_ms: AtomicU64,
    failed_starts: AtomicU32,
}

/// The course of one run, owned by the actor that has its process.
#[derive(Debug, Default)]
pub(super) struct Run {
    stopwatch: Stopwatch,
    status: EngineStatus,
    /// Time since the start, unless exempt.
    age: Duration,
    /// Time since the last output.
    silence: Duration,
    /// Time since the last answer. `None` before the first.
    downtime: Option<Duration>,
    /// Whether the workers have seen this run down. Before that, their status may be the previous run's.
    pub(super) has_been_down: bool,
    pub(super) has_served: bool,
}

impl RunHistory {
    pub(super) fn new(timeouts: EngineTimeouts) -> Self {
        Self {
            timeouts,
            longest_start_ms: AtomicU64::new(0),
            failed_starts: AtomicU32::new(0),
        }
    }

    /// Checks the current run. `has_printed` covers the time since the last call.
    pub(super) fn observe(
        &self,
        run: &mut Run,
        status: EngineStatus,
        has_printed: bool,
        now: Instant,
    ) -> Option<Hang> {
        let lap = run.stopwatch.lap(now);
        run.status = status;
        if status == EngineStatus::Exempt {
            run.downtime = run.downtime.and(Some(Duration::ZERO));
            return None;
        }

        run.age += lap;
        run.silence = if has_printed {
            Duration::ZERO
        } else {
            run.silence + lap
        };

        if status == EngineStatus::Down {
            run.has_been_down = true;
            run.downtime = run.downtime.map(|downtime| downtime + lap);
        } else if run.has_been_down || run.age >= STALE_STATUS {
            run.downtime = Some(Duration::ZERO);
            if status == EngineStatus::Serving && !run.has_served {
                run.has_served = true;
                let start_ms = run.age.as_millis() as u64;
                self.longest_start_ms.fetch_max(start_ms, Ordering::Relaxed);
                self.failed_starts.store(0, Ordering::Relaxed);
            }
        }
        self.find_missed_deadline(run)
    }

    /// Records that `run` exited or hung. Returns whether to escalate.
    pub(super) fn record_failure(&self, run: &Run) -> bool {
        if run.has_served || run.status == EngineStatus::Exempt {
            return false;
        }
        self.failed_starts.fetch_add(1, Ordering::Relaxed) + 1 >= MAX_FAILED_STARTS
    }

    fn find_missed_deadline(&self, run: &Run) -> Option<Hang> {
        let EngineTimeouts { start, hang } = self.timeouts;
        if !run.has_served && run.age >= start {
            return Some(Hang::StartTimedOut(start));
        }
        if let Some(downtime) = run.downtime {
            return (downtime >= hang).then_some(Hang::Unavailable(hang));
        }

        // A first start may download its model in silence.
        let longest_start = Duration::from_millis(self.longest_start_ms.load(Ordering::Relaxed));
        let limit = (start / MIN_SILENCE_DIVISOR).max(longest_start * SILENCE_FACTOR);
        (!longest_start.is_zero() && run.silence >= limit).then_some(Hang::SilentRestart(limit))
    }
}

#[cfg(test)]
mod tests {
    use EngineStatus::{Down, Exempt, Preparing, Serving};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    struct Engine {
        history: RunHistory,
        run: Run,
        now: Instant,
        is_printing: bool,
    }

    impl Engine {
        fn new() -> Self {
            Self {
                history: RunHistory::new(EngineTimeouts::new(3_600 * SECOND, 20 * SECOND)),
                run: Run::default(),
                now: Instant::now(),
                is_printing: false,
            }
        }

        fn serving_after(secs: u32) -> Self {
            let mut engine = Self::new();
            assert_eq!(engine.stay(Down, secs), None);
            assert_eq!(engine.stay(Serving, 1), None);
            engine
        }

        fn stay(&mut self, status: EngineStatus, secs: u32) -> Option<Hang> {
            (0..secs).find_map(|_| {
                self.now += SECOND;
                self.history
                    .observe(&mut self.run, status, self.is_printing, self.now)
            })
        }

        /// Restarts, passes through `statuses` and exits. Returns whether that is escalated.
        fn crash_after(&mut self, statuses: &[EngineStatus]) -> bool {
            self.run = Run::default();
            for status in statuses {
                self.stay(*status, 1);
            }
            self.history.record_failure(&self.run)
        }
    }

    #[test]
    fn fifth_start_in_a_row_that_never_served_is_escalated() {
        // A worker that still reports the previous run does not count.
        for statuses in [&[][..], &[Down], &[Down, Preparing], &[Serving, Down]] {
            let mut engine = Engine::serving_after(30);
            let verdicts = [(); 5].map(|()| engine.crash_after(statuses));
            assert_eq!(verdicts, [false, false, false, false, true]);
        }
    }

    #[test]
    fn crashes_after_serving_are_not_escalated_and_reset_the_count() {
        let mut engine = Engine::new();
        for _ in 0..20 {
            assert!(!engine.crash_after(&[Down]));
            assert!(!engine.crash_after(&[Down, Serving, Down]));
        }
    }

    #[test]
    fn first_start_has_the_whole_start_timeout() {
        let mut engine = Engine::new();
        assert_eq!(engine.stay(Down, 3_600), None);
        assert_eq!(
            engine.stay(Down, 1),
            Some(Hang::StartTimedOut(3_600 * SECOND))
        );
    }

    #[test]
    fn slow_restart_hangs_only_once_it_is_silent() {
        for (first_start, limit) in [(10, 180), (200, 600)] {
            let mut engine = Engine::serving_after(first_start);
            engine.run = Run::default();
            engine.is_printing = true;
            assert_eq!(engine.stay(Down, 2_000), None);

            engine.is_printing = false;
            assert_eq!(engine.stay(Down, limit - 1), None);
            assert_eq!(
                engine.stay(Down, 1),
                Some(Hang::SilentRestart(limit * SECOND))
            );
        }
    }

    #[test]
    fn deliberate_phases_are_not_downtime() {
        let mut engine = Engine::new();

        // The pause of the previous run says nothing about an engine that is loading.
        assert_eq!(engine.stay(Exempt, 20), None);
        assert_eq!(engine.stay(Down, 100), None);

        assert_eq!(engine.stay(Serving, 4_000), None);
        assert_eq!(engine.stay(Exempt, 4_000), None);
        assert_eq!(engine.stay(Down, 59), None);
        assert_eq!(engine.stay(Down, 1), Some(Hang::Unavailable(60 * SECOND)));
    }

    #[test]
    fn pause_of_the_node_is_not_downtime() {
        let mut engine = Engine::serving_after(30);
        engine.now += 600 * SECOND;
        assert_eq!(engine.stay(Down, 5), None);
    }
}
