//! Node lifecycle, fault injection and traffic measurement for scenarios.
//!
//! A `slot` is the index of a simulated process, and a `name` is the index of a node name.

use rand::RngExt;
use starling_cluster::membership::{Identity, NameConflict, SwimDriver};
use starling_ids::{Incarnation, NodeId};

use super::node::Node;
use super::{World, address};
use crate::convergence::SimIncarnation;
use crate::{Micros, SECOND};

const NUM_SEEDS: usize = 3;

impl World {
    /// Starts `nodes` nodes evenly over `time`. The first three are the seeds.
    pub fn start_all(&mut self, nodes: usize, time: Micros) {
        let begin = self.now;
        for node in 0..nodes {
            self.start(node);
            let next = begin + time * (node as Micros + 1) / nodes as Micros;
            self.run(next - self.now);
        }
    }

    /// Starts the node in `slot`, or restarts it at its previous address.
    pub fn start(&mut self, slot: usize) {
        let address = self.nodes.get(slot).map_or(slot, |node| node.address);
        self.start_at(slot, slot, address);
    }

    /// Starts the next incarnation of `n{name}` at address index `addr`, killing any process in
    /// `slot`.
    pub fn start_at(&mut self, slot: usize, name: usize, addr: usize) {
        let incarnation = self
            .latest_incarnations
            .get(name)
            .copied()
            .unwrap_or(0)
            .saturating_add(1);
        self.start_as(slot, name, addr, incarnation);
    }

    /// Like [`Self::start_at`] with an explicit incarnation, to simulate name conflicts or a lost
    /// boot counter.
    pub fn start_as(&mut self, slot: usize, name: usize, addr: usize, incarnation: SimIncarnation) {
        self.ensure_capacity(slot, name, addr);
        self.kill(slot);

        let mut node = Node::new(name, incarnation, addr);
        node.group = self.nodes[slot].group;
        let identity = Identity::new(
            self.names[name].clone(),
            address(addr),
            Incarnation(incarnation.into()),
        );
        let mut driver = SwimDriver::new(identity, self.rng.random(), node.local_time(self.now));
        driver.set_seeds(
            (0..NUM_SEEDS)
                .filter(|seed| *seed != addr)
                .map(address)
                .collect(),
        );
        node.driver = Some(driver);

        self.nodes[slot] = node;
        self.latest_incarnations[name] = self.latest_incarnations[name].max(incarnation);
        self.listeners[addr] = Some(slot);
        self.views.add_view(slot, name, self.now);
        self.update_ground_truth(name);
        self.with_driver(slot, |_, _| ());
    }

    fn ensure_capacity(&mut self, slot: usize, name: usize, addr: usize) {
        while self.names.len() <= name {
            match NodeId::new(&format!("n{}", self.names.len())) {
                Ok(node) => self.names.push(node),
                Err(_) => return,
            }
        }
        self.latest_incarnations.resize(self.names.len(), 0);
        while self.nodes.len() <= slot {
            let slot = self.nodes.len();
            self.nodes.push(Node::new(slot, 0, slot));
        }
        self.listeners
            .resize(self.listeners.len().max(addr + 1), None);
    }

    /// Kills the process in `slot`, like SIGKILL.
    pub fn kill(&mut self, slot: usize) {
        if self.nodes[slot].driver.is_some() {
            self.terminate(slot);
        }
    }

    pub(super) fn terminate(&mut self, slot: usize) {
        let node = &mut self.nodes[slot];
        node.driver = None;
        node.directory = None;
        node.frozen = false;
        node.inbox.clear();
        node.tcp_backlog.clear();
        node.tick_at = None;
        let name = node.name;
        let addr = node.address;
        if self.listeners[addr] == Some(slot) {
            self.listeners[addr] = None;
        }
        self.views.remove_view(slot);
        self.update_ground_truth(name);
    }

    /// Leaves the cluster gracefully and exits.
    pub fn leave(&mut self, slot: usize) {
        self.with_driver(slot, |driver, now| driver.leave(now));
        self.kill(slot);
    }

    /// Stops the process, as by SIGSTOP: its socket buffer fills up.
    pub fn freeze(&mut self, slot: usize) {
        self.nodes[slot].frozen = true;
        self.views.pause(slot);
        self.update_ground_truth(self.nodes[slot].name);
    }

    /// Resumes a frozen process and delivers its buffered input.
    pub fn thaw(&mut self, slot: usize) {
        self.nodes[slot].frozen = false;
        self.nodes[slot].tick_at = None;
        self.views.resume(slot, self.now);
        self.update_ground_truth(self.nodes[slot].name);
        for (from, payload) in std::mem::take(&mut self.nodes[slot].inbox) {
            self.receive(slot, from, &payload);
        }
        for event in std::mem::take(&mut self.nodes[slot].tcp_backlog) {
            self.handle_tcp_event(event);
        }
        self.with_driver(slot, |_, _| ());
        self.sync_directory_members(slot);
    }

    /// Shifts a node's clock by `offset` microseconds.
    pub fn shift_clock(&mut self, slot: usize, offset: i64) {
        self.nodes[slot].clock_offset += offset;
        self.nodes[slot].tick_at = None;
        self.schedule_tick(slot);
        self.invariants.record_disturbance(self.now);
    }

    /// Runs the node only at multiples of `interval`; 0 restores normal scheduling.
    pub fn slow_down(&mut self, slot: usize, interval: Micros) {
        self.nodes[slot].run_interval = interval;
        self.invariants.record_disturbance(self.now);
    }

    /// Assigns a node to a partition group.
    pub fn set_group(&mut self, slot: usize, group: usize) {
        self.nodes[slot].group = group;
    }

    /// Marks the node as deliberately impaired: it is not a false positive if this node declares a
    /// peer down or is declared down.
    pub fn mark_faulty(&mut self, slot: usize) {
        self.nodes[slot].healthy = false;
    }

    /// Reverts [`Self::mark_faulty`].
    pub fn mark_healthy(&mut self, slot: usize) {
        self.nodes[slot].healthy = true;
        self.invariants.record_disturbance(self.now);
    }

    /// Broadcasts a new version of a node's service discovery record.
    pub fn announce(&mut self, slot: usize, version: u64) {
        self.with_driver(slot, |driver, _| driver.announce_version(version, None));
    }

    /// Number of live nodes that received a broadcast of at least `version` from `name`.
    pub fn broadcast_reach(&self, name: usize, version: u64) -> usize {
        let live = self.nodes.iter().filter(|node| node.is_live());
        live.filter(|node| {
            node.record_versions
                .get(&name)
                .is_some_and(|received| *received >= version)
        })
        .count()
    }

    /// Slots whose process is running and not frozen.
    pub fn live(&self) -> impl Iterator<Item = usize> + '_ {
        self.nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| node.is_live())
            .map(|(slot, _)| slot)
    }

    /// Whether the process in `slot` is running and not frozen.
    pub fn is_live(&self, slot: usize) -> bool {
        self.nodes.get(slot).is_some_and(Node::is_live)
    }

    /// Whether the process in `slot` is frozen.
    pub fn is_frozen(&self, slot: usize) -> bool {
        self.nodes.get(slot).is_some_and(|node| node.frozen)
    }

    /// The name conflict that stopped the process in `slot`, if any.
    pub fn name_conflict(&self, slot: usize) -> Option<&NameConflict> {
        self.nodes[slot].name_conflict.as_ref()
    }

    /// Total rejoins of running nodes after being declared down.
    pub fn rejoins(&self) -> u64 {
        let drivers = self.nodes.iter().filter_map(|node| node.driver.as_ref());
        drivers
            .map(|driver| u64::from(driver.identity().generation))
            .sum()
    }

    /// Samples a number in `0..bound` from the seeded generator.
    pub fn random_index(&mut self, bound: usize) -> usize {
        self.rng.random_range(0..bound.max(1))
    }

    /// Captures the traffic counters for [`World::rates_since`].
    pub fn traffic_snapshot(&self) -> TrafficSnapshot {
        TrafficSnapshot {
            at: self.now,
            sent: self
                .nodes
                .iter()
                .map(|node| (node.traffic.udp_bytes, node.traffic.tcp_bytes))
                .collect(),
        }
    }

    /// Send rates of live nodes since `snapshot`.
    pub fn rates_since(&self, snapshot: &TrafficSnapshot) -> TrafficRates {
        let time = (self.now - snapshot.at).max(1) as f64 / SECOND as f64;
        let mut rates = TrafficRates::default();
        for slot in self.live() {
            let traffic = &self.nodes[slot].traffic;
            let (sent, tcp) = snapshot.sent.get(slot).copied().unwrap_or_default();
            // A restart resets the counters.
            let udp = traffic.udp_bytes.saturating_sub(sent) as f64 / time;
            rates.udp += udp;
            rates.max_udp = rates.max_udp.max(udp);
            rates.tcp += traffic.tcp_bytes.saturating_sub(tcp) as f64 / time;
            rates.peak = rates.peak.max(traffic.peak as f64);
        }
        let live = self.live().count().max(1) as f64;
        TrafficRates {
            udp: rates.udp / live,
            tcp: rates.tcp / live,
            ..rates
        }
    }

    /// Recomputes the incarnation that every node should list for `name`: the newest live one, or 0
    /// if there is none.
    fn update_ground_truth(&mut self, name: usize) {
        let incarnations = self
            .nodes
            .iter()
            .filter(|node| node.name == name && node.is_live())
            .map(|node| node.incarnation);
        self.views
            .set_truth(name, incarnations.max().unwrap_or(0), self.now);
        self.resolve_false_positive(name);
        self.invariants.record_disturbance(self.now);
    }
}

/// Bytes sent by each node up to a point in time.
#[derive(Debug)]
pub struct TrafficSnapshot {
    at: Micros,
    sent: Vec<(u64, u64)>,
}

/// Send rates in bytes per second.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrafficRates {
    /// Mean UDP rate per node, including encryption overhead.
    pub udp: f64,
    /// UDP rate of the busiest node.
    pub max_udp: f64,
    /// Mean TCP rate per node.
    pub tcp: f64,
    /// Most UDP bytes sent by one node in any second of the run.
    pub peak: f64,
}
