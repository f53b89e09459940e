//! Detects an external server that passes health checks but makes no progress. I/O-free.
//!
//! A stalled server stays out of service until a probe request completes.

use std::time::{Duration, Instant};

use super::{
    dialect::{Chunk, End},
    flight::Flight,
};
use crate::{
    contract::SequenceId,
    stall::{CHECK_INTERVAL, StallConfig, StallTimer},
};

/// The sequence ID reserved for probe requests.
pub(super) const PROBE_ID: SequenceId = SequenceId(u64::MAX);

/// Timeouts for a single request on a server that is otherwise making progress.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(300);
const NEXT_TOKEN_TIMEOUT: Duration = Duration::from_secs(60);

/// What the engine must do after a check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum WatchdogAction {
    /// The server just stalled: fail every request and send the first probe.
    FailAll,
    /// Fail these requests, which timed out individually.
    Fail(Vec<SequenceId>),
    /// Replace the previous probe request.
    Probe,
}

/// Stall state of one server.
#[derive(Debug)]
pub(super) struct ServerWatchdog {
    config: StallConfig,
    timer: StallTimer,
    last_check: Option<Instant>,
    stalled: bool,
}

impl ServerWatchdog {
    pub(super) fn new(config: StallConfig) -> Self {
        Self { config, timer: StallTimer::default(), last_check: None, stalled: false }
    }

    /// Returns the reason if the server is stalled.
    pub(super) fn stall_reason(&self) -> Option<String> {
        let timeout = self.config.timeout;
        self.stalled.then(|| format!("the server made no progress within --engine-stall-timeout ({timeout:?})"))
    }

    /// Records indirect evidence of progress: a KV event or a change in the server's token counters.
    pub(super) fn record_activity(&mut self) {
        if !self.stalled {
            self.timer.reset();
        }
    }

    /// Records a response chunk. Returns true if the chunk ends a stall.
    pub(super) fn record_chunk(&mut self, id: SequenceId, chunk: &Chunk) -> bool {
        // The HTTP frontend of a hung server can still return errors.
        if matches!(chunk.end, Some(End::Fault(_))) {
            return false;
        }
        self.timer.reset();
        id == PROBE_ID && chunk.end.is_some() && std::mem::take(&mut self.stalled)
    }

    /// Advances the timers, at most once per [`CHECK_INTERVAL`].
    pub(super) fn check<'a>(
        &mut self,
        now: Instant,
        flights: impl Iterator<Item = &'a mut Flight>,
    ) -> Option<WatchdogAction> {
        if self.last_check.is_some_and(|last| now < last + CHECK_INTERVAL) {
            return None;
        }
        self.last_check = Some(now);
        let flights: Vec<_> = flights.collect();
        if flights.is_empty() && !self.stalled {
            self.timer.reset();
            return None;
        }
        let prefilling = flights.iter().filter(|flight| flight.last.is_none());
        let allowance =
            self.config.prefill_allowance(prefilling.map(|flight| flight.request.prompt.len() as u64).sum());
        self.timer.tick(allowance);
        if self.timer.exceeds(self.config.timeout) {
            self.timer.reset();
            let was_stalled = std::mem::replace(&mut self.stalled, true);
            return Some(if was_stalled { WatchdogAction::Probe } else { WatchdogAction::FailAll });
        }
        let mut expired = Vec::new();
        for flight in flights {
            let timeout = if flight.last.is_none() { FIRST_TOKEN_TIMEOUT } else { NEXT_TOKEN_TIMEOUT };
            flight.stall_timer.tick(allowance);
            if flight.stall_timer.exceeds(timeout.max(self.config.timeout)) {
                expired.push(flight.request.id);
            }
        }
        (!expired.is_empty()).then_some(WatchdogAction::Fail(expired))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sidecar::tests::request;

    /// Checks one silent request every `interval`; returns the first action and the number of checks before it.
    fn first_action(prompt_tokens: usize, interval: Duration, server_active: bool) -> Option<(WatchdogAction, u32)> {
        let start = Instant::now();
        let mut flight = Flight::new(request(1, &vec![1; prompt_tokens]), 0, start);
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        (0..10_000).find_map(|checks| {
            if server_active {
                watchdog.record_activity();
            }
            Some((watchdog.check(start + interval * checks, std::iter::once(&mut flight))?, checks))
        })
    }

    #[test]
    fn long_prefill_is_not_a_stall() {
        assert_eq!(first_action(20_000, CHECK_INTERVAL, false), Some((WatchdogAction::FailAll, 420 * 4)));
    }

    #[test]
    fn time_spent_suspended_is_not_counted() {
        assert_eq!(first_action(1, Duration::from_secs(3_600), false), Some((WatchdogAction::FailAll, 20 * 4)));
    }

    #[test]
    fn stuck_request_on_an_active_server_fails_alone() {
        assert_eq!(first_action(1, CHECK_INTERVAL, true), Some((WatchdogAction::Fail(vec![SequenceId(1)]), 300 * 4)));
    }
}
