//! Holds a starting node back until it has joined its cluster.
//!
//! A seed's rejection of the cluster key cannot be authenticated. It therefore counts only here,
//! before the node serves, and only if no other seed accepts the key.

use std::net::SocketAddr;
use std::time::Duration;

use futures::{StreamExt, stream};
use starling_cluster::discovery::{NodeState, Snapshot};
use starling_cluster::membership::Seeds;
use starling_cluster::mesh::Mesh;
use starling_cluster::security::{KeyRing, TlsError};
use starling_cluster::transport::link::{ClientError, ControlClient};
use tokio::time::{sleep, timeout};

use crate::config::Config;

/// What the probes report until the node has joined.
pub(super) const JOINING: &str = "the node has not joined its cluster; check its seeds";

const MAX_CONCURRENT_PROBES: usize = 64;
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the wait for the records of the other members, after that of the first.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// A seed has none of this node's cluster keys.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "seed {0} accepts none of this node's keys; pass --key-file with a copy of the file that `starling keys path` shows there"
)]
pub struct KeyRejected(SocketAddr);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SeedReply {
    Accepted,
    Rejected(SocketAddr),
    /// The seed is this node.
    Own,
    Absent,
}

/// When a node may be the first of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bootstrap {
    Always,
    IfSeed,
    /// Without a gateway or a router, a node is of no use alone.
    Never,
}

impl Bootstrap {
    /// Returns whether the node starts without peers, given one reply for each seed.
    fn decide(self, replies: &[SeedReply]) -> Result<bool, KeyRejected> {
        if replies.contains(&SeedReply::Accepted) {
            return Ok(false);
        }
        for reply in replies {
            if let SeedReply::Rejected(seed) = reply {
                return Err(KeyRejected(*seed));
            }
        }

        Ok(match self {
            Self::Always => true,
            Self::IfSeed => replies.contains(&SeedReply::Own),
            Self::Never => false,
        })
    }
}

/// A node's first contact with its seeds.
#[derive(Debug)]
pub(super) struct Join {
    /// `None` if the node has no seeds.
    seeds: Option<Seeds>,
    keys: KeyRing,
    bootstrap: Bootstrap,
}

impl Join {
    pub(super) fn new(config: &Config, keys: KeyRing) -> Self {
        let bootstrap = match (config.roles.gateway || config.roles.router, config.join) {
            (true, false) => Bootstrap::Always,
            (true, true) => Bootstrap::IfSeed,
            (false, _) => Bootstrap::Never,
        };
        // The mesh reports invalid seeds.
        let seeds = Seeds::new(&config.seeds).ok();
        Self {
            seeds: seeds.filter(|seeds| !seeds.is_empty()),
            keys,
            bootstrap,
        }
    }

    /// Waits until the node knows its peers, or is the first of its cluster. There is no deadline,
    /// because nodes may start in any order.
    pub(super) async fn wait(&self, mesh: &Mesh) -> Result<(), KeyRejected> {
        let Some(seeds) = &self.seeds else {
            return Ok(());
        };

        tokio::select! {
            biased;
            () = wait_for_members(mesh, has_peer) => {}
            result = Box::pin(self.probe_until_first(mesh, seeds)) => result?,
        }
        timeout(SYNC_TIMEOUT, wait_for_members(mesh, has_all_records))
            .await
            .ok();
        Ok(())
    }

    async fn probe_until_first(&self, mesh: &Mesh, seeds: &Seeds) -> Result<(), KeyRejected> {
        loop {
            let probes = stream::iter(seeds.resolve().await).map(|seed| self.probe(mesh, seed));
            let replies: Vec<_> = probes
                .buffer_unordered(MAX_CONCURRENT_PROBES)
                .collect()
                .await;
            if self.bootstrap.decide(&replies)? {
                tracing::info!("no other seed is running; starting as the cluster's first node");
                return Ok(());
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn probe(&self, mesh: &Mesh, seed: SocketAddr) -> SeedReply {
        if seed == mesh.address() {
            return SeedReply::Own;
        }

        let connecting = Box::pin(ControlClient::connect(seed, &self.keys));
        match timeout(PROBE_TIMEOUT, connecting).await {
            Ok(Ok(client)) if client.node() == mesh.node() => SeedReply::Own,
            Ok(Ok(_) | Err(ClientError::Incompatible(_))) => SeedReply::Accepted,
            Ok(Err(ClientError::Tls(TlsError::NoSharedKey(_)))) => SeedReply::Rejected(seed),
            Ok(Err(_)) | Err(_) => SeedReply::Absent,
        }
    }
}

async fn wait_for_members(mesh: &Mesh, condition: fn(&Snapshot) -> bool) {
    // The channel closes only when the node shuts down.
    mesh.watch()
        .wait_for(|snapshot| condition(snapshot))
        .await
        .ok();
}

fn has_peer(snapshot: &Snapshot) -> bool {
    let nodes = snapshot.nodes.iter();
    nodes.filter(|node| node.record.is_complete()).count() > 1
}

fn has_all_records(snapshot: &Snapshot) -> bool {
    let mut nodes = snapshot.nodes.iter();
    nodes.all(|node| node.state != NodeState::Alive || node.record.is_complete())
}

#[cfg(test)]
mod tests {
    use super::SeedReply::{Absent, Accepted, Own, Rejected};
    use super::*;

    #[test]
    fn only_a_first_node_starts_without_peers() {
        for (bootstrap, replies, expected) in [
            (Bootstrap::Always, [Absent, Absent], true),
            (Bootstrap::Always, [Own, Accepted], false),
            (Bootstrap::IfSeed, [Own, Absent], true),
            (Bootstrap::IfSeed, [Absent, Absent], false),
            (Bootstrap::Never, [Own, Absent], false),
        ] {
            assert_eq!(
                bootstrap.decide(&replies),
                Ok(expected),
                "{bootstrap:?} {replies:?}"
            );
        }
    }

    #[test]
    fn rejection_is_fatal_unless_another_seed_accepts_the_key() {
        let seed = "10.0.0.1:7400".parse().unwrap();
        let decide = |other| Bootstrap::Always.decide(&[Rejected(seed), other]);

        assert_eq!(decide(Own), Err(KeyRejected(seed)));
        assert_eq!(decide(Absent), Err(KeyRejected(seed)));
        assert_eq!(decide(Accepted), Ok(false));
    }
}
