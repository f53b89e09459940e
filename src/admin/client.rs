//! The admin API's client. Authenticates with the cluster key but does not join the cluster.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::control::Reply;
use starling_cluster::security::{KeyFileError, KeyRing};
use starling_cluster::transport::link::{ClientError, ControlClient};
use starling_cluster::transport::stream::{Context, RpcError, RpcErrorKind, StreamError};
use starling_ids::{EndpointName, RequestId};
use starling_protocol::endpoints;
use thiserror::Error;

use super::message::AdminMessage;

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

impl From<RpcError> for AdminError {
    fn from(error: RpcError) -> Self {
        match error.kind {
            RpcErrorKind::DeadlineExceeded | RpcErrorKind::Unavailable => Self::Unavailable(error),
            _ => Self::Rejected(error),
        }
    }
}

/// Sends a message to the node at `address` (`host:port`), which must reply within 30 s. The
/// timeout includes connecting.
pub async fn call<T: DeserializeOwned>(
    address: &str,
    key_file: &Path,
    message: impl FnOnce(Reply<T>) -> AdminMessage,
    timeout: Duration,
) -> Result<T, AdminError> {
    let (client, time_left) = connect_within(address, key_file, timeout).await?;
    Ok(client.call(message, time_left).await?)
}

/// Has the node at `address` run a command for adapters, weights or their writer. Such a command can
/// take an hour, so it has a stream of its own, which cancels it when the client exits.
pub async fn run_command<T: DeserializeOwned>(
    address: &str,
    key_file: &Path,
    command: &impl Serialize,
    timeout: Duration,
) -> Result<T, AdminError> {
    let body = rmp_serde::to_vec_named(command);
    let body = body.map_err(|error| RpcError::invalid(error.to_string()))?;
    let (client, time_left) = connect_within(address, key_file, timeout).await?;

    let endpoint = endpoints::admin_command();
    let response = call_endpoint(&client, &endpoint, body.into(), time_left).await?;
    starling_codec::decode(&response).map_err(|error| {
        let message = format!("cannot read the reply; the node may run another release: {error}");
        RpcError::internal(message).into()
    })
}

/// Returns the link, and what is left of `timeout`.
async fn connect_within(
    address: &str,
    key_file: &Path,
    timeout: Duration,
) -> Result<(ControlClient, Duration), AdminError> {
    let keys = KeyRing::load(key_file)?;
    let started = Instant::now();
    let connecting = tokio::time::timeout(timeout, connect(address, &keys));
    let client = connecting.await.map_err(|_| AdminError::ConnectTimeout)??;
    Ok((client, timeout.saturating_sub(started.elapsed())))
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
