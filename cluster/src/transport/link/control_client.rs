//! Control-plane access for non-member clients such as the CLI.
//!
//! [`ControlClient`] opens a link (a multiplexed TLS connection) to any node. There,
//! [`ControlEndpoint`] hands its messages to the inboxes that members reach over `ractor_cluster`
//! sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use starling_ids::{EndpointName, Incarnation, NameError, NodeId, RequestId};
use thiserror::Error;
use tokio::task::JoinSet;

use super::handshake::{HandshakeError, client_handshake};
use super::io;
use super::mux::{Mux, OpenError};
use super::timeouts::LinkTimeouts;
use crate::control::{ControlPlane, RemoteMessage, Reply, decode_reply, encode_message};
use crate::error::{RpcError, StreamError};
use crate::limits;
use crate::security::{Alpn, ClusterTls, LiveKeyRing, TlsError};
use crate::supervision::TaskSpawner;
use crate::transport::stream::{Context, Endpoints, IncomingStream, OpenedStream, StreamHandler};
use crate::transport::wire::{CloseReason, Hello, OpenHeader, PeerKind};

/// Endpoint that receives the messages of clients on every node.
pub const CONTROL_ENDPOINT: &str = "starling/node/control";

/// Error from connecting to a node.
#[derive(Debug, Error)]
pub enum ClientError {
    /// A built-in name failed validation, which indicates a bug.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The TLS connection failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The exchange of `Hello` frames after the TLS handshake failed.
    #[error(transparent)]
    Handshake(Box<dyn std::error::Error + Send + Sync>),
    /// The node's release is too old or too new. The message names both releases.
    #[error("{0}")]
    Incompatible(String),
}

impl ClientError {
    fn from_handshake(error: HandshakeError) -> Self {
        match error {
            // A client claims no identity and names no target, so only negotiation can fail.
            HandshakeError::Rejected(CloseReason::Rejected(reason))
            | HandshakeError::RejectedByPeer(CloseReason::Rejected(reason)) => {
                Self::Incompatible(reason)
            }
            error => Self::Handshake(error.into()),
        }
    }
}

/// A link to one node. Dropping it closes the link.
#[derive(Debug)]
pub struct ControlClient {
    mux: Arc<Mux>,
    control: EndpointName,
    _tasks: JoinSet<()>,
}

impl ControlClient {
    /// Connects to the node at `address`, which must accept one of `keys`.
    pub async fn connect(
        address: SocketAddr,
        keys: impl Into<LiveKeyRing>,
    ) -> Result<Self, ClientError> {
        let name = NodeId::new("client")?;
        let tls = ClusterTls::new(keys, &name)?;
        let connection = tls
            .connect(address, None, Alpn::Link, limits::DIAL_TIMEOUT)
            .await?;

        let software = concat!("starling ", env!("CARGO_PKG_VERSION")).to_owned();
        let hello = Hello::new(PeerKind::Client, name, Incarnation(0), software);
        let link = client_handshake(connection, &hello)
            .await
            .map_err(ClientError::from_handshake)?;

        let handlers = TaskSpawner::closed(0);
        let mux = Mux::new(&link.peer, link.is_dialer, Endpoints::default(), handlers);
        // Disable the idle timeout: the link stays open until the client is dropped.
        let timeouts = LinkTimeouts {
            idle_timeout: Duration::from_secs(u64::from(u32::MAX)),
            ..LinkTimeouts::default()
        };

        let mut tasks = JoinSet::new();
        for task in io::loops(&mux, link.connection, link.decoder, timeouts) {
            let mux = mux.clone();
            tasks.spawn(async move { mux.terminate(&task.await) });
        }

        Ok(Self {
            mux,
            control: EndpointName::new(CONTROL_ENDPOINT)?,
            _tasks: tasks,
        })
    }

    /// Returns the name of the connected node.
    pub fn node(&self) -> &NodeId {
        &self.mux.peer
    }

    /// Returns the incarnation of the connected node.
    pub fn incarnation(&self) -> Incarnation {
        self.mux.incarnation
    }

    /// Sends a message to its actor on the node, and waits up to `timeout` for the reply. Links
    /// limit that wait to [`limits::STREAM_INACTIVITY_TIMEOUT`].
    pub async fn call<M: RemoteMessage, T: DeserializeOwned>(
        &self,
        message: impl FnOnce(Reply<T>) -> M,
        timeout: Duration,
    ) -> Result<T, RpcError> {
        let context = Context::new(RequestId(rand::random()), timeout);
        let request = encode_request(M::ACTOR, &encode_message(message)?)?;
        match self.open(&self.control, context, request).await {
            Ok(opened) => decode_reply(&opened.reply),
            Err(StreamError::Rejected(error)) => Err(error),
            Err(StreamError::Deadline) => Err(RpcError::deadline_exceeded(format!(
                "message to the `{}` actor timed out",
                M::ACTOR
            ))),
            Err(error) => Err(RpcError::unavailable(error.to_string())),
        }
    }

    /// Opens a stream to an endpoint of the node.
    pub async fn open(
        &self,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        let endpoint = endpoint.clone();
        let opened = self.mux.open(OpenHeader { endpoint, context }, body).await;
        opened.map_err(|error| match error {
            OpenError::Stream(error) => error,
            OpenError::Closed => StreamError::Broken("the node closed the link".to_owned()),
        })
    }
}

/// Encodes a request as `actor name length (1 B) | actor name | message`.
fn encode_request(actor: &str, body: &[u8]) -> Result<Bytes, RpcError> {
    let Ok(length) = u8::try_from(actor.len()) else {
        return Err(RpcError::invalid("actor name exceeds 255 bytes"));
    };
    Ok([&[length], actor.as_bytes(), body].concat().into())
}

fn decode_request(encoded: &Bytes) -> Option<(&str, Bytes)> {
    let name_end = 1 + usize::from(*encoded.first()?);
    let actor = std::str::from_utf8(encoded.get(1..name_end)?).ok()?;
    Some((actor, encoded.slice(name_end..)))
}

/// Passes a client's message to its inbox. The accept frame carries the reply, and the reject
/// frame carries an error.
#[derive(Debug)]
pub struct ControlEndpoint(pub ControlPlane);

impl StreamHandler for ControlEndpoint {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let control = self.0.clone();
        Box::pin(async move {
            let Some((actor, body)) = decode_request(&incoming.body) else {
                incoming
                    .acceptor
                    .reject(RpcError::invalid("not a control message"));
                return;
            };
            let timeout = incoming.context.open_timeout();
            let sending = control.send_local(actor, incoming.peer, body.to_vec(), timeout);
            match sending.await {
                Ok(reply) => {
                    if let Some((tx, _rx)) = incoming.acceptor.accept(reply.into()) {
                        tx.end();
                    }
                }
                Err(error) => incoming.acceptor.reject(error),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_encoding_round_trips() {
        let encoded = encode_request("a/b", b"body").unwrap();
        assert_eq!(
            decode_request(&encoded),
            Some(("a/b", Bytes::from_static(b"body")))
        );
        for bad in [&b""[..], &[5, b'a'], &[1, 0xff]] {
            assert_eq!(decode_request(&Bytes::copy_from_slice(bad)), None);
        }
        assert!(encode_request(&"x".repeat(256), b"").is_err());
    }
}
