//! Local health awareness, as in Lifeguard: failed probes and late timers lengthen this node's
//! suspicion timeout.

use std::collections::VecDeque;
use std::time::Duration;

/// A node without an ack for this long (four probe periods) considers itself disconnected.
pub(super) const CONNECTIVITY_TIMEOUT: Duration = Duration::from_secs(2);
/// Window in which multiple detected failures trigger extra probes of random members.
const FAILURE_WINDOW: Duration = Duration::from_secs(3);
/// Cap on the health penalty. At the cap, timeouts are doubled.
const MAX_PENALTY: u32 = 4;

/// The last two distinct peers seen, as `(name hash, time)`. Two suffice to find the latest peer
/// other than a given one.
#[derive(Debug, Default)]
struct RecentPeers([Option<(u64, Duration)>; 2]);

impl RecentPeers {
    fn record(&mut self, key: u64, now: Duration) {
        if self.0[0].is_some_and(|(last, _)| last != key) {
            self.0[1] = self.0[0];
        }
        self.0[0] = Some((key, now));
    }

    fn latest_excluding(&self, key: u64) -> Option<Duration> {
        self.0
            .iter()
            .flatten()
            .find(|(last, _)| *last != key)
            .map(|(_, at)| *at)
    }
}

/// Evidence of this node's own connectivity and responsiveness.
#[derive(Debug, Default)]
pub(super) struct LocalHealth {
    acks: RecentPeers,
    packets: RecentPeers,
    consecutive_failed_probes: u32,
    stalls: u32,
    recent_failures: VecDeque<Duration>,
}

impl LocalHealth {
    /// Records an ack, which proves connectivity in both directions.
    pub(super) fn record_ack(&mut self, key: u64, now: Duration) {
        self.acks.record(key, now);
    }

    /// Records a packet, which proves inbound connectivity only.
    pub(super) fn record_packet(&mut self, key: u64, now: Duration) {
        self.packets.record(key, now);
    }

    pub(super) fn probe_succeeded(&mut self) {
        self.consecutive_failed_probes = 0;
        self.stalls = self.stalls.saturating_sub(1);
    }

    pub(super) fn probe_failed(&mut self) {
        self.consecutive_failed_probes = self.consecutive_failed_probes.saturating_add(1);
    }

    pub(super) fn record_stall(&mut self) {
        self.stalls = (self.stalls + 1).min(MAX_PENALTY);
    }

    pub(super) fn record_member_down(&mut self, now: Duration) {
        self.recent_failures.push_back(now);
        self.recent_failures
            .retain(|at| now.saturating_sub(*at) <= FAILURE_WINDOW);
    }

    /// Number of members that this node declared down within [`FAILURE_WINDOW`].
    pub(super) fn recent_failures(&self, now: Duration) -> usize {
        self.recent_failures
            .iter()
            .filter(|at| now.saturating_sub(**at) <= FAILURE_WINDOW)
            .count()
    }

    pub(super) fn is_connected(&self, now: Duration) -> bool {
        self.acks.0[0].is_some_and(|(_, at)| now.saturating_sub(at) <= CONNECTIVITY_TIMEOUT)
    }

    /// Time of the last ack from a member other than `key`.
    pub(super) fn last_ack_excluding(&self, key: u64) -> Option<Duration> {
        self.acks.latest_excluding(key)
    }

    /// Time of the last packet from a member other than `key`.
    pub(super) fn last_packet_excluding(&self, key: u64) -> Option<Duration> {
        self.packets.latest_excluding(key)
    }

    /// Multiplies `timeout` by 1 to 2, depending on this node's stalls and consecutive failed
    /// probes. The first failed probe does not count, since its target is the likelier cause.
    pub(super) fn scale_timeout(&self, timeout: Duration) -> Duration {
        let penalty =
            (self.consecutive_failed_probes.saturating_sub(1) + self.stalls).min(MAX_PENALTY);
        timeout + timeout * penalty / MAX_PENALTY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn timeout_scales_with_local_health() {
        let mut health = LocalHealth::default();
        health.probe_failed();
        assert_eq!(health.scale_timeout(SECOND), SECOND);
        (0..9).for_each(|_| health.probe_failed());
        assert_eq!(health.scale_timeout(SECOND), 2 * SECOND);
        health.probe_succeeded();
        health.record_stall();
        assert_eq!(health.scale_timeout(SECOND), SECOND * 5 / 4);
    }

    #[test]
    fn last_ack_excludes_the_suspect() {
        let mut health = LocalHealth::default();
        health.record_ack(1, SECOND);
        assert_eq!(
            (health.last_ack_excluding(1), health.last_ack_excluding(2)),
            (None, Some(SECOND))
        );
        health.record_ack(2, 2 * SECOND);
        health.record_ack(2, 3 * SECOND);
        assert_eq!(
            (health.last_ack_excluding(1), health.last_ack_excluding(2)),
            (Some(3 * SECOND), Some(SECOND))
        );
    }
}
