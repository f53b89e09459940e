//! Admin RPC client. Authenticates with the cluster key but does not join the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_cluster::security::{KeyFileError, KeyRing};
use starling_cluster::transport::link::{ClientError, ControlClient};
use starling_cluster::transport::stream::{Context, RpcError, RpcErrorKind, StreamError};
use starling_ids::{EndpointName, RequestId};
use thiserror::Error;

/// An error from an admin call.
#[derive(Debug, Error)]
pub enum AdminError {
    /// The key file is unreadable or invalid.
    #[error(transparent)]
    Key(#[from] KeyFileError),
    /// The node's address cannot be resolved.
    #[error(transparent)]
    Resolve(#[from] std::io::Error),
    /// The node's host name has no address.
    #[error("host name resolved to no addresses")]
    NoAddress,
    /// The node refused the connection or the key.
    #[error(transparent)]
    Connect(#[from] ClientError),
    /// Connecting took longer than the call's timeout.
    #[error("connection timed out")]
    ConnectTimeout,
    /// The call timed out, or the node became unavailable.
    #[error("{}", .0.message)]
    Unavailable(RpcError),
    /// The node returned an error.
    #[error("{0}")]
    Rejected(RpcError),
}

/// Calls `op` on the node at `address` (`host:port`). The timeout includes connecting.
///
/// `op` is a control operation, which must answer within 30 s, or a unary endpoint.
pub async fn call(
    address: &str,
    key_file: &Path,
    op: &str,
    body: Vec<u8>,
    timeout: Duration,
) -> Result<Bytes, AdminError> {
    let keys = KeyRing::load(key_file)?;
    let started = Instant::now();
    let connecting = tokio::time::timeout(timeout, connect(address, &keys));
    let client = connecting.await.map_err(|_| AdminError::ConnectTimeout)??;

    let remaining = timeout.saturating_sub(started.elapsed());
    let response = match EndpointName::new(op) {
        Ok(endpoint) => call_endpoint(&client, &endpoint, body.into(), remaining).await,
        Err(_) => client.call(op, body.into(), remaining).await,
    };
    response.map_err(|error| match error.kind {
        RpcErrorKind::DeadlineExceeded | RpcErrorKind::Unavailable => {
            AdminError::Unavailable(error)
        }
        _ => AdminError::Rejected(error),
    })
}

async fn call_endpoint(
    client: &ControlClient,
    endpoint: &EndpointName,
    body: Bytes,
    timeout: Duration,
) -> Result<Bytes, RpcError> {
    let to_rpc_error = |error: StreamError| match error {
        StreamError::Rejected(error) | StreamError::Failed(error) => error,
        error => RpcError::unavailable(error.to_string()),
    };

    let context = Context::new(RequestId(rand::random()), timeout);
    let opening = client.open(endpoint, context, body);
    let mut stream = opening.await.map_err(to_rpc_error)?;
    if !stream.reply.is_empty() {
        return Ok(stream.reply);
    }

    // A slow handler accepts the stream first, and is silent until it responds.
    stream.rx.set_inactivity_timeout(None);
    let frame = stream.rx.recv().await.transpose().map_err(to_rpc_error)?;
    frame.ok_or_else(|| RpcError::internal("the node sent no response"))
}

/// Resolves `address` and tries each result in order.
async fn connect(address: &str, keys: &KeyRing) -> Result<ControlClient, AdminError> {
    let mut failure = AdminError::NoAddress;
    for address in tokio::net::lookup_host(address).await? {
        match ControlClient::connect(address, keys).await {
            Ok(client) => return Ok(client),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}
