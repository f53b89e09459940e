//! The messages with which the replicas of the desired state bring each other up to date.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, LARGE_MESSAGE_BYTES, RemoteMessage, Reply};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::NodeId;
use starling_platform::thread::spawn_blocking;
use starling_protocol::desired_state::{Change, DesiredState, Revision};

use super::DesiredStore;

const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Every message is idempotent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReplicaMessage {
    /// Returns the replica's state.
    Pull(Reply<Offer>),
    /// Drops the unconfirmed state of the writer with this ID, which is from another cluster.
    Discard(u64, Reply<()>),
    /// Applies a change to the state of a revision. Returns false if the replica lacks that state.
    Apply(Revision, Box<Change>, Reply<bool>),
    /// Adopts a whole state, if it is newer.
    Replace(Box<DesiredState>, Reply<()>),
}

impl RemoteMessage for ReplicaMessage {
    const ACTOR: &'static str = "replica";
    // A whole state lists thousands of adapters.
    const MAX_BYTES: usize = LARGE_MESSAGE_BYTES;
}

/// The reply to a pull.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) state: DesiredState,
    /// See [`super::Restoration::Unconfirmed`].
    pub(super) is_unconfirmed: bool,
}

/// Sends a message to the replica of `node`. Replicas talk as soon as their nodes meet, which is
/// when both may dial at once and one of the two sessions closes, so a lost message is sent again.
pub(super) async fn send<T: DeserializeOwned>(
    mesh: &Mesh,
    node: &NodeId,
    message: impl FnOnce(Reply<T>) -> ReplicaMessage + Copy,
) -> Result<T, RpcError> {
    match mesh.call(node, message, CALL_TIMEOUT).await {
        Err(error) if error.kind == RpcErrorKind::Unavailable => {}
        result => return result,
    }
    mesh.call(node, message, CALL_TIMEOUT).await
}

pub(super) struct ReplicaInbox(pub(super) Arc<DesiredStore>);

impl Inbox for ReplicaInbox {
    type Message = ReplicaMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: ReplicaMessage,
    ) -> Result<EncodedReply, RpcError> {
        let store = self.0.clone();
        match message {
            ReplicaMessage::Pull(reply) => reply.with(&Offer {
                state: DesiredState::clone(&store.get()),
                is_unconfirmed: store.is_unconfirmed(),
            }),
            ReplicaMessage::Discard(writer_id, reply) => {
                let discarded = spawn_blocking(move || store.discard(writer_id)).await;
                let discarded = discarded.unwrap_or_else(|error| Err(error.into()));
                discarded.map_err(|error| RpcError::unavailable(error.to_string()))?;
                reply.with(&())
            }
            ReplicaMessage::Apply(revision, change, reply) => {
                let is_applied = store.receive(revision, *change).await;
                reply.with(&is_applied)
            }
            ReplicaMessage::Replace(state, reply) => {
                store.follow(*state).await;
                reply.with(&())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn golden_replica_messages() {
        let revision = json!({"term": 1, "counter": 2, "writer_id": 3});
        let messages = json!([
            {"Pull": null},
            {"Discard": [4, null]},
            {"Apply": [revision, {"Adapter": ["a", null]}, null]},
        ]);
        Fixtures::check("replica", |fixtures| {
            fixtures.named::<Vec<ReplicaMessage>>("messages", messages);
        });
    }
}
