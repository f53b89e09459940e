//! Unrecoverable node failures.

use std::net::SocketAddr;

use starling_ids::{Incarnation, NodeId};
use thiserror::Error;

use super::Mesh;
use crate::membership::NameConflict;

/// An error that requires the node to shut down.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum FatalError {
    /// The root supervisor stopped, typically after exceeding its restart limit.
    #[error("root supervisor stopped")]
    SupervisorStopped,
    /// Another live node has the same name.
    #[error("the name {node} is held by {}; choose another --name", owner.map_or_else(|| "another node".to_owned(), |address| format!("the node at {address}")))]
    NameInUse {
        /// The conflicting name.
        node: NodeId,
        /// Address of the other node, if known.
        owner: Option<SocketAddr>,
    },
    /// The cluster remembers a dead process with this node's name and a higher incarnation (boot
    /// count), which means that the local boot counter was lost. The node can rejoin after
    /// [`crate::membership::boot_counter::raise_above`].
    #[error(
        "boot counter of {node} was lost: the cluster has already seen incarnation {last_incarnation}"
    )]
    StaleIncarnation {
        /// Name of this node.
        node: NodeId,
        /// Highest incarnation known to the cluster.
        last_incarnation: Incarnation,
    },
}

impl FatalError {
    fn from_name_conflict(node: &NodeId, conflict: &NameConflict) -> Self {
        match &conflict.owner {
            Some(owner) if conflict.down => Self::StaleIncarnation {
                node: node.clone(),
                last_incarnation: owner.incarnation,
            },
            owner => Self::NameInUse {
                node: node.clone(),
                owner: owner.as_ref().map(|owner| owner.address()),
            },
        }
    }
}

impl Mesh {
    /// Resolves when the node encounters a fatal error.
    pub async fn failed(&self) -> FatalError {
        let mut view = self.inner.view.clone();
        let name_lost = async {
            match view.wait_for(|view| view.name_conflict.is_some()).await {
                Ok(view) => view.name_conflict.clone(),
                // The channel closes only on shutdown, which the `select!` below reports as
                // `SupervisorStopped`.
                Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            () = self.inner.root.stopped() => FatalError::SupervisorStopped,
            conflict = name_lost => match conflict {
                Some(conflict) => FatalError::from_name_conflict(&self.inner.node, &conflict),
                None => FatalError::SupervisorStopped,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Identity;

    #[test]
    fn down_incarnation_is_not_a_name_conflict() {
        let node = NodeId::new("w").expect("valid node name");
        let owner = Identity::new(
            node.clone(),
            SocketAddr::from(([10, 0, 0, 9], 7)),
            Incarnation(41),
        );
        let conflict = |down| NameConflict {
            owner: Some(owner.clone()),
            down,
        };

        let expected = FatalError::StaleIncarnation {
            node: node.clone(),
            last_incarnation: Incarnation(41),
        };
        assert_eq!(
            FatalError::from_name_conflict(&node, &conflict(true)),
            expected
        );

        let text = FatalError::from_name_conflict(&node, &conflict(false)).to_string();
        assert_eq!(
            text,
            "the name w is held by the node at 10.0.0.9:7; choose another --name"
        );

        let unknown = FatalError::from_name_conflict(
            &node,
            &NameConflict {
                owner: None,
                down: false,
            },
        )
        .to_string();
        assert_eq!(
            unknown,
            "the name w is held by another node; choose another --name"
        );
    }
}
