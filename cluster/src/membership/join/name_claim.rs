//! Claims the node's name before joining, by asking the seeds whether another process (the *owner*)
//! already uses it.
//!
//! An owner whose incarnation (boot counter) is at least this process's may be an earlier process
//! of this node, if the data directory was lost. If such an owner is down, or goes down during the
//! wait, the boot counter is raised above its incarnation. If it stays alive, the claim fails.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use starling_ids::{Incarnation, NodeId};
use starling_platform::net::UdpSocket;
use thiserror::Error;
use tokio::time::{Instant, timeout_at};

use super::boot_counter;
use super::boot_counter::BootCounterError;
use crate::membership::message::{ControlMessage, GossipPayload};
use crate::membership::socket::SealedSocket;
use crate::membership::{Identity, message};
use crate::security::LiveKeyRing;

/// The claim succeeds if no seed responds within this time.
const SEED_TIMEOUT: Duration = Duration::from_millis(600);
/// How long to wait for the owner to be declared down. Exceeds the failure detection time.
const OWNER_DOWN_TIMEOUT: Duration = Duration::from_secs(8);
const QUERY_INTERVAL: Duration = Duration::from_millis(150);

/// Failure to claim the node's name.
#[derive(Debug, Error)]
pub enum NameClaimError {
    /// A live node already uses the name.
    #[error(
        "node {name} already runs at {address} in incarnation {incarnation}; stop it or choose another --name"
    )]
    Taken {
        /// The requested name.
        name: NodeId,
        /// Address of the node that uses the name.
        address: SocketAddr,
        /// Incarnation of the node that uses the name.
        incarnation: Incarnation,
    },
    /// The boot counter could not be raised.
    #[error(transparent)]
    Boot(#[from] BootCounterError),
    /// The gossip socket failed.
    #[error("gossip socket: {0}")]
    Socket(#[from] io::Error),
}

/// Arguments of [`claim`].
#[derive(Debug)]
pub struct NameClaim<'a> {
    /// The gossip socket, already bound.
    pub socket: &'a UdpSocket,
    /// Cluster keys that encrypt the queries.
    pub keys: &'a LiveKeyRing,
    /// The cluster's name.
    pub cluster: &'a str,
    /// Seed addresses to query.
    pub seeds: &'a [SocketAddr],
    /// Name to claim.
    pub node: &'a NodeId,
    /// This node's advertised address.
    pub address: SocketAddr,
    /// Directory that holds the boot counter.
    pub data_dir: &'a Path,
}

/// Increments the boot counter and returns an incarnation higher than any that the seeds report for
/// the name.
pub async fn claim(claim: NameClaim<'_>) -> Result<Incarnation, NameClaimError> {
    let incarnation = boot_counter::increment(claim.data_dir)?;
    let mut seeds = claim.seeds.to_vec();
    seeds.retain(|seed| *seed != claim.address);
    if seeds.is_empty() {
        return Ok(incarnation);
    }

    let mut socket = SealedSocket::new(
        claim.socket,
        claim.keys,
        claim.cluster,
        claim.node,
        incarnation,
    )?;

    let started = Instant::now();
    let mut deadline = started + SEED_TIMEOUT;
    let mut live_owner = None;
    while Instant::now() < deadline {
        match query_owner(&mut socket, &seeds, claim.node).await {
            Some(Some((owner, false))) if owner.incarnation >= incarnation => {
                deadline = started + OWNER_DOWN_TIMEOUT;
                live_owner = Some(owner);
            }
            Some(Some((owner, true))) if owner.incarnation >= incarnation => {
                let raised = boot_counter::raise_above(claim.data_dir, owner.incarnation)?;
                return Ok(raised);
            }
            Some(_) => return Ok(incarnation),
            None => {}
        }
    }

    let Some(owner) = live_owner else {
        return Ok(incarnation);
    };

    let duplicate = Identity::new(claim.node.clone(), claim.address, incarnation);
    notify_owner(&mut socket, &owner, duplicate);
    Err(NameClaimError::Taken {
        name: claim.node.clone(),
        address: owner.address(),
        incarnation: owner.incarnation,
    })
}

/// Notifies `owner` that this process tried to use its name. Sends three copies to tolerate packet
/// loss.
fn notify_owner(socket: &mut SealedSocket, owner: &Identity, duplicate: Identity) {
    match message::encode_control(&ControlMessage::DuplicateName(duplicate)) {
        Ok(payload) => (0..3).for_each(|_| socket.send(owner.address(), &payload)),
        Err(error) => tracing::error!(%error, "failed to encode gossip control message"),
    }
}

/// Queries all seeds once and returns the owner with the highest precedence and whether it is down.
/// Returns `Some(None)` if the name is unused and `None` if no seed responded.
async fn query_owner(
    socket: &mut SealedSocket,
    seeds: &[SocketAddr],
    node: &NodeId,
) -> Option<Option<(Identity, bool)>> {
    match message::encode_control(&ControlMessage::NameLookup(node.clone())) {
        Ok(request) => seeds.iter().for_each(|seed| socket.send(*seed, &request)),
        Err(error) => tracing::error!(%error, "failed to encode gossip control message"),
    }

    let deadline = Instant::now() + QUERY_INTERVAL;
    let mut best: Option<Option<(Identity, bool)>> = None;
    while let Ok((_, payload)) = timeout_at(deadline, socket.receive()).await {
        let Ok(GossipPayload::Control(ControlMessage::NameOwner(name, owner))) =
            message::decode(&payload)
        else {
            continue;
        };
        if name != *node {
            continue;
        }

        let better = match (&best, &owner) {
            (Some(Some((current, _))), Some((candidate, _))) => candidate.supersedes(current),
            (Some(Some(_)), None) => false,
            _ => true,
        };
        if better {
            best = Some(owner);
        }
    }

    best
}
