//! Messages through which admin commands, gateways and the planner reach a node's engine.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, LARGE_MESSAGE_BYTES, RemoteMessage, Reply};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_engine::interface::control::{ControlError, EngineAction};
use starling_ids::{NodeId, WorkerId};
use starling_protocol::adapters::{RegisteredAdapter, versioned_name};

use super::engine::{ControlledEngine, WEIGHTS_TIMEOUT};
use super::probe;
use crate::worker::adapters::AdapterError;

const SLEEP_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ReconcilerMessage {
    /// See [`set_asleep`].
    SetAsleep(bool, Reply<bool>),
    Call(EngineCall, Reply<String>),
}

impl RemoteMessage for ReconcilerMessage {
    const ACTOR: &'static str = "reconciler";
    // An adapter lists its tenants.
    const MAX_BYTES: usize = LARGE_MESSAGE_BYTES;
}

/// Asks an engine to sleep or to wake. Returns whether it will, which needs shared devices.
pub async fn set_asleep(mesh: &Mesh, worker: &WorkerId, is_asleep: bool) -> Result<bool, RpcError> {
    let message = |reply| ReconcilerMessage::SetAsleep(is_asleep, reply);
    mesh.call(&worker.node, message, SLEEP_TIMEOUT).await
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum EngineCall {
    /// Loads and tests an adapter before it is registered under this name.
    TryAdapter(String, RegisteredAdapter),
    /// See [`EngineAction::CheckWeights`].
    CheckWeights(Option<PathBuf>),
}

impl EngineCall {
    pub(super) async fn send(self, mesh: &Mesh, node: &NodeId) -> Result<String, RpcError> {
        let message = |reply| ReconcilerMessage::Call(self, reply);
        let result = mesh.call(node, message, WEIGHTS_TIMEOUT).await;
        result.map_err(|error| {
            // What is missing is a node that has just left, not something that the operator named.
            let kind = match error.kind {
                RpcErrorKind::NotFound => RpcErrorKind::Unavailable,
                kind => kind,
            };
            RpcError::new(kind, format!("{node}: {}", error.message))
        })
    }

    async fn execute(self, engine: &ControlledEngine) -> Result<String, ControlError> {
        match self {
            Self::TryAdapter(name, adapter) => {
                let name = versioned_name(&name, &adapter.digest);
                match engine.adapters.acquire(&name, 0, Some(adapter)).await {
                    Ok(_lease) => {
                        probe::check_adapter(&engine.workers[0], &name).await?;
                        Ok(String::new())
                    }
                    Err(AdapterError::Engine(error)) => Err(error),
                    Err(error) => Err(ControlError::Unavailable(error.to_string())),
                }
            }
            Self::CheckWeights(path) => engine.perform(EngineAction::CheckWeights(path)).await,
        }
    }
}

pub(super) struct ReconcilerInbox(pub(super) Arc<ControlledEngine>);

impl Inbox for ReconcilerInbox {
    type Message = ReconcilerMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: ReconcilerMessage,
    ) -> Result<EncodedReply, RpcError> {
        let engine = &self.0;
        match message {
            ReconcilerMessage::SetAsleep(is_asleep, reply) => {
                *engine.should_sleep.lock() = Some(is_asleep);
                reply.with(&engine.shared_devices.is_some())
            }
            ReconcilerMessage::Call(call, reply) => match call.execute(engine).await {
                Ok(output) => reply.with(&output),
                Err(ControlError::Rejected(reason)) => Err(RpcError::invalid(reason)),
                Err(ControlError::Unavailable(reason)) => Err(RpcError::unavailable(reason)),
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_golden::{Fixtures, json};

    use super::*;

    #[test]
    fn golden_engine_calls() {
        let calls = json!([
            {"TryAdapter": ["n", {
                "model": "m", "source": "/a", "digest": "b", "origin": "c", "base": null, "tenants": []
            }]},
            {"CheckWeights": "/d"}
        ]);
        Fixtures::check("reconciler", |fixtures| {
            fixtures.named::<Vec<EngineCall>>("calls", calls);
            let messages =
                json!([{"SetAsleep": [true, null]}, {"Call": [{"CheckWeights": null}, null]}]);
            fixtures.named::<Vec<ReconcilerMessage>>("messages", messages);
        });
    }
}
