//! Wire types, operation names and errors for spawning and stopping remote actors.

use serde::Deserialize;
use serde::Serialize;
use serde_bytes::ByteBuf;
use starling_ids::EndpointName;
use starling_ids::NameError;
use thiserror::Error;
use super::owner::Owner;
use starling_cluster::supervision::Restart;
use starling_cluster::supervision::SuperviseError;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;

/// Starts an actor on the node asked.
pub(crate) const OP_SPAWN: &str = "program/spawn";

/// Stops one.
pub(crate) const OP_STOP: &str = "program/stop";

/// Actors of programs on one node.
pub(super) const ACTORS_MAX: usize = 16_384;

/// Why an actor was not started.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SpawnError {
    /// The name cannot be one.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The supervisor said no: the name is taken, or the start failed.
    #[error(transparent)]
    Supervise(#[from] SuperviseError),
    /// Too many.
    #[error("{ACTORS_MAX} actors of programs run on this node already")]
    Full,
    /// The other node said no, or could not be asked.
    #[error(transparent)]
    Refused(#[from] Fault),
}

/// What another node asks for. The id makes a repeated question start one actor.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SpawnRequest {
    pub(crate) factory: String,
    pub(crate) name: String,
    pub(crate) id: u64,
    pub(crate) restart: Again,
    pub(crate) args: ByteBuf,
    /// Who it ends with; none for a detached one.
    #[serde(default)]
    pub(crate) owner: Option<Owner>,
}

/// [`Restart`] as it crosses the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Again {
    Permanent,
    Transient,
    Temporary,
}

impl From<Restart> for Again {
    fn from(restart: Restart) -> Self {
        match restart {
            Restart::Permanent => Self::Permanent,
            Restart::Transient => Self::Transient,
            Restart::Temporary => Self::Temporary,
        }
    }
}

/// Where an actor is asked by other nodes.
pub(crate) fn endpoint_of(name: &str) -> Result<EndpointName, NameError> {
    EndpointName::new(&format!("starling/program/{name}")).map_err(|_| {
        let value = name.chars().take(80).collect();
        NameError { field: "actor name", value, rule: "1 to 48 of a-z 0-9 . _ -, beginning with a letter or digit" }
    })
}

impl From<SpawnError> for Fault {
    fn from(error: SpawnError) -> Self {
        let kind = match &error {
            SpawnError::Refused(fault) => return fault.clone(),
            SpawnError::Name(_) | SpawnError::Supervise(SuperviseError::Duplicate(_)) => FaultKind::Invalid,
            SpawnError::Full => FaultKind::Overloaded,
            SpawnError::Supervise(SuperviseError::Unavailable(_)) => FaultKind::Unavailable,
            SpawnError::Supervise(_) => FaultKind::Internal,
        };
        Fault::new(kind, error.to_string())
    }
}

impl From<Again> for Restart {
    fn from(again: Again) -> Self {
        match again {
            Again::Permanent => Self::Permanent,
            Again::Transient => Self::Transient,
            Again::Temporary => Self::Temporary,
        }
    }
}
