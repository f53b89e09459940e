//! The endpoints and messages of keyed actors.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{EndpointName, LabelSelector, NameError, NodeId};

const MAX_KEY_BYTES: usize = 256;

/// The endpoints of one kind.
#[derive(Debug, Clone)]
pub(super) struct KindEndpoints {
    /// Takes a [`KeyedRequest`]. Listed in service discovery.
    pub(super) requests: EndpointName,
    /// Takes a key, and responds once the node has no activation of it.
    pub(super) handover: EndpointName,
    /// Takes a [`ListRequest`], and streams [`ActorInfo`]s.
    pub(super) list: EndpointName,
}

impl KindEndpoints {
    pub(super) const PREFIX: &str = "starling/actors/";

    pub(super) fn new(kind: &str) -> Result<Self, NameError> {
        let name = |prefix: &str| {
            EndpointName::new(&format!("{prefix}{kind}")).map_err(|_| NameError {
                field: "actor kind",
                value: kind.chars().take(80).collect(),
                rule: NodeId::rule(),
            })
        };
        Ok(Self {
            requests: name(Self::PREFIX)?,
            handover: name("starling/handover/")?,
            list: name("starling/list/")?,
        })
    }

    pub(super) fn kind(&self) -> &str {
        &self.requests.as_str()[Self::PREFIX.len()..]
    }
}

/// The frames that a caller expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CallMode {
    /// The handler's return value.
    Call,
    /// The replies that the handler emits.
    Stream,
    /// None: the stream ends once the message is queued.
    Send,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyedRequest {
    pub(super) key: String,
    pub(super) selector: LabelSelector,
    pub(super) mode: CallMode,
    /// The actor's request, as MessagePack.
    pub(super) body: Bytes,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ListRequest {
    /// Restricts the list to one key.
    pub(super) key: Option<String>,
    /// Asks for the contents of the store instead of the host's activations.
    pub(super) saved: bool,
}

/// A keyed actor that is active or has saved state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ActorInfo {
    /// The actor's key.
    pub key: String,
    /// The node on which the actor is active.
    pub host: Option<NodeId>,
    /// The number of requests in its mailbox.
    pub queued: usize,
    /// The method that is running; see [`Actor::method_name`](crate::Actor::method_name).
    pub running: Option<String>,
    /// The size of its saved state.
    pub state_bytes: Option<usize>,
    /// When its next reminder is due, in seconds since the Unix epoch.
    pub next_reminder: Option<u64>,
}

pub(super) fn check_key(key: &str) -> Result<(), RpcError> {
    if key.len() > MAX_KEY_BYTES {
        let message = format!("an actor key may have at most {MAX_KEY_BYTES} bytes; hash it first");
        return Err(RpcError::invalid(message));
    }
    Ok(())
}

/// The error of a request that did not run, because another node owns its key.
pub(super) fn not_owner() -> RpcError {
    RpcError::new(
        RpcErrorKind::StaleIncarnation,
        "the actor is on another node",
    )
}

pub(super) fn is_not_owner(error: &RpcError) -> bool {
    error.kind == RpcErrorKind::StaleIncarnation
}
