//! Decides which of the nodes that list a server serves it, by rendezvous hashing.
//!
//! Each node publishes its state for each server, and ranks the same live nodes in the same order.
//! The first that can use the server serves it. A node gives a server up only after it has seen its
//! successor serve, so a handover leaves no gap. While views differ, two nodes may serve one server.
//! That is safe: each worker counts the other's requests as traffic that bypasses it.

use std::collections::BTreeMap;

use starling_backend_remote::ServerUrl;
use starling_cluster::discovery::{NodeState, NodeView, Snapshot};
use starling_ids::NodeId;
use starling_kv::hash::hash_fields;
use starling_protocol::status::{NodeStatus, ServerState};

/// What this node should do about one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Assignment {
    /// Run workers for the server.
    Serve,
    /// Neither start nor stop workers, because another node is about to serve.
    Wait,
    /// Run no workers, because another node serves.
    Yield,
}

/// One node's view of the others' lists.
pub(super) struct Ownership {
    node: NodeId,
    is_leaving: bool,
    peers: Vec<Peer>,
}

struct Peer {
    node: NodeId,
    /// Whether a loopback address or a Unix socket names the same server on both nodes.
    is_on_this_machine: bool,
    servers: BTreeMap<String, ServerState>,
}

impl Ownership {
    /// Ignores a suspected node too, because waiting for its verdict would leave its servers unused.
    pub(super) fn new(node: &NodeId, snapshot: &Snapshot, is_leaving: bool) -> Self {
        let own_address = snapshot.node(node).map(|view| view.record.address.ip());
        let describe = |view: &NodeView| {
            let address = view.record.address.ip();
            Some(Peer {
                node: view.record.node.clone(),
                is_on_this_machine: own_address.is_some_and(|own| {
                    own == address || own.is_loopback() || address.is_loopback()
                }),
                servers: NodeStatus::decode(&view.record.status).ok()?.servers,
            })
        };

        let others = snapshot.nodes.iter().filter(|it| it.record.node != *node);
        let live = others.filter(|view| view.state == NodeState::Alive);
        Self {
            node: node.clone(),
            is_leaving,
            peers: live.filter_map(describe).collect(),
        }
    }

    pub(super) fn assign(&self, url: &ServerUrl) -> Assignment {
        let key = url.to_string();
        let rank = |node: &NodeId| hash_fields([key.as_str(), node.as_str()]);
        let own_rank = rank(&self.node);

        let ahead = self
            .candidates(url)
            .filter(|(node, _)| self.is_leaving || rank(node) > own_rank);
        match ahead.map(|(_, state)| *state == ServerState::Serving).max() {
            Some(true) => Assignment::Yield,
            None if !self.is_leaving => Assignment::Serve,
            _ => Assignment::Wait,
        }
    }

    /// Returns whether another node serves the server, or would take it over.
    pub(super) fn has_successor(&self, url: &ServerUrl) -> bool {
        self.candidates(url).next().is_some()
    }

    /// Returns the state to gossip: `Leaving` during shutdown, so that a peer takes the server over.
    pub(super) fn announce(&self, state: &ServerState) -> ServerState {
        if self.is_leaving {
            ServerState::Leaving
        } else {
            state.clone()
        }
    }

    /// Iterates over the other nodes that can use the server.
    fn candidates(&self, url: &ServerUrl) -> impl Iterator<Item = (&NodeId, &ServerState)> {
        use ServerState::{Serving, Standby, Starting};

        let key = url.to_string();
        let is_loopback = url.is_loopback();
        let peers = self.peers.iter();
        peers
            .filter(move |peer| peer.is_on_this_machine || !is_loopback)
            .filter_map(move |peer| Some((&peer.node, peer.servers.get(&key)?)))
            .filter(|(_, state)| matches!(state, Standby | Starting | Serving))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use starling_cluster::discovery::NodeRecord;
    use starling_ids::Incarnation;

    use super::Assignment::{Serve, Wait, Yield};
    use super::*;

    const URL: &str = "http://server:8000";

    /// Nodes `a` and `b`, on two machines, that both have `url` in `state`.
    fn snapshot(url: &str, state: &ServerState) -> Snapshot {
        let status = NodeStatus {
            servers: [(url.to_owned(), state.clone())].into(),
            ..NodeStatus::default()
        };
        let view = |(name, host): (&str, u8)| NodeView {
            record: Arc::new(NodeRecord {
                status: status.encode(),
                ..NodeRecord::new(
                    name.parse().unwrap(),
                    Incarnation(1),
                    ([192, 0, 2, host], 7400).into(),
                )
            }),
            state: NodeState::Alive,
        };
        Snapshot {
            nodes: [("a", 1), ("b", 2)].map(view).into(),
        }
    }

    fn assign(snapshot: &Snapshot, url: &str, is_leaving: bool) -> [Assignment; 2] {
        ["a", "b"].map(|node| {
            Ownership::new(&node.parse().unwrap(), snapshot, is_leaving)
                .assign(&url.parse().unwrap())
        })
    }

    fn has_one_owner(assignments: [Assignment; 2], other: Assignment) -> bool {
        assignments == [Serve, other] || assignments == [other, Serve]
    }

    #[test]
    fn each_server_has_one_owner_and_the_nodes_share_them() {
        let mut num_of_a = 0;
        for index in 0..100 {
            let url = format!("http://192.0.2.{index}:8000");
            let assignments = assign(&snapshot(&url, &ServerState::Serving), &url, false);
            assert!(has_one_owner(assignments, Yield), "{assignments:?}");
            num_of_a += usize::from(assignments[0] == Serve);
        }
        assert!((35..=65).contains(&num_of_a), "{num_of_a}");
    }

    #[test]
    fn workers_stay_until_their_successor_serves() {
        for state in [ServerState::Standby, ServerState::Starting] {
            let snapshot = snapshot(URL, &state);
            assert!(has_one_owner(assign(&snapshot, URL, false), Wait));
            assert_eq!(assign(&snapshot, URL, true), [Wait; 2]);
        }
        let serving = snapshot(URL, &ServerState::Serving);
        assert_eq!(assign(&serving, URL, true), [Yield; 2]);
    }

    #[test]
    fn node_that_cannot_use_a_server_is_passed_over() {
        for state in [
            ServerState::Connecting,
            ServerState::Unusable(String::new()),
            ServerState::Down,
            ServerState::Leaving,
        ] {
            assert_eq!(assign(&snapshot(URL, &state), URL, false), [Serve; 2]);
        }

        for state in [NodeState::Suspect, NodeState::Unreachable] {
            let mut snapshot = snapshot(URL, &ServerState::Serving);
            snapshot.nodes.iter_mut().for_each(|it| it.state = state);
            assert_eq!(assign(&snapshot, URL, false), [Serve; 2]);
        }
    }

    #[test]
    fn local_address_names_another_server_on_each_machine() {
        for url in ["http://127.0.0.1:1", "http://localhost:1", "unix:///a"] {
            let mut snapshot = snapshot(url, &ServerState::Serving);
            assert_eq!(assign(&snapshot, url, false), [Serve; 2]);

            Arc::make_mut(&mut snapshot.nodes[1].record).address = ([192, 0, 2, 1], 7).into();
            assert!(has_one_owner(assign(&snapshot, url, false), Yield));
        }
    }
}
