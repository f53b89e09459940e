//! Wire types and errors for spawning and stopping remote actors.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use starling_cluster::control::{RemoteMessage, Reply};
use starling_cluster::supervision::{Restart, SupervisorError};
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{EndpointName, Incarnation, NameError, NodeId};
use thiserror::Error;

use super::link_owners::Owner;

/// An actor's endpoint is this prefix followed by its name.
pub(crate) const ACTOR_ENDPOINT_PREFIX: &str = "starling/program/";

/// Precedes a request whose replies are streamed. No MessagePack value starts with this byte.
pub(crate) const STREAM_MARKER: u8 = 0xc1;

/// Maximum number of SDK actors per node.
pub(super) const MAX_ACTORS: usize = 16_384;

/// Error returned when spawning an actor fails.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SpawnError {
    /// The actor name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The name is already in use, or the supervisor is not running.
    #[error(transparent)]
    Supervise(#[from] SupervisorError),
    /// The node has reached its actor limit.
    #[error("node has reached its limit of {MAX_ACTORS} SDK actors")]
    Full,
    /// The actor failed to start, or the target node rejected the request or was unreachable.
    #[error(transparent)]
    Rejected(#[from] RpcError),
}

/// A message to a node's [spawner](super::spawner).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum SpawnerMessage {
    /// Spawns an actor, and replies with the node's incarnation, which callers need to reach it.
    Spawn(SpawnRequest, Reply<Incarnation>),
    /// Stops the actor of this name, and replies whether there was one.
    Stop(String, Reply<bool>),
}

impl RemoteMessage for SpawnerMessage {
    const ACTOR: &'static str = "spawner";
}

/// A remote spawn request. `id` is an idempotency key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SpawnRequest {
    pub(crate) factory: String,
    pub(crate) name: String,
    pub(crate) id: u64,
    #[serde(with = "WireRestart")]
    pub(crate) restart: Restart,
    pub(crate) args: ByteBuf,
    /// The actor or node whose exit stops the new actor. `None` if the new actor outlives its
    /// spawner.
    pub(crate) owner: Option<Owner>,
}

/// Serializable form of [`Restart`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "Restart")]
enum WireRestart {
    Permanent,
    Transient,
    Temporary,
}

/// Returns the endpoint on which an actor receives remote messages.
pub(crate) fn actor_endpoint(name: &str) -> Result<EndpointName, NameError> {
    EndpointName::new(&format!("{ACTOR_ENDPOINT_PREFIX}{name}")).map_err(|_| NameError {
        field: "actor name",
        value: name.chars().take(80).collect(),
        rule: NodeId::rule(),
    })
}

impl From<SpawnError> for RpcError {
    fn from(error: SpawnError) -> Self {
        let kind = match &error {
            SpawnError::Rejected(rpc_error) => return rpc_error.clone(),
            SpawnError::Name(_) | SpawnError::Supervise(SupervisorError::Duplicate(_)) => {
                RpcErrorKind::Invalid
            }
            SpawnError::Full => RpcErrorKind::Overloaded,
            SpawnError::Supervise(SupervisorError::Unavailable(_)) => RpcErrorKind::Unavailable,
            SpawnError::Supervise(_) => RpcErrorKind::Internal,
        };
        RpcError::new(kind, error.to_string())
    }
}
