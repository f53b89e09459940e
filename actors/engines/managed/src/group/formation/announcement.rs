//! The state that a member of an engine group publishes to the others.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use starling_ids::NodeId;

use starling_backend_remote::GroupSpec;

/// A random number that admits a member to one generation. A member draws a ticket only while it
/// runs no engine, and never announces a ticket again after withdrawing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ticket(pub(crate) u32);

/// One start of all ranks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Generation {
    /// The leader's ticket.
    pub(crate) id: Ticket,
    /// The rendezvous port on the leader's address.
    pub(crate) port: u16,
    /// The tickets of ranks 1 and above, in order.
    pub(crate) roster: Vec<Ticket>,
}

/// Whether a node runs the group's worker. A node starts its workers once, so the role is final.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GroupRole {
    /// Runs rank 0 and the worker.
    Leader,
    /// Runs another rank, or stands by.
    Follower,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Phase {
    /// Stopping its rank, backing off or leaving.
    Stopped,
    /// Ready to run a rank.
    Available(Ticket),
    /// Waiting for the members in the roster to start their ranks.
    Proposing(Generation),
    /// Running rank 0.
    Leading(Generation),
    /// Running another rank.
    Following { ticket: Ticket, generation: Ticket },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Announcement {
    pub(crate) spec: GroupSpec,
    /// The only rank that the member may take.
    pub(crate) rank: Option<u16>,
    pub(crate) role: Option<GroupRole>,
    pub(crate) phase: Phase,
    /// Whether the member's generation has a working engine and is not draining.
    pub(crate) is_serving: bool,
    /// Whether the node is shutting down.
    pub(crate) is_leaving: bool,
    /// Whether a follower's own workers have or admit requests.
    pub(crate) is_busy: bool,
    /// Whether the rank starts without the KV connector. A follower takes its leader's choice.
    #[serde(default)]
    pub(crate) omits_connector: bool,
    /// Whether the last rank of a follower that has never served exited by itself.
    pub(crate) has_failed_start: bool,
}

impl Announcement {
    /// Returns the generation that the member proposes or leads.
    pub(crate) fn generation(&self) -> Option<&Generation> {
        match &self.phase {
            Phase::Proposing(generation) | Phase::Leading(generation) => Some(generation),
            _ => None,
        }
    }

    /// Whether the member's rank is running.
    pub(crate) fn is_running(&self) -> bool {
        matches!(self.phase, Phase::Leading(_) | Phase::Following { .. })
    }
}

/// A node with the group's name.
#[derive(Debug, Clone)]
pub(crate) struct Member {
    pub(crate) node: NodeId,
    /// The node's cluster address.
    pub(crate) address: SocketAddr,
    pub(crate) state: Announcement,
}
