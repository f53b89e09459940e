//! Verifies a peer's report that a member is down by pinging that member.
//!
//! The reporter may have been partitioned or overloaded. A report is therefore forwarded
//! immediately but applied only after a timeout. Meanwhile, this node piggybacks the report on
//! pings to the member. A live member refutes the report by rejoining. Graceful leaves, and reports
//! about a member that this node also finds unresponsive, apply immediately.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Member;

use crate::membership::Identity;

/// Reports beyond this limit indicate a mass failure and are applied without confirmation.
const MAX_PENDING_REPORTS: usize = 64;
/// Larger clusters skip confirmation, because too many nodes would ping the member at once.
pub(super) const MAX_CONFIRM_CLUSTER_SIZE: usize = 200;
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(400);
const PING_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug)]
struct DownReport {
    down: Member<Identity>,
    deadline: Duration,
    next_ping: Duration,
}

/// Unconfirmed down reports, keyed by node name hash.
#[derive(Debug, Default)]
pub(super) struct PendingDownReports(BTreeMap<u64, DownReport>);

impl PendingDownReports {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.0.contains_key(&key)
    }

    /// Starts confirming a down report. Returns `false` at capacity.
    pub(super) fn try_insert(&mut self, down: &Member<Identity>, now: Duration) -> bool {
        if self.0.len() >= MAX_PENDING_REPORTS {
            return false;
        }
        let report = DownReport {
            down: down.clone(),
            deadline: now + CONFIRM_TIMEOUT,
            next_ping: now,
        };
        self.0.insert(down.id().key(), report);
        true
    }

    /// Removes and returns the reports that were not refuted in time.
    pub(super) fn take_confirmed(&mut self, now: Duration) -> Vec<Member<Identity>> {
        let expired = self.0.values().filter(|report| report.deadline <= now);
        let confirmed = expired.map(|report| report.down.clone()).collect();
        self.0.retain(|_, report| report.deadline > now);
        confirmed
    }

    /// Returns the members to ping now and schedules their next ping.
    pub(super) fn poll_pings(&mut self, now: Duration) -> Vec<Member<Identity>> {
        let due = self.0.values_mut().filter(|report| report.next_ping <= now);
        due.map(|report| {
            report.next_ping = now + PING_INTERVAL;
            report.down.clone()
        })
        .collect()
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.0
            .values()
            .map(|report| report.next_ping.min(report.deadline))
            .min()
    }

    /// Drops a report after a packet from the member or a newer update about it.
    pub(super) fn remove(&mut self, key: u64) {
        self.0.remove(&key);
    }

    /// Extends the deadlines after a local stall, since acks may be waiting in the socket buffer.
    pub(super) fn postpone(&mut self, delay: Duration) {
        self.0
            .values_mut()
            .for_each(|report| report.deadline += delay);
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
