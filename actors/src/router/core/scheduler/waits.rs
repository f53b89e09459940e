//! Attributes a request's queue time to the reasons for it.

use std::time::Duration;

use crate::router::workers::saturation_thresholds::QueueReason;

#[derive(Debug, Default)]
pub(super) struct Waits {
    /// The total of each reason, in the order of their first occurrence.
    pub(super) totals: Vec<(QueueReason, Duration)>,
    /// The current reason, and since when it applies.
    current: Option<(QueueReason, Duration)>,
}

impl Waits {
    pub(super) fn current(&self) -> Option<QueueReason> {
        self.current.map(|(reason, _)| reason)
    }

    pub(super) fn begin(&mut self, reason: QueueReason, now: Duration) {
        self.end(now);
        self.current = Some((reason, now));
    }

    pub(super) fn end(&mut self, now: Duration) {
        let Some((reason, since)) = self.current.take().filter(|(_, since)| *since < now) else {
            return;
        };
        match self.totals.iter_mut().find(|(other, _)| *other == reason) {
            Some((_, total)) => *total += now - since,
            None => self.totals.push((reason, now - since)),
        }
    }

    pub(super) fn total_of(&self, reason: QueueReason) -> Duration {
        let found = self.totals.iter().find(|(other, _)| *other == reason);
        found.map_or(Duration::ZERO, |(_, total)| *total)
    }
}
