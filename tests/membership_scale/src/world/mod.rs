//! Simulation event loop: fires timers, delivers packets and applies SWIM driver effects.
//!
//! As on the real gossip thread, a driver is ticked after every input. A `slot` is the index of a
//! simulated process. By default node `k` is named `n{k}`, runs in slot `k` and listens at address
//! index `k`.

mod actions;
mod discovery;
mod members;
pub(crate) mod node;
mod tcp;

use std::net::SocketAddr;
use std::time::Duration;

pub(super) use discovery::Directory;
use node::{Node, SOCKET_BUFFER};
use rand::SeedableRng;
use rand::rngs::StdRng;
use starling_cluster::membership::{SwimDriver, SwimEffect};
use starling_cluster::security::{MAX_DATAGRAM_BYTES, SEAL_OVERHEAD};
use starling_ids::NodeId;
pub(super) use tcp::TcpEvent;

use super::{Invariants, LatencyModel, MS, Micros, Network, ViewTracker, seconds};
use crate::convergence::SimIncarnation;
use crate::event_queue::EventQueue;

/// Interval between invariant checks.
const CHECK_INTERVAL: Micros = 100 * MS;
/// After this many consecutive ticks that each request another tick immediately, the driver is
/// reported as busy-looping. A few such ticks are normal.
const MAX_OVERDUE_TICKS: u32 = 50;

/// Parameters of a simulation.
#[derive(Debug, Clone, Copy)]
pub struct WorldConfig {
    /// Seed for all randomness.
    pub seed: u64,
    /// Packet loss rate, 0 to 1.
    pub loss: f64,
    /// Latency of delivered packets.
    pub delay: LatencyModel,
    /// Whether connections to dead nodes time out instead of being refused.
    pub host_failures: bool,
}

enum Event {
    Tick(usize),
    DirectoryTick(usize),
    Packet {
        from: usize,
        to: usize,
        payload: Vec<u8>,
    },
    Tcp(TcpEvent),
    Check,
}

/// A simulated cluster.
pub struct World {
    /// Initial parameters.
    pub config: WorldConfig,
    /// Loss, latency and partitions.
    pub network: Network,
    /// Each node's member list, compared with the ground truth.
    pub views: ViewTracker,
    /// Recorded violations and false positives.
    pub invariants: Invariants,
    /// Number of events processed.
    pub events: u64,
    /// Number of member list syncs (push/pull) started.
    pub push_pulls: u64,
    /// Number of TCP probes started.
    pub tcp_probes: u64,
    /// Number of times that a node was notified of another process using its name.
    pub duplicate_notices: u64,
    now: Micros,
    rng: StdRng,
    queue: EventQueue<Event>,
    nodes: Vec<Node>,
    /// The slot that listens at each address.
    listeners: Vec<Option<usize>>,
    names: Vec<NodeId>,
    /// Latest incarnation started under each name.
    latest_incarnations: Vec<SimIncarnation>,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "World({:?}, {} slots, {:.3} s)",
            self.config,
            self.nodes.len(),
            seconds(self.now)
        )
    }
}

impl World {
    /// Creates an empty cluster at time 0.
    pub fn new(config: WorldConfig) -> Self {
        let mut queue = EventQueue::with_capacity(1 << 16);
        queue.push(CHECK_INTERVAL, Event::Check);
        Self {
            config,
            network: Network::new(config.loss, config.delay),
            views: ViewTracker::default(),
            invariants: Invariants::default(),
            events: 0,
            push_pulls: 0,
            tcp_probes: 0,
            duplicate_notices: 0,
            now: 0,
            rng: StdRng::seed_from_u64(config.seed),
            queue,
            nodes: Vec::new(),
            listeners: Vec::new(),
            names: Vec::new(),
            latest_incarnations: Vec::new(),
        }
    }

    /// Virtual time since the run began.
    pub fn now(&self) -> Micros {
        self.now
    }

    /// Runs for `time`.
    pub fn run(&mut self, time: Micros) {
        let end = self.now + time;
        while self.step(end) {}
        self.now = end;
    }

    /// Runs until `done` holds, checking after each event. Returns the elapsed time, or `None`
    /// after `limit`.
    pub fn run_until(
        &mut self,
        limit: Micros,
        mut done: impl FnMut(&Self) -> bool,
    ) -> Option<Micros> {
        let start = self.now;
        while !done(self) {
            if !self.step(start + limit) {
                self.now = start + limit;
                return None;
            }
        }
        Some(self.now - start)
    }

    fn step(&mut self, end: Micros) -> bool {
        let Some((at, event)) = self.queue.pop_due(end) else {
            return false;
        };
        self.now = at;
        self.events += 1;
        match event {
            Event::Tick(slot) => self.tick(slot),
            Event::DirectoryTick(slot) => self.tick_directory(slot),
            Event::Packet { from, to, payload } => self.deliver(from, to, payload),
            Event::Tcp(event) => self.handle_tcp_event(event),
            Event::Check => self.check_invariants(),
        }
        true
    }

    fn check_invariants(&mut self) {
        if !self.network.is_fully_connected() || self.nodes.iter().any(|node| !node.healthy) {
            self.invariants.record_disturbance(self.now);
        }
        self.invariants.check(&self.views, self.now);
        self.queue.push(self.now + CHECK_INTERVAL, Event::Check);
    }

    fn tick(&mut self, slot: usize) {
        let node = &mut self.nodes[slot];
        // Rescheduling leaves stale ticks in the queue.
        if node.tick_at != Some(self.now) {
            return;
        }
        node.tick_at = None;
        let due = node
            .driver
            .as_ref()
            .is_some_and(|driver| node.wake_time(driver.next_tick(), self.now) <= self.now);
        if due && !node.frozen {
            self.with_driver(slot, |_, _| ());
        } else {
            self.schedule_tick(slot);
        }
    }

    fn deliver(&mut self, from: usize, to: usize, payload: Vec<u8>) {
        let Some(slot) = self.listener(to) else {
            return;
        };
        let node = &mut self.nodes[slot];
        if node.frozen {
            if node.inbox.len() < SOCKET_BUFFER {
                node.inbox.push((from, payload));
            }
            return;
        }
        let at = node.next_run_time(self.now);
        if at > self.now {
            self.queue.push(at, Event::Packet { from, to, payload });
            return;
        }
        self.receive(slot, from, &payload);
    }

    fn receive(&mut self, slot: usize, from: usize, payload: &[u8]) {
        self.nodes[slot].traffic.record_receive(self.now);
        let mut error = None;
        self.with_driver(slot, |driver, now| {
            error = driver.receive(address(from), payload, now).err()
        });
        if let Some(dropped) = error {
            self.invariants.record_violation(self.now, || {
                format!("node {slot} failed to decode a packet: {dropped:?}")
            });
        }
    }

    /// Calls `action` on the driver, then ticks it and applies its effects.
    fn with_driver(&mut self, slot: usize, action: impl FnOnce(&mut SwimDriver, Duration)) {
        let Some(mut driver) = self.nodes[slot].driver.take() else {
            return;
        };
        let now = self.nodes[slot].local_time(self.now);
        action(&mut driver, now);
        driver.tick(now);
        let effects = driver.take_effects();
        self.nodes[slot].driver = Some(driver);
        self.apply_effects(slot, effects);
        self.schedule_tick(slot);
    }

    fn apply_effects(&mut self, slot: usize, effects: Vec<SwimEffect>) {
        for effect in effects {
            match effect {
                SwimEffect::Send { to, payload } => self.send(slot, to, payload),
                SwimEffect::MembersChanged(changed) => {
                    self.on_members_changed(slot, &changed);
                    self.sync_directory_members(slot);
                }
                SwimEffect::PushPull(peer) => self.start_push_pull(slot, peer),
                SwimEffect::TcpProbe(peer, kind) => self.start_tcp_probe(slot, peer, kind),
                SwimEffect::DuplicateName(_) => self.duplicate_notices += 1,
                SwimEffect::RecordBroadcast(broadcast) => {
                    if let Some(name) = self.name_index(&broadcast.node) {
                        let version = self.nodes[slot].record_versions.entry(name).or_default();
                        *version = broadcast.version.max(*version);
                    }

                    self.on_record_broadcast(slot, &broadcast);
                }
                SwimEffect::NameConflict(conflict) => {
                    self.nodes[slot].name_conflict = Some(conflict);
                    self.terminate(slot);
                    return;
                }
            }
        }
    }

    fn send(&mut self, slot: usize, to: SocketAddr, payload: Vec<u8>) {
        let bytes = payload.len() + SEAL_OVERHEAD;
        if bytes > MAX_DATAGRAM_BYTES {
            self.invariants.record_violation(self.now, || {
                format!("node {slot} sent an oversized datagram of {bytes} bytes")
            });
        }

        let node = &mut self.nodes[slot];
        if !node.traffic.record_send(bytes, self.now) {
            self.invariants.record_violation(self.now, || {
                format!("node {slot} sends many more packets than it receives")
            });
        }

        let from = node.address;
        let from_group = node.group;
        let Some(to) = address_index(to) else { return };
        let to_group = self.listener(to).map_or(0, |slot| self.nodes[slot].group);
        if let Some(latency) = self
            .network
            .datagram_latency(from_group, to_group, &mut self.rng)
        {
            self.queue
                .push(self.now + latency, Event::Packet { from, to, payload });
        }
    }

    /// Ensures that the driver's next tick is queued.
    fn schedule_tick(&mut self, slot: usize) {
        let node = &mut self.nodes[slot];
        let Some(driver) = node.driver.as_ref().filter(|_| !node.frozen) else {
            return;
        };
        let mut at = node.wake_time(driver.next_tick(), self.now);
        if at > self.now {
            node.overdue_ticks = 0;
        } else {
            at = node.next_run_time(self.now + 1);
            node.overdue_ticks += 1;
            if node.overdue_ticks == MAX_OVERDUE_TICKS {
                self.invariants.record_violation(self.now, || {
                    format!("node {slot} has overdue timers after every tick")
                });
            }
        }
        // If an earlier tick is already queued, it schedules this one when it fires.
        if node.tick_at.is_none_or(|queued| at < queued) {
            node.tick_at = Some(at);
            self.queue.push(at, Event::Tick(slot));
        }
    }

    fn listener(&self, address: usize) -> Option<usize> {
        self.listeners.get(address).copied().flatten()
    }
}

/// Maps an address index to a socket address.
fn address(index: usize) -> SocketAddr {
    let bytes = u32::try_from(index).unwrap_or(0).to_be_bytes();
    SocketAddr::from(([10, bytes[1], bytes[2], bytes[3]], 7946))
}

/// Maps a socket address back to its index.
fn address_index(address: SocketAddr) -> Option<usize> {
    let SocketAddr::V4(address) = address else {
        return None;
    };
    let [_, a, b, c] = address.ip().octets();
    Some(u32::from_be_bytes([0, a, b, c]) as usize)
}
