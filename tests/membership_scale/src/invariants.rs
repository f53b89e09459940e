//! Records failure detector false positives and violations of these invariants:
//!
//! 1. A node's member list (its *view*) never contains the node itself.
//! 2. A view never contains an incarnation (process start) that has not happened, or one older than
//!    it contained before.
//! 3. A view becomes correct within [`Invariants::convergence_timeout`] of diverging or of the last
//!    fault or membership change, whichever is later.
//! 4. Datagrams are at most 1,400 bytes, and traffic amplification is bounded.
//! 5. A tick leaves no timer overdue.

use std::collections::BTreeMap;

use super::{Micros, SECOND, seconds};
use crate::convergence::ViewTracker;

const MAX_VIOLATIONS: usize = 20;
const MAX_LOG_ENTRIES: usize = 200;

/// Violations and false positives of one run.
#[derive(Debug)]
pub struct Invariants {
    /// How long a view may stay incorrect in an undisturbed cluster.
    pub convergence_timeout: Micros,
    violations: Vec<String>,
    log: Vec<String>,
    last_disturbance: Micros,
    /// Start time of each ongoing false positive, by node.
    falsely_down: BTreeMap<usize, Micros>,
    false_positives: u64,
    longest_false_positive: Micros,
}

impl Default for Invariants {
    fn default() -> Self {
        let violations = Vec::new();
        let log = Vec::new();
        let falsely_down = BTreeMap::new();
        Self {
            convergence_timeout: 30 * SECOND,
            violations,
            log,
            last_disturbance: 0,
            falsely_down,
            false_positives: 0,
            longest_false_positive: 0,
        }
    }
}

impl Invariants {
    /// Descriptions of the recorded violations.
    pub fn violations(&self) -> &[String] {
        &self.violations
    }

    /// Descriptions of the recorded false positives.
    pub fn log(&self) -> &[String] {
        &self.log
    }

    /// Records a violation unless the list is full.
    pub fn record_violation(&mut self, now: Micros, describe: impl FnOnce() -> String) {
        if self.violations.len() < MAX_VIOLATIONS {
            self.violations
                .push(format!("at {:.3} s: {}", seconds(now), describe()));
        }
    }

    /// Restarts the convergence timeout after a fault or a membership change.
    pub fn record_disturbance(&mut self, now: Micros) {
        self.last_disturbance = now;
    }

    /// Reports views that have not converged in time.
    pub(super) fn check(&mut self, views: &ViewTracker, now: Micros) {
        let Some(before) = now
            .checked_sub(self.convergence_timeout)
            .filter(|before| *before >= self.last_disturbance)
        else {
            return;
        };
        if views.is_converged() {
            return;
        }
        // Report a persistent divergence once per timeout.
        self.last_disturbance = now;
        for slot in views.diverged_since(before).take(3).collect::<Vec<_>>() {
            let mismatch = views.first_mismatch(slot);
            let convergence_timeout = seconds(self.convergence_timeout);
            self.record_violation(now, || match mismatch {
                Some((name, listed, truth)) => format!(
                    "node {slot} diverged for over {convergence_timeout} s: lists n{name} in incarnation {listed}, expected {truth} (0: down)"
                ),
                None => format!("node {slot} diverged for over {convergence_timeout} s"),
            });
        }
    }

    /// Records that the healthy process with index `slot` marked the healthy node with index `name`
    /// down.
    pub(super) fn record_false_positive(&mut self, slot: usize, name: usize, now: Micros) {
        if self.log.len() < MAX_LOG_ENTRIES {
            self.log.push(format!(
                "at {:.3} s: node {slot} falsely marked n{name} down",
                seconds(now)
            ));
        }
        self.falsely_down.entry(name).or_insert_with(|| {
            self.false_positives += 1;
            now
        });
    }

    /// Ends a false positive once all observers list `name` again, or the node has really failed.
    pub(super) fn end_false_positive(&mut self, name: usize, now: Micros) {
        if let Some(since) = self.falsely_down.remove(&name) {
            self.longest_false_positive = self.longest_false_positive.max(now - since);
        }
    }

    /// Number of times that a healthy node was marked down by at least one peer.
    pub fn false_positives(&self) -> u64 {
        self.false_positives
    }

    /// Duration of the longest false positive, including ongoing ones.
    pub fn longest_false_positive(&self, now: Micros) -> Micros {
        self.falsely_down
            .values()
            .map(|since| now - since)
            .fold(self.longest_false_positive, Micros::max)
    }

    /// Number of healthy nodes that some peer currently considers down.
    pub fn falsely_down(&self) -> usize {
        self.falsely_down.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn false_positive_counts_once_across_observers() {
        let mut invariants = Invariants::default();
        for now in [1, 2, 3] {
            invariants.record_false_positive(0, 7, now * SECOND);
        }
        assert_eq!(
            (invariants.false_positives(), invariants.falsely_down()),
            (1, 1)
        );
        assert_eq!(invariants.longest_false_positive(4 * SECOND), 3 * SECOND);
        invariants.end_false_positive(7, 5 * SECOND);
        invariants.record_false_positive(0, 7, 6 * SECOND);
        assert_eq!(invariants.false_positives(), 2);
        assert_eq!(invariants.longest_false_positive(7 * SECOND), 4 * SECOND);
    }

    #[test]
    fn divergence_is_a_violation_only_after_timeout() {
        let mut views = ViewTracker::default();
        views.add_view(0, 0, 0);
        views.add_view(1, 1, 0);
        views.set_truth(0, 1, 0);
        views.set_truth(1, 1, 0);
        let mut invariants = Invariants {
            convergence_timeout: SECOND,
            ..Invariants::default()
        };
        invariants.check(&views, SECOND / 2);
        assert!(invariants.violations().is_empty());
        invariants.record_disturbance(SECOND);
        invariants.check(&views, 3 * SECOND / 2);
        assert!(invariants.violations().is_empty());
        invariants.check(&views, 2 * SECOND);
        assert!(
            invariants.violations()[0].contains("n1 in incarnation 0"),
            "{:?}",
            invariants.violations()
        );
    }
}
