//! Decides when a quiet link is pinged, and when its peer counts as unresponsive. I/O-free.

use std::time::Instant;

use super::timeouts::LinkTimeouts;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeepaliveAction {
    Wait,
    Ping,
    TimeOut,
}

#[derive(Debug, Default)]
pub(super) struct Keepalive {
    /// When the oldest unanswered ping was sent.
    unanswered_since: Option<Instant>,
}

impl Keepalive {
    /// Call once per ping interval. `received_at` is when the peer last sent any data.
    pub(super) fn check(
        &mut self,
        timeouts: &LinkTimeouts,
        received_at: Instant,
        now: Instant,
    ) -> KeepaliveAction {
        // A prompt answer can be a whole interval old by the next check.
        self.unanswered_since.take_if(|since| received_at >= *since);
        if now < received_at + timeouts.ping_interval {
            return KeepaliveAction::Wait;
        }

        // The link was already quiet for one interval before the first ping.
        let since = *self.unanswered_since.get_or_insert(now);
        if now + timeouts.ping_interval >= since + timeouts.keepalive_timeout {
            KeepaliveAction::TimeOut
        } else {
            KeepaliveAction::Ping
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn peer_that_only_answers_pings_stays_connected() {
        let timeouts = LinkTimeouts::default();
        let mut keepalive = Keepalive::default();
        let mut received_at = Instant::now();

        for _ in 0..20 {
            let now = received_at + timeouts.ping_interval;
            let action = keepalive.check(&timeouts, received_at, now);
            assert_eq!(action, KeepaliveAction::Ping);
            received_at = now + Duration::from_micros(100);
        }
    }
}
