//! The `admin` actor, which handles [`AdminMessage`]s by asking the actors that own the state.
//!
//! It owns no state itself, so a restart only fails the messages that it has yet to handle.

use std::sync::OnceLock;

use starling_actors::client::ClusterClient;
use starling_actors::router::shard::ShardQuery;
use starling_actors::worker::messages::WorkersMessage;
use starling_cluster::control::{EncodedReply, Inbox};
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::supervision::SupervisorError;
use starling_cluster::transport::stream::RpcError;
use starling_ids::{NodeId, WorkerId};
use starling_managed_engine::group;

use super::message::AdminMessage;
use super::queries::{
    CALL_TIMEOUT, collect_actors, collect_caches, collect_plans, collect_quarantine,
    collect_workers, list_nodes, local_actors,
};
use super::records::{explain_request, list_requests, report_usage};
use super::responses::instance_rows;
use super::status_query::{StartTime, collect_status};
use super::{key_rotation, losses};

/// Starts the node's `admin` actor. Messages that need the model catalog fail until
/// [`serve_catalog_views`] is called.
pub(crate) async fn serve(mesh: &Mesh, allows_debug_commands: bool) -> Result<(), SupervisorError> {
    if allows_debug_commands {
        tracing::warn!("--enable-debug-commands is set: any cluster member can crash this node");
    }
    mesh.extension::<StartTime>();
    losses::serve(mesh).await?;

    let inbox = AdminInbox {
        mesh: mesh.clone(),
        allows_debug_commands,
    };
    mesh.expose(inbox).await
}

/// Gives the `admin` actor the model catalog, which a node has once its actors run.
pub(crate) fn serve_catalog_views(mesh: &Mesh, client: ClusterClient) {
    mesh.extension::<CatalogSource>().0.get_or_init(|| client);
}

#[derive(Default)]
struct CatalogSource(OnceLock<ClusterClient>);

impl Extension for CatalogSource {}

struct AdminInbox {
    mesh: Mesh,
    allows_debug_commands: bool,
}

impl Inbox for AdminInbox {
    type Message = AdminMessage;

    async fn receive(
        &self,
        _from: NodeId,
        message: AdminMessage,
    ) -> Result<EncodedReply, RpcError> {
        let mesh = &self.mesh;
        match message {
            AdminMessage::Status(reply) => {
                let client = self.client()?;
                reply.with(&Box::pin(collect_status(mesh, &client)).await)
            }
            AdminMessage::LocalQueue(reply) => reply.with(&self.client()?.waiting().count()),
            AdminMessage::Nodes(reply) => reply.with(&list_nodes(mesh)),
            AdminMessage::Instances(reply) => {
                reply.with(&instance_rows(&mesh.snapshot(), &self.client()?.catalog()))
            }
            AdminMessage::Actors(reply) => reply.with(&collect_actors(mesh).await),
            AdminMessage::LocalActors(reply) => reply.with(&local_actors(mesh)),
            AdminMessage::KeyedActors(kind, key, reply) => {
                let mesh = starling_sdk::Mesh::attach(mesh);
                reply.with(&mesh.list_actors(&kind, key.as_deref()).await?)
            }
            AdminMessage::Explain(id, reply) => {
                reply.with(&Box::pin(explain_request(mesh, id, None)).await)
            }
            AdminMessage::Requests(filter, reply) => {
                reply.with(&list_requests(mesh, &filter).await)
            }
            AdminMessage::Usage(query, reply) => {
                reply.with_compact(&report_usage(mesh, &query).await?)
            }
            AdminMessage::Plans(reply) => reply.with(&collect_plans(mesh).await),
            AdminMessage::Caches(reply) => reply.with(&collect_caches(mesh).await),
            AdminMessage::Workers(reply) => reply.with(&collect_workers(mesh).await),

            AdminMessage::SetRole(worker, role, reply) => {
                let WorkerId { node, index } = find_worker(mesh, &worker)?;
                let message = |reply| WorkersMessage::SetRole(index, role, reply);
                reply.with(&mesh.call(&node, message, CALL_TIMEOUT).await?)
            }
            AdminMessage::Drain(worker, reply) => {
                let WorkerId { node, index } = find_worker(mesh, &worker)?;
                let message = |reply| WorkersMessage::Drain(index, reply);
                reply.with(&mesh.call(&node, message, CALL_TIMEOUT).await?)
            }
            AdminMessage::Undrain(worker, reply) => {
                let WorkerId { node, index } = find_worker(mesh, &worker)?;
                let message = |reply| WorkersMessage::Undrain(index, reply);
                mesh.call(&node, message, CALL_TIMEOUT).await?;
                reply.with(&())
            }
            AdminMessage::InjectFault(worker, fault, reply) => {
                let WorkerId { node, index } = find_worker(mesh, &worker)?;
                let message = |reply| WorkersMessage::InjectFault(index, fault, reply);
                reply.with(&mesh.call(&node, message, CALL_TIMEOUT).await?)
            }

            AdminMessage::Quarantine(reply) => {
                reply.with(&collect_quarantine(mesh, ShardQuery::Quarantine).await)
            }
            AdminMessage::ClearQuarantine(fingerprint, reply) => {
                let query = move |reply| ShardQuery::ClearQuarantine(fingerprint, reply);
                reply.with(&collect_quarantine(mesh, query).await)
            }
            AdminMessage::Keys(request, reply) => {
                reply.with(&Box::pin(key_rotation::handle(mesh, request)).await?)
            }
            AdminMessage::Launcher(command, reply) => {
                let mesh = starling_sdk::Mesh::attach(mesh);
                reply.with(&Box::pin(command.execute(&mesh)).await?)
            }
            AdminMessage::Panic(path, reply) => reply.with(&self.inject_panic(&path).await?),
        }
    }
}

impl AdminInbox {
    fn client(&self) -> Result<ClusterClient, RpcError> {
        let client = self.mesh.extension::<CatalogSource>().0.get().cloned();
        client.ok_or_else(|| {
            RpcError::unavailable("the node is still starting; see its log, or query another node")
        })
    }

    async fn inject_panic(&self, path: &str) -> Result<bool, RpcError> {
        if !self.allows_debug_commands {
            return Err(RpcError::invalid(format!(
                "debug commands are disabled; start node {} with --enable-debug-commands",
                self.mesh.node()
            )));
        }
        tracing::warn!(%path, "injecting actor panic on admin request");
        Ok(self.mesh.actor_registry().inject_panic(path).await)
    }
}

/// Resolves `NODE/INDEX` to worker `INDEX` of `NODE`, or of the leader of that node's engine group.
fn find_worker(mesh: &Mesh, worker: &str) -> Result<WorkerId, RpcError> {
    if let Some((node, index)) = worker.rsplit_once('/')
        && let (Ok(node), Ok(index)) = (NodeId::new(node), index.parse())
    {
        let snapshot = mesh.snapshot();
        let has_workers = snapshot
            .instances(InstanceKind::Worker)
            .any(|(view, _)| view.record.node == node);
        let leader = group::leader_of(&snapshot, &node).filter(|_| !has_workers);
        let node = leader.unwrap_or(node);
        if let Some(view) = snapshot.node(&node)
            && view.record.instances.is_empty()
            && let Some(reason) = group::unready_reason(&view.record)
        {
            return Err(RpcError::invalid(format!(
                "{node} has no worker ({reason})"
            )));
        }
        return Ok(WorkerId { node, index });
    }
    let reason = format!("invalid worker `{worker}`: expected NODE/INDEX, for example host-a/0");
    Err(RpcError::invalid(reason))
}
