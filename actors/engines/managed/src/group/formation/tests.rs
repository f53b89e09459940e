//! Runs groups of [`Formation`]s over simulated gossip, with scripted and seeded faults.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_ids::NodeId;

use super::*;
use crate::process::restart_policy;
use starling_backend_remote::GroupSpec;

const TICK: Duration = Duration::from_millis(250);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

struct Counter(u16);

impl Allocator for Counter {
    fn ticket(&mut self) -> Ticket {
        self.0 += 1;
        Ticket(self.0.into())
    }

    fn port(&mut self) -> Option<u16> {
        self.0 += 1;
        Some(self.0)
    }
}

struct Node {
    formation: Formation,
    /// The latest announcements that have reached the node.
    peers: BTreeMap<String, Member>,
    process: Option<RankAssignment>,
    /// Only nodes on the same side of a partition see each other.
    side: bool,
    is_frozen: bool,
    in_flight: u64,
}

struct Simulation {
    rng: StdRng,
    now: Instant,
    allocator: Counter,
    spec: GroupSpec,
    nodes: BTreeMap<String, Node>,
    /// Every process ever started, as its rendezvous address and rank.
    started: BTreeSet<(SocketAddr, u16)>,
}

impl Simulation {
    fn new(seed: u64, size: u16, names: &[&str]) -> Self {
        let mut simulation = Self {
            rng: StdRng::seed_from_u64(seed),
            now: Instant::now(),
            allocator: Counter(0),
            spec: GroupSpec {
                size,
                model: 0,
                flags: 0,
            },
            nodes: BTreeMap::new(),
            started: BTreeSet::new(),
        };
        for name in names {
            simulation.add(name);
        }
        simulation
    }

    /// Starts or restarts a node, and returns its settings.
    fn add(&mut self, name: &str) -> &mut Announcement {
        let local = Member {
            node: NodeId::new(name).unwrap(),
            address: (Ipv4Addr::from_bits(self.allocator.ticket().0), 7400).into(),
            state: Announcement {
                spec: self.spec,
                rank: None,
                role: None,
                phase: Phase::Stopped,
                is_serving: false,
                is_leaving: false,
                is_busy: false,
                omits_connector: false,
                has_failed_start: false,
            },
        };
        let node = Node {
            formation: Formation::new(local, restart_policy(), SILENCE_TIMEOUT),
            peers: BTreeMap::new(),
            process: None,
            side: false,
            is_frozen: false,
            in_flight: 0,
        };
        self.nodes.insert(name.to_owned(), node);
        &mut self.node(name).formation.local.state
    }

    fn node(&mut self, name: &str) -> &mut Node {
        self.nodes.get_mut(name).unwrap()
    }

    fn crash_rank(&mut self, name: &str) {
        let now = self.now;
        let node = self.node(name);
        node.process = None;
        node.formation
            .stop(StopReason::Exited("signal: 9".to_owned()), now);
    }

    fn run(&mut self, secs: u32) {
        for _ in 0..secs * 4 {
            self.now += TICK;
            for name in self.nodes.keys().cloned().collect_vec() {
                if !self.nodes[&name].is_frozen {
                    self.gossip_to(&name);
                    self.step(&name);
                }
            }
        }
    }

    /// Updates a random part of a node's view, so that views lag and skip states independently.
    fn gossip_to(&mut self, name: &str) {
        let known = self.nodes.keys().chain(self.nodes[name].peers.keys());
        for other in known.filter(|other| *other != name).cloned().collect_vec() {
            if self.rng.random_bool(0.6) {
                continue;
            }
            let side = self.nodes[name].side;
            let peer = self
                .nodes
                .get(&other)
                .filter(|peer| !peer.is_frozen && peer.side == side);
            match peer.map(|peer| peer.formation.local.clone()) {
                Some(member) => self.node(name).peers.insert(other, member),
                None => self.node(name).peers.remove(&other),
            };
        }
    }

    fn step(&mut self, name: &str) {
        let is_complete = self.engines().iter().any(|ranks| ranks[0] == name);
        let silent = self.nodes[name].formation.silent_members();
        let exited = silent
            .filter(|member| !self.nodes.contains_key(member.node.as_str()))
            .map(|member| member.address)
            .collect_vec();

        let node = self.nodes.get_mut(name).unwrap();
        let observation = Observation {
            now: self.now,
            peers: &node.peers.values().cloned().collect_vec(),
            exited: &exited,
            is_engine_up: is_complete,
            in_flight: node.in_flight,
        };

        match node.formation.step(&observation, &mut self.allocator) {
            Some(Action::Start(assignment)) => {
                assert_eq!(
                    node.process.replace(assignment),
                    None,
                    "two processes on one node"
                );
                let is_new = self
                    .started
                    .insert((assignment.rendezvous, assignment.rank));
                assert!(is_new, "two processes for one rank of a generation");

                let state = node.formation.announcement();
                assert!(state.rank.is_none_or(|rank| rank == assignment.rank));
                assert_eq!(state.role == Some(GroupRole::Leader), assignment.rank == 0);
            }
            Some(Action::Stop(_)) => assert!(node.process.take().is_some()),
            None => {}
        }
    }

    /// Lists the nodes, by rank, of each engine whose ranks all run.
    fn engines(&self) -> Vec<Vec<&str>> {
        let processes = self
            .nodes
            .iter()
            .filter_map(|(name, node)| Some((node.process?, name.as_str())));
        let engines = processes
            .sorted_by_key(|(process, _)| process.rank)
            .map(|(process, name)| (process.rendezvous, name))
            .into_group_map();
        let engines = engines.into_values();
        engines
            .filter(|ranks| ranks.len() == usize::from(self.spec.size))
            .sorted()
            .collect()
    }

    fn status(&self, name: &str) -> String {
        let node = &self.nodes[name];
        node.formation
            .status(&node.peers.values().cloned().collect_vec())
    }

    fn inject_fault(&mut self) {
        let index = self.rng.random_range(0..self.nodes.len());
        let name = self.nodes.keys().nth(index).unwrap().clone();
        match self.rng.random_range(0..6) {
            0 if !self.nodes[&name].is_frozen => self.crash_rank(&name),
            1 => {
                self.nodes.remove(&name);
                let replacement = format!("n{}", self.rng.random::<u32>());
                self.add(&replacement);
            }
            2 => self.node(&name).is_frozen ^= true,
            3 => self.node(&name).side ^= true,
            4 => self.node(&name).formation.leave(),
            _ => {
                self.add(&name);
            }
        }
    }

    /// Ends all faults. Restarts the nodes that left, and those whose role the group has no use for.
    fn repair(&mut self) {
        let mut leaders = 0;
        let mut followers = 0;
        for name in self.nodes.keys().cloned().collect_vec() {
            let node = self.node(&name);
            node.is_frozen = false;
            node.side = false;

            let state = node.formation.announcement().clone();
            leaders += u16::from(state.role == Some(GroupRole::Leader));
            followers += u16::from(state.role == Some(GroupRole::Follower));
            let is_surplus = match state.role {
                Some(GroupRole::Leader) => leaders > 1,
                Some(GroupRole::Follower) => followers >= self.spec.size,
                None => false,
            };
            if state.is_leaving || is_surplus {
                self.add(&name);
            }
        }
    }
}

#[test]
fn simultaneous_starts_form_one_engine_and_leave_standbys() {
    for seed in 0..50 {
        let mut group = Simulation::new(seed, 3, &["a", "b", "c", "d", "e"]);
        group.run(30);

        assert_eq!(group.engines().len(), 1, "seed {seed}");
        let statuses = group.nodes.keys().map(|name| group.status(name)).sorted();
        let standby = "standby, because the group is complete";
        let serving = [0, 1, 2].map(|rank| format!("rank {rank} of 3, serving"));
        assert_eq!(
            statuses.collect_vec(),
            [&*serving[0], &*serving[1], &*serving[2], standby, standby]
        );
    }
}

#[test]
fn generations_never_mix_and_the_group_recovers_from_seeded_faults() {
    for seed in 0..100 {
        let size = 2 + (seed % 3) as u16;
        let num_nodes = usize::from(size) + (seed % 2) as usize;
        let mut group = Simulation::new(seed, size, &["a", "b", "c", "d", "e"][..num_nodes]);
        for _ in 0..12 {
            let pause = group.rng.random_range(0..6);
            group.run(pause);
            group.inject_fault();
        }

        // Stale views can still give a node a surplus role just after the first repair.
        group.repair();
        group.run(5);
        group.repair();
        group.run(70);

        let running = group.nodes.values().filter(|node| node.process.is_some());
        assert_eq!(running.count(), usize::from(size), "seed {seed}");
        assert_eq!(group.engines().len(), 1, "seed {seed}");
    }
}

#[test]
fn exit_of_one_rank_restarts_all_with_growing_delays() {
    let mut group = Simulation::new(0, 3, &["a", "b", "c"]);
    for delay in [1, 2, 4, 8, 16] {
        group.run(10);
        assert_eq!(group.engines(), [["a", "b", "c"]]);
        let starts = group.started.len();

        group.crash_rank("b");
        assert!(group.status("b").contains("rank exited (signal: 9)"));
        group.run(delay);
        assert_eq!(group.started.len(), starts);
        group.run(10);
        assert_eq!(group.started.len(), starts + 3);
    }
}

#[test]
fn replacement_takes_the_missing_rank_whatever_its_name() {
    let mut group = Simulation::new(0, 2, &["m", "n"]);
    group.run(10);

    for (lost, waiting, rank, new, engine) in [
        ("n", "m", 1, "a", ["m", "a"]),
        ("m", "a", 0, "z", ["z", "a"]),
    ] {
        group.nodes.remove(lost);
        group.run(5);
        assert_eq!(
            group.status(waiting),
            format!("waiting for rank {rank} of 2")
        );

        group.add(new);
        group.run(10);
        assert_eq!(group.engines(), [engine]);
    }
}

#[test]
fn thawed_leader_does_not_displace_its_successor() {
    let mut group = Simulation::new(0, 2, &["a", "b"]);
    group.run(10);
    group.add("c");
    group.node("a").is_frozen = true;
    group.run(75);
    let starts = group.started.len();

    group.node("a").is_frozen = false;
    group.run(15);

    assert_eq!(group.engines(), [["c", "b"]]);
    assert_eq!(group.started.len(), starts);
    assert!(group.status("a").starts_with("standby"));
}

#[test]
fn duplicate_rank_is_explained() {
    let mut group = Simulation::new(0, 2, &[]);
    group.add("a").rank = Some(0);
    group.add("b").rank = Some(0);
    group.run(5);

    assert!(group.status("a").contains("its own --engine-group-rank"));
}

#[test]
fn explicit_ranks_are_kept_and_missing_ones_named() {
    let mut group = Simulation::new(0, 4, &[]);
    group.add("a").rank = Some(2);
    group.run(5);
    assert_eq!(group.status("a"), "waiting for ranks 0, 1, 3 of 4");

    group.add("z").rank = Some(0);
    group.add("y").rank = Some(1);
    group.add("x").rank = Some(3);
    group.run(15);
    assert_eq!(group.engines(), [["z", "y", "a", "x"]]);
}

#[test]
fn members_that_disagree_start_nothing_and_say_why() {
    for (size, model, flags, difference) in [
        (3, 0, 0, "--engine-group-size"),
        (2, 1, 0, "model"),
        (2, 0, 1, "engine flags"),
    ] {
        let mut group = Simulation::new(0, 2, &["a"]);
        group.add("b").spec = GroupSpec { size, model, flags };
        group.run(10);

        assert!(group.started.is_empty());
        let expected = format!("waiting for rank 1 of 2; node b differs in its {difference}");
        assert!(group.status("a").starts_with(&expected));
    }
}

#[test]
fn leaving_member_keeps_its_rank_until_the_leader_has_drained() {
    let mut group = Simulation::new(0, 2, &["a", "b"]);
    group.run(10);
    group.node("a").in_flight = 1;

    group.node("b").formation.leave();
    group.run(10);
    assert!(!group.node("a").formation.admits_requests());
    assert_eq!(group.engines().len(), 1);

    group.node("a").in_flight = 0;
    group.run(10);
    assert_eq!(group.status("b"), "stopped");
    assert_eq!(group.status("a"), "waiting for rank 1 of 2");
}

#[test]
fn group_rides_out_a_pause_or_partition_of_any_member() {
    for (seed, name) in (0..20).cartesian_product(["a", "b", "c"]) {
        let mut group = Simulation::new(seed, 3, &["a", "b", "c"]);
        group.run(30);
        group.add("standby");
        let starts = group.started.len();

        group.node(name).is_frozen = true;
        group.run(50);
        group.node(name).is_frozen = false;
        group.run(10);
        group.node(name).side = true;
        group.run(50);
        group.node(name).side = false;
        group.run(70);

        assert_eq!(group.engines().len(), 1, "seed {seed}");
        assert_eq!(group.started.len(), starts, "seed {seed}");
    }
}

#[test]
fn silent_member_is_named_and_loses_its_rank_at_the_timeout() {
    let mut group = Simulation::new(0, 2, &["a", "b"]);
    group.run(10);

    group.node("b").is_frozen = true;
    group.run(55);
    assert_eq!(group.status("a"), "rank 0 of 2, serving; node b is silent");
    group.run(10);
    assert_eq!(group.status("a"), "waiting for rank 1 of 2");
}

#[test]
fn new_node_that_claims_a_silent_members_rank_does_not_wait() {
    let mut group = Simulation::new(0, 2, &["a"]);
    group.add("b").rank = Some(1);
    group.run(10);
    group.node("b").is_frozen = true;
    group.run(5);

    group.add("c").rank = Some(1);
    group.run(10);

    assert_eq!(group.engines(), [["a", "c"]]);
}

#[test]
fn follower_takes_each_leaders_choice_about_the_connector() {
    let mut group = Simulation::new(0, 2, &["b"]);
    for omits_connector in [true, false] {
        group.add("a").omits_connector = omits_connector;
        group.run(90);

        assert_eq!(group.engines(), [["a", "b"]]);
        let follower = group.node("b").formation.announcement();
        assert_eq!(follower.omits_connector, omits_connector);
    }
}

#[test]
fn group_omits_the_connector_if_a_follower_exits_before_rank_0_starts() {
    let mut group = Simulation::new(0, 2, &["a", "b"]);
    while group.node("b").process.is_none() {
        for name in ["a", "b"] {
            group.gossip_to(name);
            group.step(name);
        }
    }
    group.crash_rank("b");
    assert_eq!(group.node("a").process, None);
    group.run(30);

    assert_eq!(group.engines(), [["a", "b"]]);
    for name in ["a", "b"] {
        assert!(group.node(name).formation.announcement().omits_connector);
    }
}

#[test]
fn group_that_has_served_keeps_the_connector_if_a_new_follower_exits() {
    let mut group = Simulation::new(0, 2, &["a", "b"]);
    group.run(30);
    group.nodes.remove("b");
    group.add("c");
    while group.node("c").process.is_none() {
        group.now += TICK;
        for name in ["a", "c"] {
            group.gossip_to(name);
            group.step(name);
        }
    }
    group.crash_rank("c");
    group.run(30);

    assert_eq!(group.engines(), [["a", "c"]]);
    for name in ["a", "c"] {
        assert!(!group.node(name).formation.announcement().omits_connector);
    }
}
