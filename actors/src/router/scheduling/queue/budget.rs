//! The wait budget: how long a request may wait for a worker, and when starting it is a waste.
//!
//! Under overload a FIFO queue starts every request just before its client leaves, and no work is
//! useful. But output lengths and undeclared timeouts are guesses. So a guess only lets younger
//! requests overtake, and a request expires only when not even its first token could be in time.

use std::ops::Range;
use std::time::Duration;

use starling_protocol::routing::ClientTimeouts;

use super::rejection::ShedReason;
use crate::router::scheduling::mechanisms::Mechanism;
use crate::router::stats::service_time::ServiceTime;

/// A request should finish this many tenths into its client's timeout.
const USABLE_TENTHS: u32 = 9;

/// The limits on one request's wait, on the router's clock.
#[derive(Debug, Clone)]
pub(crate) struct WaitBudget {
    pub(crate) deadline: Duration,
    /// The end of the configured budget.
    spent_at: Duration,
    /// The last start that lets the first token meet the declared timeout.
    pub(crate) last_useful_start: Option<Duration>,
    /// The last start that lets a typical output of the tenant meet the declared timeout.
    last_safe_start: Option<Duration>,
    /// The starts that leave the request running when the tenant's clients tend to disconnect.
    abandoned_starts: Range<Duration>,
    /// When the gateway gives up on a request without output.
    idle_at: Option<Duration>,
}

impl WaitBudget {
    /// `prefill` is the least that the request takes from its dispatch, and `service` what most such
    /// requests stay below.
    pub(crate) fn new(
        max_wait: Duration,
        deadline: Duration,
        timeouts: &ClientTimeouts,
        prefill: Duration,
        service: ServiceTime,
        now: Duration,
    ) -> Self {
        let at_age = |age: Duration| now.saturating_add(age.saturating_sub(timeouts.elapsed));
        let usable = |timeout: Duration| timeout / 10 * USABLE_TENTHS;
        let declared = [
            (timeouts.first_token, service.first_token),
            (timeouts.total, service.total),
        ];
        let declared = (declared.into_iter())
            .filter_map(|(timeout, service)| Some((usable(timeout?), service)));

        let useful = (declared.clone()).map(|(timeout, _)| timeout.saturating_sub(prefill));
        // A timeout that a typical output could never meet means that this output is not typical.
        let safe = declared.filter_map(|(timeout, service)| timeout.checked_sub(service));
        let abandoned_starts = timeouts.learned.map(|range| {
            let margin = range.max - usable(range.max);
            at_age(usable(range.min).saturating_sub(service.total))
                ..at_age(range.max.saturating_add(margin))
        });

        Self {
            deadline,
            spent_at: at_age(max_wait),
            last_useful_start: useful.min().map(at_age),
            last_safe_start: safe.min().map(at_age),
            abandoned_starts: abandoned_starts.unwrap_or_default(),
            idle_at: timeouts.idle.map(at_age),
        }
    }

    /// Returns when the request must leave the queue, and why.
    pub(crate) fn expiry(&self) -> (Duration, ShedReason) {
        match self.last_useful_start {
            Some(at) if at < self.deadline.min(self.spent_at) => (at, ShedReason::ClientTimeout),
            _ if self.spent_at < self.deadline => (self.spent_at, ShedReason::Timeout),
            _ => (self.deadline, ShedReason::Deadline),
        }
    }

    /// Returns the end of a voluntary wait that begins `now`. Half of the budget is left for the rest.
    pub(crate) fn hold_limit(&self, now: Duration) -> Duration {
        let limits = self.last_safe_start.into_iter().chain(self.idle_at);
        let limit = limits.fold(self.expiry().0, Duration::min);
        now + limit.saturating_sub(now) / 2
    }

    /// Returns the mechanisms that expect the client to leave if the request starts `now`.
    pub(crate) fn objections(&self, now: Duration) -> impl Iterator<Item = Mechanism> + use<> {
        let is_late = self.last_safe_start.is_some_and(|at| at < now);
        let is_abandoned = self.abandoned_starts.contains(&now);
        let declared = is_late.then_some(Mechanism::EarlyRejection);
        let learned = is_abandoned.then_some(Mechanism::LearnedTimeouts);
        declared.into_iter().chain(learned)
    }
}
