//! Decides that an engine hangs, from the progress that it reports. I/O-free.
//!
//! An engine that computes shows progress by the heartbeats of its thread, and a server by its
//! [`Progress`]. A hung thread or copy restarts the worker. A silent server is first only stalled:
//! it keeps its requests and gets a probe, a short test request. If it stays silent it is hung, and
//! out of service until it completes a probe.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_engine::SequenceId;
use starling_engine::interface::stall::{CHECK_INTERVAL, Progress, Stall, StallConfig};
use starling_kv_direct::DirectError;

/// A server hangs after this many stall timeouts. By default that is 300 s, which vLLM and SGLang
/// themselves allow a step.
const STALL_TIMEOUTS_TO_HANG: u32 = 15;

/// Timeouts for a single request on a server that is otherwise making progress, and has no queue.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(300);
const NEXT_TOKEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Allowance for tokens of other prompts that the server may batch with the longest pending prompt,
/// delaying its first token.
const CO_SCHEDULED_TOKENS: u64 = 2_048;

/// Prompts extend the stall timeout only if they are pending within this long after the last
/// progress. Otherwise, new requests to a hung engine would keep postponing detection.
const ALLOWANCE_WINDOW: Duration = Duration::from_secs(1);

/// Maximum extension of the stall timeout for prefill. A stall must be detected before the
/// gateway's default stream idle timeout, so that requests move to another worker instead of timing
/// out.
const MAX_ALLOWANCE: Duration = Duration::from_secs(480);

/// A slice of a copy normally takes about a millisecond.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// A longer gap between two checks is a pause of this process, which is no fault of the engine.
const MAX_CHECK_GAP: Duration = Duration::from_secs(2);

/// A hang that only a restart of the worker ends.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Hang {
    #[error("the engine made no progress within --engine-stall-timeout-secs ({0:?})")]
    Step(Duration),
    #[error("{}", DirectError::Stuck)]
    Copy,
}

/// Watches one engine.
#[derive(Debug)]
pub(super) struct Watchdog {
    config: StallConfig,
    checked_at: Instant,
    timer: StallTimer,
    num_heartbeats: u64,
    /// Extra time added to the stall timeout because a prefill produces no output. It keeps
    /// counting down after a request is canceled, because the server may still be computing that
    /// prompt.
    residual_allowance: Duration,
    /// Doubles with every probe, so that a server which is slow to start can finish one.
    probe_timeout: Duration,
    /// Time since the server stalled.
    stalled_for: Duration,
    requests: BTreeMap<SequenceId, StallTimer>,
    devices: Vec<DeviceCopies>,
}

#[derive(Debug, Clone, Copy, Default)]
struct DeviceCopies {
    /// See [`Progress::copy_turns`].
    num_turns: Option<u64>,
    stalled_for: Duration,
}

impl Watchdog {
    pub(super) fn new(config: StallConfig, now: Instant) -> Self {
        Self {
            config,
            checked_at: now,
            timer: StallTimer::default(),
            num_heartbeats: 0,
            residual_allowance: Duration::ZERO,
            probe_timeout: config.timeout,
            stalled_for: Duration::ZERO,
            requests: BTreeMap::new(),
            devices: Vec::new(),
        }
    }

    pub(super) fn next_check(&self) -> Instant {
        self.checked_at + CHECK_INTERVAL
    }

    /// Starts to watch a step on the engine's thread.
    pub(super) fn begin_step(&mut self, num_heartbeats: u64, now: Instant) {
        self.checked_at = now;
        self.num_heartbeats = num_heartbeats;
        self.timer.reset();
    }

    /// Returns the time since `num_heartbeats` last changed.
    pub(super) fn check_step(
        &mut self,
        num_heartbeats: u64,
        now: Instant,
    ) -> Result<Duration, Hang> {
        if now >= self.next_check() {
            self.checked_at = now;
            if std::mem::replace(&mut self.num_heartbeats, num_heartbeats) == num_heartbeats {
                self.timer.tick(Duration::ZERO);
            } else {
                self.timer.reset();
            }
        }

        if self.timer.exceeds(self.config.timeout) {
            return Err(Hang::Step(self.config.timeout));
        }
        Ok(self.timer.time_since_progress)
    }

    /// Advances the timers of a server by one check. Call no earlier than [`Self::next_check`].
    pub(super) fn check_server(
        &mut self,
        progress: &Progress,
        now: Instant,
    ) -> Result<Option<Stall>, Hang> {
        let gap = now.saturating_duration_since(self.checked_at);
        let elapsed = gap.min(MAX_CHECK_GAP);
        self.checked_at = now;
        self.check_copies(progress, elapsed)?;

        self.record_progress(progress);
        if progress.is_paused {
            return Ok(None);
        }

        if self.has_server_hung(progress, elapsed) {
            return Ok(Some(Stall::Hung(
                self.config.timeout * STALL_TIMEOUTS_TO_HANG,
            )));
        }
        if self.has_server_stalled(progress) {
            return Ok(Some(Stall::Server));
        }
        let expired = self.find_stalled_requests(progress);
        Ok((!expired.is_empty()).then_some(Stall::Requests(expired)))
    }

    fn check_copies(&mut self, progress: &Progress, elapsed: Duration) -> Result<(), Hang> {
        self.devices
            .resize(progress.copy_turns.len(), DeviceCopies::default());

        for (device, &num_turns) in self.devices.iter_mut().zip(&progress.copy_turns) {
            let previous = std::mem::replace(&mut device.num_turns, num_turns);
            if previous.is_some() && previous == num_turns {
                device.stalled_for += elapsed;
            } else {
                device.stalled_for = Duration::ZERO;
            }

            if device.stalled_for >= COPY_TIMEOUT {
                return Err(Hang::Copy);
            }
        }
        Ok(())
    }

    fn record_progress(&mut self, progress: &Progress) {
        if progress.has_output {
            self.residual_allowance = Duration::ZERO;
        }
        // Other clients' activity does not show that a stalled server will answer a probe.
        let is_excused = (progress.has_activity || progress.is_paused) && !progress.is_stalled;
        if progress.has_output || is_excused {
            self.timer.reset();
        }

        let mut previous = std::mem::take(&mut self.requests);
        for request in &progress.requests {
            let timer = previous.remove(&request.id).filter(|_| !request.has_chunk);
            self.requests.insert(request.id, timer.unwrap_or_default());
        }
    }

    /// Returns true once per hang.
    fn has_server_hung(&mut self, progress: &Progress, elapsed: Duration) -> bool {
        if !progress.is_stalled {
            self.stalled_for = Duration::ZERO;
            return false;
        }

        // The first timeout has passed before the stall.
        let limit = self.config.timeout * (STALL_TIMEOUTS_TO_HANG - 1);
        let was_hung = self.stalled_for > limit;
        self.stalled_for += elapsed;
        !was_hung && self.stalled_for > limit
    }

    fn has_server_stalled(&mut self, progress: &Progress) -> bool {
        self.residual_allowance = self.residual_allowance.saturating_sub(CHECK_INTERVAL);
        if progress.requests.is_empty() && !progress.is_stalled {
            // The wait for a request that was answered, such as one whose image cannot be decoded,
            // is explained. The wait of clients that gave up is not, and adds up.
            if progress.has_refused {
                self.timer.reset();
            }
            self.timer.pause();
            return false;
        }

        // Any finished prefill shows that the server is alive, so its timeout allows only for the
        // longest prompt.
        let longest = pending_prompts(progress).max().unwrap_or(0);
        let backlog: u64 = pending_prompts(progress).sum();
        let allowance = self.prefill_allowance(backlog.min(longest + CO_SCHEDULED_TOKENS));
        self.residual_allowance = self.residual_allowance.max(allowance);
        self.timer.tick(self.residual_allowance);

        if !progress.is_stalled {
            self.probe_timeout = self.config.timeout;
        }
        let timeout = self.probe_timeout;
        if !self.timer.exceeds(timeout) {
            return false;
        }

        self.timer.reset();
        self.residual_allowance = Duration::ZERO;
        if progress.is_stalled {
            self.probe_timeout = (2 * timeout).min(FIRST_TOKEN_TIMEOUT).max(timeout);
        }
        true
    }

    fn find_stalled_requests(&mut self, progress: &Progress) -> Vec<SequenceId> {
        // Neither a queue nor the silence of the whole server is the fault of one request.
        let max_silence = self.config.timeout.min(NEXT_TOKEN_TIMEOUT / 2);
        let is_silent = progress.is_stalled || self.timer.time_since_progress > max_silence;
        if progress.may_queue || is_silent {
            return Vec::new();
        }

        // A request may be served after the whole backlog.
        let allowance = self.prefill_allowance(pending_prompts(progress).sum());

        let mut expired = Vec::new();
        for request in &progress.requests {
            let timeout = if request.pending_prompt_tokens.is_some() || request.may_buffer {
                FIRST_TOKEN_TIMEOUT
            } else {
                NEXT_TOKEN_TIMEOUT
            };

            let timer = self.requests.entry(request.id).or_default();
            timer.tick(allowance);
            if timer.exceeds(timeout.max(self.config.timeout)) {
                expired.push(request.id);
            }
        }
        expired
    }

    /// Returns how long a server may take to prefill `tokens`.
    fn prefill_allowance(&self, tokens: u64) -> Duration {
        let millis = tokens.saturating_mul(1_000) / self.config.min_prefill_rate.max(1);
        Duration::from_millis(millis).min(MAX_ALLOWANCE)
    }
}

/// Returns the length of each prompt that has no token yet.
fn pending_prompts(progress: &Progress) -> impl Iterator<Item = u64> {
    let requests = progress.requests.iter();
    requests.filter_map(|request| request.pending_prompt_tokens)
}

/// Measures time without progress. It counts ticks instead of reading a clock, so that suspending
/// this process does not look like a stall.
#[derive(Debug, Default)]
struct StallTimer {
    time_since_progress: Duration,
    /// The part of `time_since_progress` that had passed at the last pause.
    paused_at: Duration,
    allowance: Duration,
}

impl StallTimer {
    fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records that no work is pending. The next prompts extend the timeout again.
    fn pause(&mut self) {
        self.paused_at = self.time_since_progress;
    }

    /// Adds one [`CHECK_INTERVAL`] without progress. `allowance` extends the timeout for pending
    /// prefill.
    fn tick(&mut self, allowance: Duration) {
        if self.time_since_progress < self.paused_at + ALLOWANCE_WINDOW {
            self.allowance = self.allowance.max(allowance);
        }
        self.time_since_progress += CHECK_INTERVAL;
    }

    /// Whether the time without progress exceeds `timeout` plus the allowance.
    fn exceeds(&self, timeout: Duration) -> bool {
        self.time_since_progress > timeout.saturating_add(self.allowance)
    }
}

#[cfg(test)]
mod tests {
    use starling_engine::interface::stall::RequestProgress;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);
    const SERVER: Stall = Stall::Server;
    const CHECKS_PER_SECOND: u32 = 4;

    fn watchdog() -> Watchdog {
        Watchdog::new(StallConfig::default(), Instant::now())
    }

    /// Describes a silent server that has prompts of these lengths.
    fn prefilling(prompts: &[u64]) -> Progress {
        let to_request = |(id, tokens): (u64, &u64)| RequestProgress {
            id: SequenceId(id),
            has_chunk: false,
            pending_prompt_tokens: Some(*tokens),
            may_buffer: false,
        };
        Progress {
            requests: (1..).zip(prompts).map(to_request).collect(),
            ..Progress::default()
        }
    }

    fn check(watchdog: &mut Watchdog, progress: &Progress) -> Option<Stall> {
        let now = watchdog.next_check();
        watchdog.check_server(progress, now).unwrap()
    }

    /// Returns the next stall and the seconds before it. `progress` takes the number of checks so
    /// far.
    fn next_stall(
        watchdog: &mut Watchdog,
        progress: impl Fn(u32) -> Progress,
    ) -> Option<(Stall, u32)> {
        (0..4_000).find_map(|checks| {
            let stall = check(watchdog, &progress(checks))?;
            Some((stall, checks / CHECKS_PER_SECOND))
        })
    }

    #[test]
    fn pending_prefill_extends_the_timeout() {
        for (tokens, seconds) in [(0, 20), (5_000, 120), (20_000, 420), (1_000_000, 500)] {
            let stall = next_stall(&mut watchdog(), |_| prefilling(&[tokens]));
            assert_eq!(stall, Some((SERVER, seconds)));
        }
    }

    #[test]
    fn backlog_of_prompts_does_not_delay_detection() {
        let stall = next_stall(&mut watchdog(), |_| prefilling(&[1_000; 50]));
        assert_eq!(stall, Some((SERVER, 80)));
    }

    #[test]
    fn requests_sent_to_a_hung_server_do_not_delay_detection() {
        let growing = |checks: u32| prefilling(&[u64::from(checks / CHECKS_PER_SECOND) * 5_000]);
        assert_eq!(next_stall(&mut watchdog(), growing), Some((SERVER, 20)));
    }

    #[test]
    fn probe_timeout_backs_off_despite_other_activity() {
        let mut watchdog = watchdog();
        next_stall(&mut watchdog, |_| prefilling(&[1]));

        let probing = Progress {
            is_stalled: true,
            has_activity: true,
            ..Progress::default()
        };
        // The probes go on after the server has been found hung.
        let seconds_to_probe = |()| {
            let checks = (0..4_000).find(|_| check(&mut watchdog, &probing) == Some(SERVER));
            checks.unwrap() / CHECKS_PER_SECOND
        };
        assert_eq!([(); 6].map(seconds_to_probe), [20, 40, 80, 160, 300, 300]);
        assert_eq!(
            next_stall(&mut watchdog, |_| prefilling(&[1])),
            Some((SERVER, 20))
        );
    }

    #[test]
    fn cancelled_prefill_is_not_a_stall() {
        let mut watchdog = watchdog();
        check(&mut watchdog, &prefilling(&[2_000]));
        check(&mut watchdog, &prefilling(&[]));

        // The first check has counted toward the 20 + 40 s.
        let stall = next_stall(&mut watchdog, |_| prefilling(&[1]));
        assert_eq!(stall, Some((SERVER, 59)));
    }

    /// A request waits for five of every ten seconds.
    fn intermittent(checks: u32) -> Progress {
        prefilling(if checks % 40 < 20 { &[1] } else { &[] })
    }

    #[test]
    fn stall_is_detected_although_every_client_gives_up() {
        assert_eq!(
            next_stall(&mut watchdog(), intermittent),
            Some((SERVER, 40))
        );
    }

    #[test]
    fn requests_that_are_refused_slowly_do_not_add_up_to_a_stall() {
        let refusing = |checks: u32| Progress {
            has_refused: checks % 40 == 20,
            ..intermittent(checks)
        };
        assert_eq!(next_stall(&mut watchdog(), refusing), None);
    }

    #[test]
    fn paused_server_does_not_stall() {
        let paused = |_| Progress {
            is_paused: true,
            ..prefilling(&[1])
        };
        assert_eq!(next_stall(&mut watchdog(), paused), None);
    }

    #[test]
    fn time_spent_suspended_is_not_counted() {
        let mut watchdog = watchdog();
        let progress = prefilling(&[1]);

        let checks = (0..1_000).find(|_| {
            let now = watchdog.checked_at + Duration::from_secs(3_600);
            watchdog.check_server(&progress, now) == Ok(Some(SERVER))
        });
        assert_eq!(checks, Some(20 * CHECKS_PER_SECOND));
    }

    #[test]
    fn stuck_request_on_an_active_server_fails_alone() {
        let active = |_| {
            let mut progress = prefilling(&[1, 1]);
            progress.has_activity = true;
            progress.requests[1].has_chunk = true;
            progress
        };
        assert_eq!(
            next_stall(&mut watchdog(), active),
            Some((Stall::Requests(vec![SequenceId(1)]), 300))
        );
    }

    #[test]
    fn queued_or_preempted_request_waits_while_the_server_makes_progress() {
        let queueing = |_| {
            let mut progress = prefilling(&[1, 1]);
            progress.has_output = true;
            progress.may_queue = true;
            progress.requests[1].pending_prompt_tokens = None;
            progress
        };
        assert_eq!(next_stall(&mut watchdog(), queueing), None);
    }

    #[test]
    fn stuck_request_fails_although_the_server_sometimes_has_a_queue() {
        let bursty = |checks: u32| {
            let mut progress = prefilling(&[1]);
            progress.has_output = true;
            progress.may_queue = checks / CHECKS_PER_SECOND % 2 == 1;
            progress.requests[0].pending_prompt_tokens = None;
            progress
        };
        assert_eq!(
            next_stall(&mut watchdog(), bursty),
            Some((Stall::Requests(vec![SequenceId(1)]), 120))
        );
    }

    #[test]
    fn silent_server_fails_no_request_until_it_hangs_after_300_seconds() {
        let mut watchdog = watchdog();
        let mut progress = prefilling(&[0]);
        progress.requests[0].pending_prompt_tokens = None;

        let mut failures = Vec::new();
        for checks in 0..4_000 {
            match check(&mut watchdog, &progress) {
                Some(SERVER) => progress.is_stalled = true,
                Some(stall) => failures.push((stall, checks / CHECKS_PER_SECOND)),
                None => {}
            }
        }
        assert_eq!(failures, [(Stall::Hung(Duration::from_secs(300)), 300)]);
    }

    #[test]
    fn late_checks_do_not_postpone_a_hang_and_a_pause_of_the_node_does_not_cause_one() {
        let progress = Progress {
            is_stalled: true,
            ..Progress::default()
        };
        for (gap_secs, expected_checks) in [(1, 281), (3_600, 141)] {
            let mut watchdog = watchdog();
            let checks = (1..2_000).find(|_| {
                let now = watchdog.checked_at + Duration::from_secs(gap_secs);
                let verdict = watchdog.check_server(&progress, now);
                matches!(verdict, Ok(Some(Stall::Hung(_))))
            });
            assert_eq!(checks, Some(expected_checks));
        }
    }

    #[test]
    fn stuck_device_is_a_hang_but_a_pause_of_the_node_is_not() {
        let mut watchdog = watchdog();
        let start = watchdog.checked_at;
        let mut check_at = |seconds| {
            let progress = Progress {
                copy_turns: vec![None, Some(seconds), Some(7)],
                ..Progress::default()
            };
            watchdog.check_server(&progress, start + Duration::from_secs(seconds))
        };

        assert_eq!([check_at(1), check_at(100)], [Ok(None), Ok(None)]);
        let hang = (101..110).find_map(|seconds| check_at(seconds).err());
        assert_eq!(hang, Some(Hang::Copy));
    }

    #[test]
    fn step_hangs_only_once_its_heartbeats_stop() {
        let mut watchdog = watchdog();
        let mut check_with = |num_heartbeats| {
            let now = watchdog.next_check();
            watchdog.check_step(num_heartbeats, now)
        };

        assert!((1..=1_000).all(|count| check_with(count) == Ok(Duration::ZERO)));
        let checks = (0..1_000).find(|_| check_with(1_000) == Err(Hang::Step(TIMEOUT)));
        assert_eq!(checks, Some(20 * CHECKS_PER_SECOND));
    }
}
