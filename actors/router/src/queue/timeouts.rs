//! Keeps the queue from starting requests whose clients will leave before they finish.
//!
//! Under overload a FIFO queue starts every request just before its client times out, and no work is
//! useful. A request with a *declared* timeout therefore expires when it can no longer finish in
//! time. Gateways also report at what age a tenant's clients have been leaving unannounced. That may
//! not hold for a given client, so its request is never refused: younger ones overtake it while it
//! would be running at that age, and it regains its place by outliving it.

use std::time::Duration;

use starling_protocol::routing::{ClientTimeouts, TimeoutRange};

use super::{EntryId, FairQueue, QueueAttributes, QueueEntry, effective_priority};
use crate::stats::service_time::ServiceTime;

/// A request should finish this many tenths into its client's timeout.
const USABLE_TENTHS: u32 = 9;
/// Bounds the search for a request whose client is likely to stay.
pub(super) const MAX_SKIPPED: usize = 64;

/// Returns how long a request may wait for a worker, if its client declared a timeout.
pub(crate) fn max_queue_time(timeouts: &ClientTimeouts, service: ServiceTime) -> Option<Duration> {
    let limits = [
        (timeouts.first_token, service.first_token),
        (timeouts.total, service.total),
    ];
    let slack = limits.into_iter().filter_map(|(timeout, service)| {
        Some(usable(timeout?).saturating_sub(timeouts.elapsed + service))
    });
    slack.min()
}

fn usable(timeout: Duration) -> Duration {
    timeout / 10 * USABLE_TENTHS
}

impl<T> FairQueue<T> {
    /// Updates the timeouts that apply to a tenant's queued requests that declare none.
    pub(super) fn update_learned_timeouts(&mut self, attrs: &QueueAttributes) {
        if let Some(usage) = self.tenants.get_mut(&attrs.tenant)
            && attrs.max_queue_time.is_none()
        {
            usage.learned_timeouts = attrs.learned_timeouts;
        }
    }

    /// Returns the first request from `head` on, in its tenant's order, whose client is likely to
    /// stay. If there is none, the last one has the best chance.
    pub(super) fn first_likely_to_finish(&self, head: EntryId, now: Duration) -> EntryId {
        let find = || {
            let attrs = &self.entries.get(&head)?.attrs;
            let class = self.classes.get(&effective_priority(attrs))?;
            let mut in_order = class.entries_of_tenant(&attrs.tenant).take(MAX_SKIPPED);
            let found = in_order.find(|id| !self.is_likely_abandoned(*id, now));
            found.or_else(|| class.last_of_tenant(&attrs.tenant))
        };
        find().unwrap_or(head)
    }

    /// Returns whether the request would still be running when its tenant's clients tend to leave.
    pub(super) fn is_likely_abandoned(&self, entry_id: EntryId, now: Duration) -> bool {
        let Some(QueueEntry {
            attrs, enqueued_at, ..
        }) = self.entries.get(&entry_id)
        else {
            return false;
        };
        let learned = match attrs.max_queue_time {
            Some(_) => attrs.learned_timeouts,
            None => (self.tenants.get(&attrs.tenant)).and_then(|usage| usage.learned_timeouts),
        };
        let Some(TimeoutRange { min, max }) = learned else {
            return false;
        };

        let age = now.saturating_sub(*enqueued_at);
        let is_new = !attrs.is_failover && !attrs.is_preempted;
        is_new && age + attrs.service_time > usable(min) && usable(age) <= max
    }
}
