//! Test harness that runs SWIM drivers on a virtual clock, with packet loss, partitions, freezes
//! and crashes.

use std::collections::{BTreeSet, HashMap};

use super::super::*;

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// Packets that the kernel buffers for a frozen process.
pub(super) const SOCKET_BUFFER: usize = 128;

pub(super) struct Node {
    pub(super) driver: SwimDriver,
    pub(super) running: bool,
    pub(super) frozen: bool,
    /// Whether connections time out instead of being refused.
    pub(super) host_down: bool,
    pub(super) inbox: Vec<(SocketAddr, Vec<u8>)>,
    pub(super) name_conflict: Option<NameConflict>,
    pub(super) broadcasts: Vec<RecordBroadcast>,
    pub(super) duplicates: Vec<Identity>,
    pub(super) next_tick: Duration,
    pub(super) bytes_sent: u64,
}

pub(super) enum Event {
    Packet {
        from: SocketAddr,
        to: SocketAddr,
        payload: Vec<u8>,
    },
    PushPull {
        client: usize,
        peer: Peer,
    },
    TcpProbe {
        client: usize,
        peer: Peer,
        result: TcpProbeResult,
    },
}

/// A simulated network. By default, node `i` is named `n{i}` and listens on 10.0.0.1, port
/// `1000 + i`.
pub(super) struct TestCluster {
    pub(super) seed: u64,
    pub(super) rng: StdRng,
    pub(super) now: Duration,
    pub(super) loss: f64,
    /// Addresses partitioned from the rest in both directions.
    pub(super) partitioned: BTreeSet<SocketAddr>,
    pub(super) outbound_blocked: BTreeSet<SocketAddr>,
    pub(super) inbound_blocked: BTreeSet<SocketAddr>,
    pub(super) nodes: Vec<Node>,
    pub(super) by_address: HashMap<SocketAddr, usize>,
    pub(super) events: BTreeMap<(Duration, u64), Event>,
    pub(super) ticks: BTreeSet<(Duration, usize)>,
    pub(super) sent: u64,
    pub(super) push_pull_bytes: u64,
}

pub(super) fn address(port: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], 1000 + u16::try_from(port).expect("port")))
}

pub(super) fn name(text: &str) -> NodeId {
    NodeId::new(text).expect("name")
}

impl TestCluster {
    pub(super) fn new(seed: u64, loss: f64) -> Self {
        Self {
            seed,
            rng: StdRng::seed_from_u64(seed),
            now: SECOND,
            loss,
            partitioned: BTreeSet::new(),
            outbound_blocked: BTreeSet::new(),
            inbound_blocked: BTreeSet::new(),
            nodes: Vec::new(),
            by_address: HashMap::new(),
            events: BTreeMap::new(),
            ticks: BTreeSet::new(),
            sent: 0,
            push_pull_bytes: 0,
        }
    }

    /// `n` nodes that start within a second and know the first three as seeds.
    pub(super) fn started(seed: u64, loss: f64, n: usize) -> Self {
        let mut cluster = Self::new(seed, loss);
        for node in 0..n {
            cluster.start(&format!("n{node}"), node, 1, &[0, 1, 2]);
            let pause = cluster.rng.random_range(0..1000 / n as u64 + 1);
            cluster.run(Duration::from_millis(pause));
        }
        cluster
    }

    /// Like [`Self::started`], but runs until membership has converged.
    pub(super) fn joined(seed: u64, loss: f64, n: usize) -> Self {
        let mut cluster = Self::started(seed, loss, n);
        cluster.run_until(10 * SECOND, "joined", TestCluster::is_converged);
        cluster.run(2 * SECOND);
        cluster
    }

    pub(super) fn start(
        &mut self,
        node: &str,
        port: usize,
        incarnation: u64,
        seeds: &[usize],
    ) -> usize {
        let identity = Identity::new(name(node), address(port), Incarnation(incarnation));
        let mut driver = SwimDriver::new(identity, self.rng.random(), self.now);
        driver.set_seeds(seeds.iter().map(|seed| address(*seed)).collect());

        let index = self.nodes.len();
        self.nodes.push(Node {
            driver,
            running: true,
            frozen: false,
            host_down: false,
            inbox: Vec::new(),
            name_conflict: None,
            broadcasts: Vec::new(),
            duplicates: Vec::new(),
            next_tick: self.now,
            bytes_sent: 0,
        });

        self.ticks.insert((self.now, index));
        self.by_address.insert(address(port), index);
        index
    }

    pub(super) fn run(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let event = self.events.first_key_value().map(|((at, _), _)| *at);
            let next_tick = self.ticks.first().map(|(at, _)| *at);
            let Some(next) = event
                .into_iter()
                .chain(next_tick)
                .min()
                .filter(|next| *next <= end)
            else {
                break;
            };

            self.now = next.max(self.now);
            if event == Some(next) {
                if let Some((_, event)) = self.events.pop_first() {
                    self.handle_event(event);
                }
            } else if let Some((_, node)) = self.ticks.pop_first()
                && self.is_responsive(node)
            {
                self.nodes[node].driver.tick(self.now);
                self.apply_effects(node);
            }
        }

        self.now = end;
        self.check_invariants();
    }

    pub(super) fn is_responsive(&self, node: usize) -> bool {
        self.nodes[node].running && !self.nodes[node].frozen
    }

    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Packet { from, to, payload } => self.deliver(from, to, payload),
            Event::PushPull { client, peer } => self.push_pull(client, &peer),
            Event::TcpProbe {
                client,
                peer,
                result,
            } if self.is_responsive(client) => {
                self.nodes[client].driver.on_tcp_probe_result(
                    &peer.node,
                    peer.incarnation,
                    result,
                    self.now,
                );
                self.apply_effects(client);
            }
            Event::TcpProbe { .. } => {}
        }
    }

    /// Whether packets pass in this direction.
    pub(super) fn is_reachable(&self, from: SocketAddr, to: SocketAddr) -> bool {
        self.partitioned.contains(&from) == self.partitioned.contains(&to)
            && !self.outbound_blocked.contains(&from)
            && !self.inbound_blocked.contains(&to)
    }

    pub(super) fn deliver(&mut self, from: SocketAddr, to: SocketAddr, payload: Vec<u8>) {
        if !self.is_reachable(from, to) {
            return;
        }
        let Some(node) = self
            .by_address
            .get(&to)
            .copied()
            .filter(|node| self.nodes[*node].running)
        else {
            return;
        };
        if self.nodes[node].frozen {
            if self.nodes[node].inbox.len() < SOCKET_BUFFER {
                self.nodes[node].inbox.push((from, payload));
            }
            return;
        }
        self.nodes[node]
            .driver
            .receive(from, &payload, self.now)
            .expect("well formed");
        self.apply_effects(node);
    }

    /// Returns the result that a TCP probe of `peer` would have.
    pub(super) fn tcp_probe(&self, from: SocketAddr, peer: &Peer) -> TcpProbeResult {
        if !self.is_reachable(from, peer.address) || !self.is_reachable(peer.address, from) {
            return TcpProbeResult::NoResponse;
        }
        match self
            .by_address
            .get(&peer.address)
            .map(|node| &self.nodes[*node])
        {
            Some(node) if node.running && node.frozen => TcpProbeResult::NoResponse,
            Some(node) if node.running && name_and_incarnation(node).0 == peer.node => {
                TcpProbeResult::Alive
            }
            Some(node) if node.host_down => TcpProbeResult::NoResponse,
            _ => TcpProbeResult::Refused,
        }
    }

    pub(super) fn push_pull(&mut self, client: usize, peer: &Peer) {
        let from = self.nodes[client].driver.identity().address();
        if self.tcp_probe(from, peer) != TcpProbeResult::Alive || !self.is_responsive(client) {
            self.nodes[client].driver.on_push_pull_failed(self.now);
            return self.apply_effects(client);
        }
        let server = self.by_address[&peer.address];
        let mut next_request = Some(self.nodes[client].driver.start_push_pull());
        while let Some(request) = next_request {
            let response = self.nodes[server]
                .driver
                .serve_push_pull(&request, self.now)
                .expect("well formed");
            assert!(request.len().max(response.len()) <= MAX_PUSH_PULL_BYTES);
            self.push_pull_bytes += (request.len() + response.len()) as u64;
            next_request = self.nodes[client]
                .driver
                .on_push_pull_response(&response, self.now)
                .expect("well formed");
        }
        self.apply_effects(server);
        self.apply_effects(client);
    }

    pub(super) fn apply_effects(&mut self, node: usize) {
        let from = self.nodes[node].driver.identity().address();
        for effect in self.nodes[node].driver.take_effects() {
            let latency = Duration::from_micros(self.rng.random_range(200..800));
            match effect {
                SwimEffect::Send { to, payload } => {
                    assert!(
                        payload.len() <= tuning::MAX_PACKET_BYTES + 1,
                        "{} bytes",
                        payload.len()
                    );
                    self.nodes[node].bytes_sent += payload.len() as u64;
                    if self.rng.random::<f64>() >= self.loss {
                        self.schedule(latency, Event::Packet { from, to, payload });
                    }
                }
                SwimEffect::NameConflict(conflict) => {
                    self.nodes[node].name_conflict = Some(conflict)
                }
                SwimEffect::RecordBroadcast(broadcast) => {
                    self.nodes[node].broadcasts.push(broadcast)
                }
                SwimEffect::DuplicateName(duplicate) => self.nodes[node].duplicates.push(duplicate),
                SwimEffect::PushPull(peer) => {
                    self.schedule(4 * latency, Event::PushPull { client: node, peer })
                }
                SwimEffect::TcpProbe(peer, kind) => {
                    let result = self.tcp_probe(from, &peer);
                    if kind == TcpProbeKind::Connect && result != TcpProbeResult::Refused {
                        continue;
                    }

                    let wait = if result == TcpProbeResult::NoResponse {
                        TCP_PROBE_TIMEOUT
                    } else {
                        4 * latency
                    };
                    self.schedule(
                        wait,
                        Event::TcpProbe {
                            client: node,
                            peer,
                            result,
                        },
                    );
                }
                SwimEffect::MembersChanged(_) => {}
            }
        }

        let next_tick = self.nodes[node].driver.next_tick();
        self.ticks.remove(&(self.nodes[node].next_tick, node));
        self.nodes[node].next_tick = next_tick;
        self.ticks.insert((next_tick, node));
    }

    pub(super) fn schedule(&mut self, wait: Duration, event: Event) {
        self.sent += 1;
        self.events.insert((self.now + wait, self.sent), event);
    }

    pub(super) fn kill(&mut self, node: usize) {
        self.nodes[node].running = false;
    }

    pub(super) fn power_off(&mut self, node: usize) {
        self.nodes[node].running = false;
        self.nodes[node].host_down = true;
    }

    pub(super) fn freeze(&mut self, node: usize) {
        self.nodes[node].frozen = true;
    }

    pub(super) fn thaw(&mut self, node: usize) {
        self.nodes[node].frozen = false;
        self.nodes[node].driver.tick(self.now);
        for (from, payload) in std::mem::take(&mut self.nodes[node].inbox) {
            self.nodes[node]
                .driver
                .receive(from, &payload, self.now)
                .expect("well formed");
        }
        self.apply_effects(node);
    }

    /// Runs until `done` holds and returns the elapsed time. Panics after `limit`.
    pub(super) fn run_until(
        &mut self,
        limit: Duration,
        description: &str,
        done: impl Fn(&Self) -> bool,
    ) -> Duration {
        let start = self.now;
        while !done(self) {
            let waited = self.now - start;
            assert!(
                waited < limit,
                "seed {}: {description} not within {limit:?}",
                self.seed
            );
            self.run(Duration::from_millis(50));
        }
        self.now - start
    }

    pub(super) fn live(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| node.running && !node.frozen && node.name_conflict.is_none())
    }

    /// Whether every live node lists exactly the other live nodes, in their current incarnations.
    pub(super) fn is_converged(&self) -> bool {
        let expected: BTreeMap<NodeId, Incarnation> = self
            .live()
            .map(|(_, node)| name_and_incarnation(node))
            .collect();
        self.live().all(|(_, node)| {
            let mut actual: BTreeMap<NodeId, Incarnation> = node
                .driver
                .members()
                .values()
                .map(|m| (m.node.clone(), m.incarnation))
                .collect();
            actual.extend([name_and_incarnation(node)]);
            actual == expected
        })
    }

    pub(super) fn check_invariants(&self) {
        let mut newest: BTreeMap<NodeId, Incarnation> = BTreeMap::new();
        for (node, incarnation) in self.nodes.iter().map(name_and_incarnation) {
            let entry = newest.entry(node).or_default();
            *entry = incarnation.max(*entry);
        }

        for node in &self.nodes {
            for member in node.driver.members().values() {
                assert_ne!(
                    member.node,
                    name_and_incarnation(node).0,
                    "seed {}: a node lists itself",
                    self.seed
                );
                let known = newest.get(&member.node);
                assert!(
                    known.is_some_and(|newest| member.incarnation <= *newest),
                    "seed {}: {member:?}",
                    self.seed
                );
            }

            let timer = node.driver.outbox.timers.next_deadline();
            assert!(
                timer.is_none() || !node.running || node.frozen || timer >= Some(self.now),
                "seed {}",
                self.seed
            );
        }
    }
}

pub(super) fn name_and_incarnation(node: &Node) -> (NodeId, Incarnation) {
    let identity = node.driver.identity();
    (
        identity
            .node
            .clone()
            .expect("identity should have a node ID"),
        identity.incarnation,
    )
}

pub(super) fn listed_incarnation(node: &Node, other: &str) -> Option<Incarnation> {
    node.driver
        .members()
        .get(&name(other))
        .map(|member| member.incarnation)
}
