//! The messages that one node's membership actor sends to another's when UDP does not suffice.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use starling_ids::NodeId;
use tokio::sync::oneshot;

use super::actor::MembershipMsg;
use crate::control::{EncodedReply, Inbox, RemoteMessage, Reply};
use crate::error::RpcError;
use crate::supervision::Handle;

/// Two processes may claim one name, and sessions know peers by name. So each message carries the
/// address of the member that it is meant for.
#[derive(Serialize, Deserialize)]
pub(crate) enum MembershipMessage {
    /// Checks that the member is alive.
    Ping(SocketAddr, Reply<()>),
    /// One round trip of a push/pull sync.
    PushPull(SocketAddr, ByteBuf, Reply<ByteBuf>),
}

impl RemoteMessage for MembershipMessage {
    const ACTOR: &'static str = "membership";
}

pub(crate) struct MembershipInbox {
    pub(super) actor: Handle<MembershipMsg>,
    /// This node's advertised address.
    pub(super) address: SocketAddr,
}

impl Inbox for MembershipInbox {
    type Message = MembershipMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: MembershipMessage,
    ) -> Result<EncodedReply, RpcError> {
        match message {
            MembershipMessage::Ping(to, reply) => {
                check_destination(self.address, to)?;
                reply.with(&())
            }
            MembershipMessage::PushPull(to, request, reply) => {
                check_destination(self.address, to)?;
                let (response_tx, response_rx) = oneshot::channel();
                let request = request.into_vec().into();
                self.actor
                    .cast(MembershipMsg::ServePushPull(request, response_tx))?;
                let lost = |_| RpcError::unavailable("membership is busy or was restarted");
                let response = response_rx.await.map_err(lost)??;
                reply.with(&ByteBuf::from(Vec::from(response)))
            }
        }
    }
}

fn check_destination(local: SocketAddr, to: SocketAddr) -> Result<(), RpcError> {
    // An encoded IPv6 address has no scope.
    if (to.ip(), to.port()) == (local.ip(), local.port()) {
        return Ok(());
    }
    let message = format!("a message for the member at {to} was received at {local}");
    Err(RpcError::invalid(message))
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn message_for_another_address_is_rejected() {
        let [local, other]: [SocketAddr; 2] =
            ["10.0.0.1:7", "[fe80::1]:7"].map(|text| text.parse().expect("address"));
        assert_eq!(check_destination(local, local), Ok(()));
        assert_eq!(check_destination(other, other), Ok(()));
        assert!(check_destination(local, other).is_err());
        assert!(check_destination(local, SocketAddr::new(local.ip(), 8)).is_err());
    }

    #[test]
    fn golden_membership_messages() {
        let messages = json!([
            {"Ping": ["10.0.0.1:7400", null]},
            {"PushPull": ["[fd00::1]:7400", "a", null]},
        ]);
        Fixtures::check("membership", |fixtures| {
            fixtures.named::<Vec<MembershipMessage>>("messages", messages);
        });
    }
}
