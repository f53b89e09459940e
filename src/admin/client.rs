//! Admin RPC client. Authenticates with the cluster key but does not join the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_cluster::security::KeyRing;
use starling_cluster::transport::link::ControlClient;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use thiserror::Error;

/// An error from an admin call.
#[derive(Debug, Error)]
pub enum AdminError {
    /// The key file is unreadable or invalid.
    #[error("{0}")]
    Key(String),
    /// The node is unavailable, timed out or does not accept the key.
    #[error("{0}")]
    Unreachable(String),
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
    let keys = KeyRing::load(key_file).map_err(|error| AdminError::Key(error.to_string()))?;
    let started = Instant::now();
    let connecting = tokio::time::timeout(timeout, connect(address, &keys));
    let client = connecting
        .await
        .map_err(|_| AdminError::Unreachable("connection timed out".to_owned()))??;
    let remaining = timeout.saturating_sub(started.elapsed());
    let response = client.call(op, Bytes::from(body), remaining).await;
    response.map_err(|error| match error.kind {
        RpcErrorKind::DeadlineExceeded | RpcErrorKind::Unavailable => {
            AdminError::Unreachable(error.message)
        }
        _ => AdminError::Rejected(error),
    })
}

/// Resolves `address` and tries each result in order.
async fn connect(address: &str, keys: &KeyRing) -> Result<ControlClient, AdminError> {
    let resolved = tokio::net::lookup_host(address).await;
    let resolved = resolved.map_err(|error| AdminError::Unreachable(error.to_string()))?;
    let mut reason = "host name resolved to no addresses".to_owned();
    for address in resolved {
        match ControlClient::connect(address, keys).await {
            Ok(client) => return Ok(client),
            Err(error) => reason = error.to_string(),
        }
    }
    Err(AdminError::Unreachable(reason))
}
