//! RPCs through which admin commands, gateways and the planner reach a node's engine.

use std::path::PathBuf;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_engine::interface::control::{ControlError, EngineAction};
use starling_ids::NodeId;
use starling_protocol::adapters::{RegisteredAdapter, versioned_name};
use starling_protocol::endpoints;
use starling_sdk::Endpoint;

use super::engine::{ControlledEngine, WEIGHTS_TIMEOUT};
use super::probe;
use crate::worker::adapters::AdapterError;
use crate::worker::admin_endpoints;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum EngineCall {
    /// Loads and tests an adapter before it is registered under this name.
    TryAdapter(String, RegisteredAdapter),
    /// See [`EngineAction::CheckWeights`].
    CheckWeights(Option<PathBuf>),
}

impl EngineCall {
    pub(super) async fn send(self, mesh: &Mesh, node: &NodeId) -> Result<String, RpcError> {
        let client = endpoint(mesh)
            .client()
            .on_node(node)
            .deadline(WEIGHTS_TIMEOUT);
        client.unary(&self).await.map_err(|error| {
            let error = RpcError::from(error);
            RpcError::new(error.kind, format!("{node}: {}", error.message))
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

pub(super) fn serve(engine: &Arc<ControlledEngine>) {
    let shared = engine.clone();
    admin_endpoints::sleep(&engine.mesh).serve_unlisted(move |(_, is_asleep): (u16, bool)| {
        *shared.should_sleep.lock() = Some(is_asleep);
        std::future::ready(Ok(shared.shared_devices.is_some()))
    });

    let engine = engine.clone();
    endpoint(&engine.mesh).serve_unlisted(move |call: EngineCall| {
        let engine = engine.clone();
        async move {
            call.execute(&engine).await.map_err(|error| match error {
                ControlError::Rejected(reason) => RpcError::invalid(reason),
                ControlError::Unavailable(reason) => RpcError::unavailable(reason),
            })
        }
    });
}

fn endpoint(mesh: &Mesh) -> Endpoint<EngineCall, String> {
    Endpoint::new(mesh, endpoints::worker_command("engine"))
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
        });
    }
}
