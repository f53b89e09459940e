//! Handshake of a link (a multiplexed connection between nodes). After TLS, both ends exchange
//! `Hello` frames and verify protocol version and identity.
//!
//! A rejected dialer receives the reason in a `Goodbye` frame. The exchange must finish within
//! [`limits::HANDSHAKE_TIMEOUT`].

use bytes::BytesMut;
use starling_metrics::Metric;
use thiserror::Error;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::limits;
use crate::security::{ClusterTls, Connection, TlsError};
use crate::supervision::SupervisorError;
use crate::transport::wire::{
    CloseReason, Decoder, Frame, Hello, PeerKind, WireError, encode, negotiate_version,
};

/// A connection that has completed the handshake.
pub(crate) struct EstablishedLink {
    pub(crate) connection: Connection,
    /// May hold bytes received after the peer's `Hello`.
    pub(crate) decoder: Decoder,
    pub(crate) peer: Hello,
    pub(crate) is_dialer: bool,
}

#[derive(Debug, Error)]
pub(crate) enum HandshakeError {
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("connection lost during handshake: {0}")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("handshake timed out after {:?}", limits::HANDSHAKE_TIMEOUT)]
    Timeout,
    #[error("node was declared down, restarted or changed address")]
    TargetChanged,
    #[error("handshake rejected by peer: {0}")]
    RejectedByPeer(CloseReason),
    #[error("handshake rejected: {0}")]
    Rejected(CloseReason),
    #[error("expected a hello frame")]
    UnexpectedFrame,
    #[error("failed to start the link: {0}")]
    Start(#[from] SupervisorError),
}

/// Sends the local `Hello`, then reads and validates the peer's.
pub(crate) async fn client_handshake(
    mut connection: Connection,
    local: &Hello,
) -> Result<EstablishedLink, HandshakeError> {
    let exchange = async {
        let mut decoder = Decoder::default();
        write_frame(&mut connection, &Frame::Hello(Box::new(local.clone()))).await?;
        let peer = read_hello(&mut connection, &mut decoder).await?;
        negotiate_version(local, &peer).map_err(|error| HandshakeError::Rejected(error.into()))?;
        Ok::<_, HandshakeError>((decoder, peer))
    };
    let (decoder, peer) = timeout(limits::HANDSHAKE_TIMEOUT, exchange)
        .await
        .map_err(|_| HandshakeError::Timeout)??;
    Ok(EstablishedLink {
        connection,
        decoder,
        peer,
        is_dialer: true,
    })
}

/// Validates the peer's `Hello`, then replies. `admit` can reject the peer based on service
/// discovery state.
pub(crate) async fn server_handshake(
    mut connection: Connection,
    tls: &ClusterTls,
    local: &Hello,
    admit: impl Fn(&Hello) -> Result<(), CloseReason>,
) -> Result<EstablishedLink, HandshakeError> {
    let exchange = async {
        let mut decoder = Decoder::default();
        let peer = read_hello(&mut connection, &mut decoder).await?;
        if let Err(reason) =
            validate_peer(tls, &connection, local, &peer).and_then(|()| admit(&peer))
        {
            if matches!(reason, CloseReason::Stale { .. }) {
                metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "link")
                    .increment(1);
            }
            write_frame(&mut connection, &Frame::Goodbye(reason.clone())).await?;
            connection.shutdown().await?;
            return Err(HandshakeError::Rejected(reason));
        }

        write_frame(&mut connection, &Frame::Hello(Box::new(local.clone()))).await?;
        Ok::<_, HandshakeError>((decoder, peer))
    };

    let (decoder, peer) = timeout(limits::HANDSHAKE_TIMEOUT, exchange)
        .await
        .map_err(|_| HandshakeError::Timeout)??;
    Ok(EstablishedLink {
        connection,
        decoder,
        peer,
        is_dialer: false,
    })
}

fn validate_peer(
    tls: &ClusterTls,
    connection: &Connection,
    local: &Hello,
    peer: &Hello,
) -> Result<(), CloseReason> {
    negotiate_version(local, peer)?;
    let reject = |reason| Err(CloseReason::Rejected(reason));
    if peer.party == PeerKind::Node && !tls.is_node(connection, &peer.node) {
        return reject(format!("certificate does not belong to node {}", peer.node));
    }
    if peer.party == PeerKind::Node && peer.node == local.node {
        return reject(format!("both nodes are named {}", peer.node));
    }
    match &peer.target {
        Some((node, _)) if *node != local.node => {
            reject(format!("this is node {}, not {node}", local.node))
        }
        Some((_, incarnation)) if *incarnation != local.incarnation => Err(CloseReason::Stale {
            current: local.incarnation,
        }),
        _ => Ok(()),
    }
}

async fn write_frame(connection: &mut Connection, frame: &Frame) -> std::io::Result<()> {
    let mut bytes = BytesMut::new();
    encode(frame, &mut bytes);
    connection.write_all(&bytes).await?;
    connection.flush().await
}

async fn read_hello(
    connection: &mut Connection,
    decoder: &mut Decoder,
) -> Result<Hello, HandshakeError> {
    loop {
        match decoder.decode()? {
            Some(Frame::Hello(hello)) => return Ok(*hello),
            Some(Frame::Goodbye(reason)) => return Err(HandshakeError::RejectedByPeer(reason)),
            Some(_) => return Err(HandshakeError::UnexpectedFrame),
            None => {
                if connection.read_buf(decoder.buffer()).await? == 0 {
                    return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into());
                }
            }
        }
    }
}
