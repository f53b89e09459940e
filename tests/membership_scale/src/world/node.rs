//! A simulated process: its SWIM driver, local clock, socket buffer and traffic counters.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_cluster::membership::{NameConflict, SwimDriver};

use super::{Directory, TcpEvent};
use crate::convergence::SimIncarnation;
use crate::{Micros, SECOND};

/// Packets that the kernel buffers for a frozen process.
pub(crate) const SOCKET_BUFFER: usize = 128;
/// Initial reading of each local clock. Large enough to allow backward jumps.
const EPOCH: Micros = 100_000 * SECOND;

/// A process, running or ended.
pub(crate) struct Node {
    pub(crate) name: usize,
    pub(crate) incarnation: SimIncarnation,
    pub(crate) address: usize,
    /// Group that determines which side of a network partition the process is on.
    pub(crate) group: usize,
    /// `None` once the process has ended.
    pub(crate) driver: Option<SwimDriver>,
    pub(crate) frozen: bool,
    pub(crate) inbox: Vec<(usize, Vec<u8>)>,
    /// TCP messages buffered while the process is frozen.
    pub(crate) tcp_backlog: Vec<TcpEvent>,
    /// Local clock minus virtual time, in microseconds.
    pub(crate) clock_offset: i64,
    /// The process runs only at multiples of this interval; 0 means no delay.
    pub(crate) run_interval: Micros,
    /// Time of the next scheduled tick. Tick events queued for any other time are ignored.
    pub(crate) tick_at: Option<Micros>,
    /// Consecutive ticks after which the driver requested another tick immediately.
    pub(crate) overdue_ticks: u32,
    /// `false` if a scenario deliberately impairs the node. Down reports by or about it then do not
    /// count as false positives.
    pub(crate) healthy: bool,
    pub(crate) name_conflict: Option<NameConflict>,
    /// Latest service discovery record version received by gossip, keyed by node name index.
    pub(crate) record_versions: BTreeMap<usize, u64>,
    pub(crate) directory: Option<Box<Directory>>,
    pub(crate) traffic: TrafficStats,
}

impl Node {
    pub(crate) fn new(name: usize, incarnation: SimIncarnation, address: usize) -> Self {
        Self {
            name,
            incarnation,
            address,
            group: 0,
            driver: None,
            frozen: false,
            inbox: Vec::new(),
            tcp_backlog: Vec::new(),
            clock_offset: 0,
            run_interval: 0,
            tick_at: None,
            overdue_ticks: 0,
            healthy: true,
            name_conflict: None,
            record_versions: BTreeMap::new(),
            directory: None,
            traffic: TrafficStats::default(),
        }
    }

    /// Converts virtual time to local clock time.
    pub(crate) fn local_time(&self, now: Micros) -> Duration {
        Duration::from_micros((EPOCH + now).saturating_add_signed(self.clock_offset))
    }

    /// Converts a local deadline to the virtual time at which the process runs, no earlier than
    /// `now`.
    pub(crate) fn wake_time(&self, time: Duration, now: Micros) -> Micros {
        let local_micros = u64::try_from(time.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX);
        let at = local_micros
            .saturating_add_signed(-self.clock_offset)
            .saturating_sub(EPOCH);
        self.next_run_time(at.max(now))
    }

    /// Earliest time at or after `at` at which the process is scheduled.
    pub(crate) fn next_run_time(&self, at: Micros) -> Micros {
        if self.run_interval == 0 {
            at
        } else {
            at.next_multiple_of(self.run_interval)
        }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.driver.is_some() && !self.frozen && self.name_conflict.is_none()
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TrafficStats {
    /// UDP bytes sent, including encryption overhead.
    pub(crate) udp_bytes: u64,
    /// Bytes sent in TCP exchanges.
    pub(crate) tcp_bytes: u64,
    pub(crate) packets: u64,
    /// The one-second window that the following counters cover.
    second: u64,
    window_packets: u64,
    window_bytes: u64,
    window_received: u64,
    previous_received: u64,
    /// Most bytes sent within one second.
    pub(crate) peak: u64,
}

/// Packets per second that a node may send without receiving any.
const MAX_UNSOLICITED_PACKETS: u64 = 600;
/// Additional packets that a node may send per packet received.
const MAX_AMPLIFICATION: u64 = 6;

impl TrafficStats {
    /// Counts a sent datagram. Returns `false` if the amplification limit is exceeded.
    pub(crate) fn record_send(&mut self, bytes: usize, now: Micros) -> bool {
        self.advance_window(now);
        self.udp_bytes += bytes as u64;
        self.packets += 1;
        self.window_packets += 1;
        self.window_bytes += bytes as u64;
        self.peak = self.peak.max(self.window_bytes);
        self.window_packets
            <= MAX_UNSOLICITED_PACKETS
                + MAX_AMPLIFICATION * (self.window_received + self.previous_received)
    }

    pub(crate) fn record_receive(&mut self, now: Micros) {
        self.advance_window(now);
        self.window_received += 1;
    }

    fn advance_window(&mut self, now: Micros) {
        let second = now / SECOND;
        if second != self.second {
            self.previous_received = if second == self.second + 1 {
                self.window_received
            } else {
                0
            };
            self.second = second;
            self.window_packets = 0;
            self.window_bytes = 0;
            self.window_received = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wake_time_accounts_for_clock_offset() {
        let mut node = Node::new(0, 1, 0);
        for clock_offset in [0, 30 * SECOND as i64, -30 * SECOND as i64] {
            node.clock_offset = clock_offset;
            let local_time = node.local_time(40 * SECOND);
            assert_eq!(
                node.wake_time(local_time + Duration::from_millis(100), 40 * SECOND),
                40 * SECOND + 100_000
            );
            assert_eq!(
                node.wake_time(local_time - Duration::from_millis(100), 40 * SECOND),
                40 * SECOND
            );
        }
        node.run_interval = 300_000;
        assert_eq!(node.next_run_time(1), 300_000);
    }

    #[test]
    fn detects_traffic_amplification() {
        let mut traffic = TrafficStats::default();
        traffic.record_receive(1);
        let allowed = (0..1_000)
            .take_while(|_| traffic.record_send(100, 2))
            .count() as u64;
        assert_eq!(allowed, MAX_UNSOLICITED_PACKETS + MAX_AMPLIFICATION);
        assert!(traffic.record_send(100, SECOND));
        assert_eq!(traffic.peak, (allowed + 1) * 100);
    }
}
