//! Key ring exchange: two nodes compare their versioned lists of cluster keys and adopt the newer
//! one.
//!
//! Rings are sent only over mutually authenticated TLS. The ring parser limits their size.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::NodeId;
use starling_platform::thread::spawn_blocking;

use super::status::KeyRingSummary;
use crate::control::{ControlPlane, EncodedReply, Inbox, RemoteMessage, Reply};
use crate::error::RpcError;
use crate::security::{KeyRing, LiveKeyRing, SecretText, TlsError};
use crate::transport::link::{ClientError, ControlClient};

pub(super) const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Compares two nodes' rings.
#[derive(Serialize, Deserialize)]
pub(crate) struct KeyExchange(ExchangeRequest, Reply<ExchangeResponse>);

impl RemoteMessage for KeyExchange {
    const ACTOR: &'static str = "keys";
}

#[derive(Serialize, Deserialize)]
struct ExchangeRequest {
    current: KeyRingSummary,
    /// The serialized ring, if the sender is pushing it.
    ring: Option<SecretText>,
}

#[derive(Serialize, Deserialize)]
struct ExchangeResponse {
    before: KeyRingSummary,
    after: KeyRingSummary,
    /// The responder's ring, if it supersedes the requester's.
    ring: Option<SecretText>,
    /// Set if the responder adopted the ring but failed to write its key file.
    persist_error: Option<String>,
}

/// The peer's ring before and after an exchange.
#[derive(Debug)]
pub(super) struct ExchangeOutcome {
    pub(super) before: KeyRingSummary,
    pub(super) after: KeyRingSummary,
    pub(super) persist_error: Option<String>,
}

/// Replies to key exchanges with the node's ring, and adopts newer ones.
pub(crate) struct KeyInbox(pub(crate) LiveKeyRing);

impl Inbox for KeyInbox {
    type Message = KeyExchange;

    async fn receive(&self, from: NodeId, message: KeyExchange) -> Result<EncodedReply, RpcError> {
        let KeyExchange(request, reply) = message;
        reply.with(&handle_request(&self.0, &from, request).await?)
    }
}

async fn handle_request(
    keys: &LiveKeyRing,
    from: &NodeId,
    request: ExchangeRequest,
) -> Result<ExchangeResponse, RpcError> {
    let malformed = || RpcError::invalid("malformed key exchange request");
    let before = KeyRingSummary::from(&*keys.ring());
    let mut persist_error = None;
    if let Some(text) = &request.ring {
        let incoming = KeyRing::parse(text.as_str()).map_err(|_| malformed())?;
        tracing::debug!(%from, %incoming, current = %before, "received key ring");
        persist_error = adopt(keys, incoming).await?;
    }
    let ring = keys.ring();
    let after = KeyRingSummary::from(&*ring);
    let newer = after
        .supersedes(&request.current)
        .then(|| ring.to_secret_text());
    Ok(ExchangeResponse {
        before,
        after,
        ring: newer,
        persist_error,
    })
}

/// Adopts `incoming` if it is newer. Returns the error message if persisting it failed.
async fn adopt(keys: &LiveKeyRing, incoming: KeyRing) -> Result<Option<String>, RpcError> {
    let keys = keys.clone();
    let adopted = spawn_blocking(move || keys.adopt(incoming)).await;
    let adopted = adopted.map_err(|error| RpcError::internal(error.to_string()))?;
    Ok(adopted.err().map(|error| error.to_string()))
}

/// Builds an exchange request, which includes the secret keys only if `push` is set.
fn build_request(keys: &LiveKeyRing, push: bool) -> ExchangeRequest {
    let ring = keys.ring();
    ExchangeRequest {
        current: KeyRingSummary::from(&*ring),
        ring: push.then(|| ring.to_secret_text()),
    }
}

/// Adopts the response's ring if it is newer.
async fn handle_response(
    keys: &LiveKeyRing,
    response: ExchangeResponse,
) -> Result<ExchangeOutcome, RpcError> {
    let malformed = || RpcError::invalid("malformed key exchange response");
    if let Some(text) = response.ring {
        let incoming = KeyRing::parse(text.as_str()).map_err(|_| malformed())?;
        // Persistence errors are already logged.
        adopt(keys, incoming).await?;
    }
    Ok(ExchangeOutcome {
        before: response.before,
        after: response.after,
        persist_error: response.persist_error,
    })
}

/// Exchanges rings with a member over the control plane. The local secret keys are sent only
/// if `push` is set.
pub(super) async fn exchange_with_member(
    keys: &LiveKeyRing,
    control: &ControlPlane,
    node: &NodeId,
    push: bool,
) -> Result<ExchangeOutcome, RpcError> {
    let message = |reply| KeyExchange(build_request(keys, push), reply);
    let response = control.call(node, message, EXCHANGE_TIMEOUT).await?;
    handle_response(keys, response).await
}

/// Exchanges rings over a direct connection, which works before joining and when gossip cannot be
/// decrypted. Pushes the local ring if it is newer.
pub(super) async fn exchange_with_address(
    keys: &LiveKeyRing,
    address: SocketAddr,
) -> Result<ExchangeOutcome, ExchangeError> {
    let client = ControlClient::connect(address, keys).await?;
    let exchange = async |push| {
        let message = |reply| KeyExchange(build_request(keys, push), reply);
        let response = client.call(message, EXCHANGE_TIMEOUT).await?;
        handle_response(keys, response).await
    };
    let outcome = exchange(false).await?;
    if KeyRingSummary::from(&*keys.ring()).supersedes(&outcome.after) {
        Ok(exchange(true).await?)
    } else {
        Ok(outcome)
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Rpc(#[from] RpcError),
}

impl ExchangeError {
    /// Returns whether the peer accepts none of this node's keys.
    pub(super) fn is_key_rejected(&self) -> bool {
        matches!(
            self,
            Self::Client(ClientError::Tls(TlsError::NoSharedKey(_)))
        )
    }
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn golden_exchange_messages() {
        let summary = |version: u64| json!({"version": version, "keys": [7]});
        Fixtures::check("key_exchange", |fixtures| {
            let request = json!({"current": summary(1), "ring": "a"});
            fixtures.named::<KeyExchange>("request", json!([request, null]));
            let response = json!({"before": summary(1), "after": summary(2), "ring": "a", "persist_error": "b"});
            fixtures.named::<ExchangeResponse>("response", response);
        });
    }
}
