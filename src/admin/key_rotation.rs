//! Admin handler for listing and rotating cluster keys.
//!
//! Responses contain only key IDs. Key material appears only in [`KeysRequest::Add`], which is sent
//! over TLS.

use serde::{Deserialize, Serialize};
use starling_cluster::key_rotation::{NodeKeyStatus, RotationError, RotationReport};
use starling_cluster::mesh::Mesh;
use starling_cluster::security::KeyRing;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};

/// A cluster-wide key operation.
#[derive(Serialize, Deserialize)]
pub enum KeysRequest {
    /// Lists every node's key ring.
    List,
    /// Adds a key from the contents of a key file, or generates one if `None`.
    Add(Option<String>),
    /// Makes the key with this ID the primary key, which is used for outgoing traffic.
    Use(String),
    /// Revokes the key with this ID.
    Remove(String),
}

/// One node's key ring (the cluster keys it accepts) before and after an operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRow {
    /// Node name.
    pub node: String,
    /// Key ring version and key IDs before the operation, with `*` marking the key used for
    /// outgoing traffic. `None` if the node did not respond.
    pub before: Option<String>,
    /// The ring after the operation, in the same format.
    pub after: Option<String>,
    /// ID of the key used for outgoing traffic.
    pub primary: Option<String>,
    /// IDs of all accepted keys, primary first.
    pub keys: Vec<String>,
    /// Ring version, which increases with every change.
    pub version: Option<u64>,
    /// `ok` or an error message.
    pub result: String,
}

/// The result of a [`KeysRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeysResponse {
    /// ID of the affected key. `None` for a listing.
    pub key: Option<String>,
    /// Per-node results, sorted by name.
    pub nodes: Vec<KeyRow>,
}

impl KeysResponse {
    /// Returns the nodes on which the operation failed.
    pub fn failed_nodes(&self) -> Vec<&str> {
        let failed = self.nodes.iter().filter(|row| row.result != OK);
        failed.map(|row| row.node.as_str()).collect()
    }
}

const OK: &str = "ok";

pub(super) async fn handle(mesh: &Mesh, request: KeysRequest) -> Result<KeysResponse, RpcError> {
    let parse_id = |text: &str| {
        text.parse()
            .map_err(|error| RpcError::invalid(format!("{text:?}: {error}")))
    };
    let keys = mesh.keys();
    Ok(match request {
        KeysRequest::List => KeysResponse {
            key: None,
            nodes: keys.list().await.iter().map(key_row).collect(),
        },
        KeysRequest::Add(None) => rotation_response(keys.add(None).await)?,
        KeysRequest::Add(Some(text)) => {
            let ring = KeyRing::from_text(text)
                .map_err(|error| RpcError::invalid(format!("invalid key file: {error}")))?;
            rotation_response(keys.add(Some(ring.primary().clone())).await)?
        }
        KeysRequest::Use(key) => rotation_response(keys.promote(parse_id(&key)?).await)?,
        KeysRequest::Remove(key) => rotation_response(keys.remove(parse_id(&key)?).await)?,
    })
}

fn rotation_response(
    rotation: Result<RotationReport, RotationError>,
) -> Result<KeysResponse, RpcError> {
    let rotation = rotation.map_err(|error| {
        let kind = match error {
            RotationError::Unresponsive { .. } | RotationError::Failed(_) => {
                RpcErrorKind::Unavailable
            }
            _ => RpcErrorKind::Invalid,
        };
        RpcError::new(kind, format!("no keys were changed: {error}"))
    })?;
    Ok(KeysResponse {
        key: Some(rotation.key.to_string()),
        nodes: rotation.nodes.iter().map(key_row).collect(),
    })
}

fn key_row(node: &NodeKeyStatus) -> KeyRow {
    let after = node.after.as_ref();
    let keys = after.into_iter().flat_map(|ring| &ring.keys);
    KeyRow {
        node: node.node.to_string(),
        before: node.before.as_ref().map(ToString::to_string),
        after: after.map(ToString::to_string),
        primary: after.and_then(|ring| Some(ring.primary()?.to_string())),
        keys: keys.map(ToString::to_string).collect(),
        version: after.map(|ring| ring.version),
        result: node.error.clone().unwrap_or_else(|| OK.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use starling_cluster::key_rotation::KeyRingSummary;
    use starling_cluster::security::ClusterKey;
    use starling_ids::NodeId;

    use super::*;

    #[test]
    fn response_lists_key_ids_and_failed_nodes() {
        let ring = KeyRing::from(ClusterKey::from_bytes([0xab; 32]));
        let summary = KeyRingSummary::from(&ring);
        let node = |name: &str, after: Option<KeyRingSummary>, error: Option<&str>| {
            let error = error.map(str::to_owned);
            key_row(&NodeKeyStatus {
                node: NodeId::new(name).unwrap(),
                before: after.clone(),
                after,
                error,
            })
        };

        let response = KeysResponse {
            key: None,
            nodes: vec![
                node("a", Some(summary), None),
                node("b", None, Some("timed out")),
            ],
        };

        let id = ring.primary().id().to_string();
        assert_eq!(
            (
                response.nodes[0].after.clone(),
                response.nodes[0].result.as_str()
            ),
            (Some(format!("v0 {id}*")), "ok")
        );
        assert_eq!(
            (
                response.nodes[0].primary.clone(),
                response.nodes[0].keys.clone()
            ),
            (Some(id.clone()), vec![id])
        );
        assert_eq!(response.failed_nodes(), ["b"]);
        assert!(!format!("{response:?}").contains("abab"));
    }
}
