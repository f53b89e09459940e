//! SWIM timing and retransmission parameters by cluster size.

use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Config, PeriodicParams};

use crate::security::{MAX_DATAGRAM_BYTES, SEAL_OVERHEAD};

/// SWIM protocol period. Independent of cluster size because the `foca` SWIM library cannot change
/// it at runtime.
pub(super) const PROBE_PERIOD: Duration = Duration::from_millis(500);
/// Time without an ack before indirect probes are sent.
pub(super) const PROBE_RTT: Duration = Duration::from_millis(150);
/// Datagram size minus the encryption overhead and the tag byte.
pub(super) const MAX_PACKET_BYTES: usize = MAX_DATAGRAM_BYTES - SEAL_OVERHEAD - 1;
/// Bytes of a packet that foca may fill, including service discovery broadcasts. The rest is
/// reserved for the member updates that the SWIM driver appends.
const MAX_FOCA_PACKET_BYTES: usize = MAX_PACKET_BYTES * 2 / 3;
/// How long down members are retained in order to recognize stale updates.
pub(super) const TOMBSTONE_TTL: Duration = Duration::from_secs(24 * 3600);
/// A shrinking cluster switches to a smaller size class only at this fraction of that class's
/// `max_members`, to prevent flapping.
const HYSTERESIS: (usize, usize) = (4, 5);

/// Parameters for one range of cluster sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SizeClass {
    max_members: usize,
    /// Time from the first missed ack until a member is declared down. Shorter pauses are
    /// tolerated.
    pub(super) suspicion_timeout: Duration,
    /// How many times each node gossips a down report, suspicion or refutation: about 4 log10(n),
    /// as in SWIM, plus a margin for loss.
    pub(super) max_transmits: u8,
    /// How many times each node gossips a join. Lower in large clusters, where joins come in bursts
    /// and member list syncs deliver any that are missed.
    pub(super) max_join_transmits: u8,
    /// Interval between gossip rounds while updates are pending. Each update is sent a fixed number
    /// of times, so a shorter interval spreads the same updates over more packets.
    pub(super) gossip_interval: Duration,
    /// Mean interval between member list syncs with a random peer, which repair updates that gossip
    /// missed. Misses are rare: of 10,000 nodes joining within 100 s, three missed one join each.
    pub(super) push_pull_interval: Duration,
    /// Interval between SWIM announcements to a random member. It replies with members that it
    /// knows, which helps diverged member lists converge.
    announce_interval: Duration,
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

const SIZE_CLASSES: [SizeClass; 4] = [
    SizeClass {
        max_members: 50,
        suspicion_timeout: ms(2000),
        max_transmits: 12,
        max_join_transmits: 12,
        gossip_interval: ms(50),
        push_pull_interval: ms(30_000),
        announce_interval: ms(30_000),
    },
    SizeClass {
        max_members: 200,
        suspicion_timeout: ms(2000),
        max_transmits: 16,
        max_join_transmits: 12,
        gossip_interval: ms(100),
        push_pull_interval: ms(30_000),
        announce_interval: ms(30_000),
    },
    SizeClass {
        max_members: 2000,
        suspicion_timeout: ms(4000),
        max_transmits: 20,
        max_join_transmits: 10,
        gossip_interval: ms(200),
        push_pull_interval: ms(45_000),
        announce_interval: ms(60_000),
    },
    SizeClass {
        max_members: usize::MAX,
        suspicion_timeout: ms(6000),
        max_transmits: 24,
        max_join_transmits: 6,
        gossip_interval: ms(200),
        push_pull_interval: ms(45_000),
        announce_interval: ms(120_000),
    },
];

/// Returns the size class for `members` nodes, including this one, with hysteresis relative to
/// `current`.
pub(super) fn size_class(members: usize, current: usize) -> usize {
    let class_for = |members| SIZE_CLASSES.partition_point(|class| class.max_members < members);
    let up = class_for(members);
    let down = class_for(members.saturating_mul(HYSTERESIS.1) / HYSTERESIS.0);
    if up > current { up } else { down.min(current) }
}

pub(super) fn settings(class: usize) -> &'static SizeClass {
    &SIZE_CLASSES[class.min(SIZE_CLASSES.len() - 1)]
}

pub(super) fn foca_config(class: usize) -> Config {
    let settings = settings(class);
    Config {
        probe_period: PROBE_PERIOD,
        probe_rtt: PROBE_RTT,
        num_indirect_probes: at_least_one(3),
        max_transmissions: NonZeroU8::new(settings.max_transmits).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: settings.suspicion_timeout,
        remove_down_after: Some(TOMBSTONE_TTL),
        max_packet_size: at_least_one(MAX_FOCA_PACKET_BYTES),
        notify_down_members: true,
        periodic_announce: Some(PeriodicParams {
            frequency: settings.announce_interval,
            num_members: at_least_one(1),
        }),
        // The driver announces to down members, because foca stops doing so once it has no peers.
        periodic_announce_to_down_members: None,
        // The driver owns the broadcast queue, so it schedules gossip rounds.
        periodic_gossip: None,
    }
}

fn at_least_one(count: usize) -> NonZeroUsize {
    NonZeroUsize::new(count).unwrap_or(NonZeroUsize::MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspicion_timeout_grows_with_size_but_probe_timing_is_fixed() {
        assert_eq!(
            (
                size_class(1, 0),
                size_class(50, 0),
                size_class(51, 0),
                size_class(100_000, 0)
            ),
            (0, 0, 1, 3)
        );
        for class in 0..SIZE_CLASSES.len() - 1 {
            let smaller = foca_config(class);
            let larger = foca_config(class + 1);
            assert!(smaller.suspect_to_down_after <= larger.suspect_to_down_after);
            assert_eq!(
                (smaller.probe_period, smaller.probe_rtt),
                (larger.probe_period, larger.probe_rtt)
            );
            assert!(
                smaller.suspect_to_down_after > 2 * smaller.probe_period,
                "a suspect has time to refute"
            );
        }
    }

    #[test]
    fn size_class_does_not_flap_at_boundary() {
        let mut current = size_class(51, 0);
        for members in [50, 51, 49, 41, 51] {
            current = size_class(members, current);
            assert_eq!(current, 1, "{members}");
        }
        assert_eq!(
            (
                size_class(39, current),
                size_class(3, 3),
                size_class(201, 1),
                size_class(199, 2)
            ),
            (0, 0, 2, 2)
        );
    }
}
