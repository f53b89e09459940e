//! The control actor that spawns and stops this node's actors for other nodes.
//!
//! - **Owns** nothing: the actors and their factories are in the [registry](super::registry).
//! - **Messages:** [`SpawnerMessage`]. A repeated spawn with the same ID starts no second actor.
//! - **Bound:** 16,384 spawned actors on a node.
//! - **A restart loses** the messages in flight, which a spawning node sends again.

use starling_cluster::control::{EncodedReply, Inbox};
use starling_cluster::mesh::{Mesh, WeakMesh};
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;

use super::lifecycle::StopReason;
use super::monitor;
use super::protocol::{SpawnRequest, SpawnerMessage};
use super::registry::SdkRegistry;

/// Lets other nodes monitor this node's actors, and starts the spawner in the background.
/// Idempotent.
pub(crate) fn install(mesh: &Mesh) {
    monitor::serve(mesh);
    if !SdkRegistry::from_mesh(mesh).spawner.initialized() {
        let node = mesh.clone();
        mesh.spawn_handler(async move { start_spawner(&node).await });
    }
}

/// Returns once the spawner runs. Idempotent.
pub(crate) async fn start_spawner(mesh: &Mesh) {
    let registry = SdkRegistry::from_mesh(mesh);
    let expose = || mesh.expose(Spawner(mesh.downgrade()));
    if let Err(error) = registry.spawner.get_or_try_init(expose).await {
        tracing::warn!(%error, "other nodes cannot spawn or stop actors on this node");
    }
}

struct Spawner(WeakMesh);

impl Inbox for Spawner {
    type Message = SpawnerMessage;

    async fn receive(
        &self,
        from: NodeId,
        message: SpawnerMessage,
    ) -> Result<EncodedReply, RpcError> {
        let mesh = self.0.upgrade();
        let mesh = mesh.ok_or_else(|| RpcError::unavailable("the node has shut down"))?;

        match message {
            SpawnerMessage::Spawn(request, reply) => {
                spawn(&mesh, &from, request).await?;
                reply.with(&mesh.incarnation())
            }
            SpawnerMessage::Stop(name, reply) => {
                let registry = SdkRegistry::from_mesh(&mesh);
                let was_running = registry.stop(&mesh, &name, StopReason::Requested).await?;
                reply.with(&was_running)
            }
        }
    }
}

async fn spawn(mesh: &Mesh, from: &NodeId, request: SpawnRequest) -> Result<(), RpcError> {
    let registry = SdkRegistry::from_mesh(mesh);
    if registry.spawn_id(&request.name) == Some(request.id) {
        return Ok(());
    }
    if let Some(owner) = &request.owner {
        owner.validate(mesh, from)?;
    }

    let factory = registry.factory(&request.factory)?;
    factory(mesh.clone(), request).await
}
