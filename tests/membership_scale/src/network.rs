//! Network model: packet loss, latency and directional partitions between node groups.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{MS, Micros};

/// Number of node groups, between which traffic can be blocked. Nodes start in group 0.
pub(super) const MAX_GROUPS: usize = 8;

/// One-way latency: a uniform base plus occasional queueing delay.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct LatencyModel {
    /// Minimum base latency.
    pub min: Micros,
    /// Maximum base latency.
    pub max: Micros,
    /// Fraction of packets that incur queueing delay.
    pub queueing_probability: f64,
    /// Maximum queueing delay.
    pub max_queueing_delay: Micros,
}

impl Default for LatencyModel {
    /// Data center latency: 0.2 to 0.8 ms, plus up to 20 ms for 1% of packets.
    fn default() -> Self {
        Self {
            min: 200,
            max: 800,
            queueing_probability: 0.01,
            max_queueing_delay: 20 * MS,
        }
    }
}

impl LatencyModel {
    fn sample(&self, rng: &mut StdRng) -> Micros {
        let base = rng.random_range(self.min..=self.max.max(self.min));
        if self.queueing_probability > 0.0 && rng.random::<f64>() < self.queueing_probability {
            return base + rng.random_range(0..=self.max_queueing_delay);
        }
        base
    }
}

/// The network between all nodes.
#[derive(Debug)]
pub struct Network {
    /// Packet loss rate, 0 to 1.
    pub loss: f64,
    /// Latency of delivered packets.
    pub delay: LatencyModel,
    blocked: [[bool; MAX_GROUPS]; MAX_GROUPS],
}

impl Network {
    pub(super) fn new(loss: f64, delay: LatencyModel) -> Self {
        Self {
            loss,
            delay,
            blocked: [[false; MAX_GROUPS]; MAX_GROUPS],
        }
    }

    /// Drops all traffic from group `from` to group `to`.
    pub fn block(&mut self, from: usize, to: usize) {
        self.blocked[from % MAX_GROUPS][to % MAX_GROUPS] = true;
    }

    /// Blocks traffic between two groups in both directions.
    pub fn partition(&mut self, one: usize, other: usize) {
        self.block(one, other);
        self.block(other, one);
    }

    /// Removes all partitions.
    pub fn heal(&mut self) {
        self.blocked = [[false; MAX_GROUPS]; MAX_GROUPS];
    }

    /// Whether packets from group `from` arrive at group `to` at all.
    pub fn is_reachable(&self, from: usize, to: usize) -> bool {
        !self.blocked[from % MAX_GROUPS][to % MAX_GROUPS]
    }

    /// Whether there are no partitions.
    pub fn is_fully_connected(&self) -> bool {
        self.blocked.iter().flatten().all(|blocked| !blocked)
    }

    /// Samples a datagram's latency, or returns `None` if it is dropped.
    pub(super) fn datagram_latency(
        &self,
        from: usize,
        to: usize,
        rng: &mut StdRng,
    ) -> Option<Micros> {
        // Sample for blocked packets too, so that a partition does not shift the random sequence.
        let lost = self.loss > 0.0 && rng.random::<f64>() < self.loss;
        let latency = self.delay.sample(rng);
        (!lost && self.is_reachable(from, to)).then_some(latency)
    }

    /// Samples a TCP segment's latency, retransmitting with exponential backoff from 200 ms.
    /// Returns `None` on timeout.
    pub(super) fn segment_latency(
        &self,
        from: usize,
        to: usize,
        timeout: Micros,
        rng: &mut StdRng,
    ) -> Option<Micros> {
        let mut waited = 0;
        let mut backoff = 200 * MS;
        loop {
            if let Some(latency) = self.datagram_latency(from, to, rng) {
                return (waited + latency <= timeout).then_some(waited + latency);
            }
            waited += backoff;
            backoff *= 2;
            if waited > timeout {
                return None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn partitions_are_directional_and_heal() {
        let mut network = Network::new(0.0, LatencyModel::default());
        let mut rng = StdRng::seed_from_u64(1);
        network.block(1, 0);
        assert_eq!(network.datagram_latency(1, 0, &mut rng), None);
        assert!(
            network
                .datagram_latency(0, 1, &mut rng)
                .is_some_and(|latency| latency <= 21 * MS)
        );
        assert_eq!(network.segment_latency(1, 0, 10_000 * MS, &mut rng), None);
        network.heal();
        assert!(network.is_fully_connected() && network.datagram_latency(1, 0, &mut rng).is_some());
    }

    #[test]
    fn loss_drops_datagrams_and_delays_tcp() {
        let network = Network::new(0.2, LatencyModel::default());
        let mut rng = StdRng::seed_from_u64(2);
        let arrived = (0..10_000)
            .filter(|_| network.datagram_latency(0, 0, &mut rng).is_some())
            .count();
        assert!((7_800..8_200).contains(&arrived), "{arrived}");
        let trips: Vec<Micros> = (0..1_000)
            .filter_map(|_| network.segment_latency(0, 0, 60_000 * MS, &mut rng))
            .collect();
        assert_eq!(trips.len(), 1_000);
        assert!(trips.iter().filter(|trip| **trip > 200 * MS).count() > 100);
    }
}
