//! Detects a remote server that passes health checks but makes no progress. I/O-free.
//!
//! A stalled server stays out of service until it completes a probe, a short test completion
//! request.

use std::time::{Duration, Instant};

use starling_engine::stall::{CHECK_INTERVAL, StallConfig, StallTimer};
use starling_engine::{SequenceId, UnavailableError};

use crate::protocol::types::{ResponseChunk, StreamEnd};
use crate::sequence::RemoteSequence;

/// The sequence ID reserved for probe requests.
pub(crate) const PROBE_ID: SequenceId = SequenceId(u64::MAX);

/// Timeouts for a single request on a server that is otherwise making progress.
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(300);
const NEXT_TOKEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Allowance for tokens of other prompts that the server may batch with the longest pending prompt,
/// delaying its first token.
const CO_SCHEDULED_TOKENS: u64 = 2_048;

/// What the engine must do after a check.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WatchdogAction {
    /// The server just stalled: fail every request and send the first probe.
    FailAll,
    /// Fail these requests, which timed out individually.
    Fail(Vec<SequenceId>),
    /// The last probe did not complete in time: cancel it and send another.
    Probe,
}

/// Stall state of one server.
#[derive(Debug)]
pub(crate) struct ServerWatchdog {
    config: StallConfig,
    timer: StallTimer,
    last_check: Option<Instant>,
    stalled: bool,
    /// Whether the server has answered a request with an error since the last check.
    has_refused: bool,
    /// Extra time added to the stall timeout because a prefill produces no output. It keeps
    /// counting down after a request is canceled, because the server may still be computing that
    /// prompt.
    residual_allowance: Duration,
    /// Doubles with every probe, so that a server which is slow to start can finish one.
    probe_timeout: Duration,
}

impl ServerWatchdog {
    pub(crate) fn new(config: StallConfig) -> Self {
        Self {
            config,
            timer: StallTimer::default(),
            last_check: None,
            stalled: false,
            has_refused: false,
            residual_allowance: Duration::ZERO,
            probe_timeout: config.timeout,
        }
    }

    /// Returns the reason if the server is stalled.
    pub(crate) fn stall_reason(&self) -> Option<UnavailableError> {
        self.stalled
            .then_some(UnavailableError::Stalled(self.config.timeout))
    }

    /// Records indirect evidence of progress: a KV event or a change in the server's token
    /// counters.
    pub(crate) fn record_activity(&mut self) {
        if !self.stalled {
            self.timer.reset();
        }
    }

    /// Records a response chunk. Returns true if the chunk ends a stall.
    pub(crate) fn record_chunk(&mut self, id: SequenceId, chunk: &ResponseChunk) -> bool {
        // The HTTP frontend of a hung server can still return errors.
        if matches!(chunk.end, Some(StreamEnd::Error(_))) {
            self.has_refused = true;
            return false;
        }
        self.timer.reset();
        self.residual_allowance = Duration::ZERO;
        id == PROBE_ID && chunk.end.is_some() && std::mem::take(&mut self.stalled)
    }

    /// Advances the timers, at most once per [`CHECK_INTERVAL`].
    pub(crate) fn check<'a>(
        &mut self,
        now: Instant,
        sequences: impl Iterator<Item = &'a mut RemoteSequence>,
    ) -> Option<WatchdogAction> {
        if self
            .last_check
            .is_some_and(|last| now < last + CHECK_INTERVAL)
        {
            return None;
        }
        self.last_check = Some(now);
        self.residual_allowance = self.residual_allowance.saturating_sub(CHECK_INTERVAL);

        let sequences: Vec<_> = sequences.collect();
        let has_refused = std::mem::take(&mut self.has_refused);
        if sequences.is_empty() && !self.stalled {
            // The wait for a request that was answered, such as one whose image cannot be decoded,
            // is explained. The wait of clients that gave up is not, and adds up.
            if has_refused {
                self.timer.reset();
            }
            self.timer.pause();
            return None;
        }

        let pending = sequences
            .iter()
            .filter(|sequence| sequence.last_token_at.is_none())
            .map(|sequence| sequence.num_prompt_tokens);
        let backlog = pending.clone().sum::<u64>();
        // Any finished prefill shows that the server is alive, so the server-wide timeout allows
        // only for the longest prompt. The per-request timeouts below allow for the whole backlog,
        // because a request may be served last.
        let tokens_until_progress = backlog.min(pending.max().unwrap_or(0) + CO_SCHEDULED_TOKENS);
        self.residual_allowance = self
            .residual_allowance
            .max(self.config.prefill_allowance(tokens_until_progress));
        self.timer.tick(self.residual_allowance);

        let timeout = if self.stalled {
            self.probe_timeout
        } else {
            self.config.timeout
        };
        if self.timer.exceeds(timeout) {
            self.timer.reset();
            self.residual_allowance = Duration::ZERO;
            if self.stalled {
                self.probe_timeout = (2 * timeout).min(FIRST_TOKEN_TIMEOUT).max(timeout);
                return Some(WatchdogAction::Probe);
            }

            self.stalled = true;
            self.probe_timeout = timeout;
            return Some(WatchdogAction::FailAll);
        }

        let mut expired = Vec::new();
        for sequence in sequences {
            // A server's tool parser may send nothing until a call is complete.
            let may_buffer = sequence.request.pass_through.is_some();
            let timeout = if sequence.last_token_at.is_none() || may_buffer {
                FIRST_TOKEN_TIMEOUT
            } else {
                NEXT_TOKEN_TIMEOUT
            };

            let timer = &mut sequence.stall_timer;
            timer.tick(self.config.prefill_allowance(backlog));
            if timer.exceeds(timeout.max(self.config.timeout)) {
                expired.push(sequence.request.id);
            }
        }

        (!expired.is_empty()).then_some(WatchdogAction::Fail(expired))
    }
}

#[cfg(test)]
mod tests {
    use starling_engine::SequenceError;

    use super::*;
    use crate::tests::request;

    /// Runs the watchdog every `interval` on one request that never gets a token. Returns the first
    /// action and the number of checks before it.
    fn first_action(
        prompt_tokens: usize,
        interval: Duration,
        server_active: bool,
    ) -> Option<(WatchdogAction, u32)> {
        let start = Instant::now();
        let mut sequence = RemoteSequence::new(request(1, &vec![1; prompt_tokens]), 0, start);
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        (0..10_000).find_map(|checks| {
            if server_active {
                watchdog.record_activity();
            }
            Some((
                watchdog.check(start + interval * checks, std::iter::once(&mut sequence))?,
                checks,
            ))
        })
    }

    #[test]
    fn long_prefill_is_not_a_stall() {
        assert_eq!(
            first_action(20_000, CHECK_INTERVAL, false),
            Some((WatchdogAction::FailAll, 420 * 4))
        );
    }

    /// Checks until the next action and returns it with the seconds that passed.
    fn next_action(watchdog: &mut ServerWatchdog, prompts: &[usize]) -> (WatchdogAction, u32) {
        let start = watchdog.last_check.unwrap_or_else(Instant::now);
        let mut sequences: Vec<_> = prompts
            .iter()
            .map(|len| RemoteSequence::new(request(1, &vec![1; *len]), 0, start))
            .collect();
        let check = |checks| {
            Some((
                watchdog.check(start + CHECK_INTERVAL * checks, sequences.iter_mut())?,
                checks / 4,
            ))
        };
        (1..10_000).find_map(check).expect("watchdog should act")
    }

    #[test]
    fn backlog_of_prompts_does_not_delay_detection() {
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        assert_eq!(
            next_action(&mut watchdog, &[1_000; 50]),
            (WatchdogAction::FailAll, 81)
        );
    }

    #[test]
    fn probe_timeout_backs_off() {
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        next_action(&mut watchdog, &[1]);
        assert_eq!(
            [(); 6].map(|()| next_action(&mut watchdog, &[]).1),
            [20, 40, 80, 160, 300, 300]
        );
    }

    #[test]
    fn cancelled_prefill_is_not_a_stall() {
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        let now = Instant::now();
        watchdog.check(
            now,
            std::iter::once(&mut RemoteSequence::new(request(1, &[1; 2_000]), 0, now)),
        );
        watchdog.check(now + CHECK_INTERVAL, std::iter::empty());
        assert_eq!(
            next_action(&mut watchdog, &[1]),
            (WatchdogAction::FailAll, 20 + 40)
        );
    }

    #[test]
    fn stall_is_detected_although_every_client_gives_up() {
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        let start = Instant::now();

        // A request waits for five of every ten seconds.
        let stalled_at = (0..1_000).find(|checks| {
            let mut sequence = RemoteSequence::new(request(1, &[1]), 0, start);
            let waiting = (checks % 40 < 20).then_some(&mut sequence);
            let action = watchdog.check(start + CHECK_INTERVAL * *checks, waiting.into_iter());
            action == Some(WatchdogAction::FailAll)
        });

        assert_eq!(stalled_at, Some(40 * 4));
    }

    #[test]
    fn requests_that_are_refused_slowly_do_not_add_up_to_a_stall() {
        let mut watchdog = ServerWatchdog::new(StallConfig::default());
        let start = Instant::now();
        let error = SequenceError::Rejected("the image cannot be decoded".to_owned());
        let refusal = ResponseChunk {
            end: Some(StreamEnd::Error(error)),
            ..ResponseChunk::default()
        };

        // Every ten seconds, a request is refused after five.
        for checks in 0..1_000 {
            let mut sequence = RemoteSequence::new(request(1, &[1]), 0, start);
            let waiting = (checks % 40 < 20).then_some(&mut sequence);
            if checks % 40 == 20 {
                watchdog.record_chunk(SequenceId(1), &refusal);
            }
            let action = watchdog.check(start + CHECK_INTERVAL * checks, waiting.into_iter());
            assert_eq!(action, None);
        }
    }

    #[test]
    fn time_spent_suspended_is_not_counted() {
        assert_eq!(
            first_action(1, Duration::from_secs(3_600), false),
            Some((WatchdogAction::FailAll, 20 * 4))
        );
    }

    #[test]
    fn stuck_request_on_an_active_server_fails_alone() {
        assert_eq!(
            first_action(1, CHECK_INTERVAL, true),
            Some((WatchdogAction::Fail(vec![SequenceId(1)]), 300 * 4))
        );
    }
}
