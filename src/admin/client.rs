//! Admin RPC client. Authenticates with the cluster key but does not join the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_cluster::security::{KeyFileError, KeyRing};
use starling_cluster::transport::link::{ClientError, ControlClient};
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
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
    let response = client.call(op, Bytes::from(body), remaining).await;
    response.map_err(|error| match error.kind {
        RpcErrorKind::DeadlineExceeded | RpcErrorKind::Unavailable => {
            AdminError::Unavailable(error)
        }
        _ => AdminError::Rejected(error),
    })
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
