//! Per-node registry of SDK actors and factories.
//!
//! All SDK actors run under the `sdk` supervisor, which has no restart limit: a crash-looping
//! actor backs off without affecting its siblings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use starling_cluster::mesh::{Extension, Mesh, WeakMesh};
use starling_cluster::supervision::{RestartPolicy, SupervisorError, SupervisorHandle};
use starling_cluster::transport::stream::{Endpoints, RpcError};
use starling_ids::{EndpointName, suggest};
use tokio::sync::{Notify, OnceCell, watch};

use super::lifecycle::{ActorStatus, StopReason};
use super::link_owners::Owner;
use super::protocol::{MAX_ACTORS, SpawnError, SpawnRequest};
use crate::server::drain::DrainState;
use crate::server::registration::remove_instance;

pub(crate) type ActorFactory =
    dyn Fn(Mesh, SpawnRequest) -> BoxFuture<'static, Result<(), RpcError>> + Send + Sync;

struct ActorEntry {
    /// Idempotency key of the spawn request.
    spawn_id: u64,
    status: Arc<watch::Sender<ActorStatus>>,
    owner: Option<Owner>,
}

type ActorTable = Arc<Mutex<BTreeMap<String, ActorEntry>>>;

/// The node's SDK actors, their supervisor and the registered factories.
#[derive(Default)]
pub(crate) struct SdkRegistry {
    supervisor: OnceCell<SupervisorHandle>,
    pub(super) spawner: OnceCell<()>,
    pub(super) owner_watcher: OnceCell<()>,
    factories: RwLock<BTreeMap<String, Arc<ActorFactory>>>,
    actors: ActorTable,
    pub(super) owners_changed: Arc<Notify>,
}

impl Extension for SdkRegistry {}

impl SdkRegistry {
    pub(crate) fn from_mesh(mesh: &Mesh) -> Arc<Self> {
        mesh.extension()
    }

    pub(crate) async fn supervisor(
        &self,
        mesh: &Mesh,
    ) -> Result<&SupervisorHandle, SupervisorError> {
        // Never escalate failures to the parent supervisor: that would stop unrelated actors.
        let policy = RestartPolicy {
            max_failures: usize::MAX,
            window: Duration::ZERO,
            ..RestartPolicy::default()
        };
        self.supervisor
            .get_or_try_init(|| mesh.supervisor().child_supervisor("sdk", policy))
            .await
    }

    pub(super) fn spawn_id(&self, name: &str) -> Option<u64> {
        Some(self.actors.lock().get(name)?.spawn_id)
    }

    pub(super) fn link(&self, name: &str, owner: Owner) {
        if let Some(entry) = self.actors.lock().get_mut(name) {
            entry.owner = Some(owner);
        }
    }

    pub(crate) fn status(&self, name: &str) -> Option<watch::Receiver<ActorStatus>> {
        Some(self.actors.lock().get(name)?.status.subscribe())
    }

    /// Returns every actor or node whose exit must stop an actor on this node.
    pub(crate) fn owners(&self) -> BTreeSet<Owner> {
        self.actors
            .lock()
            .values()
            .filter_map(|entry| entry.owner.clone())
            .collect()
    }

    pub(crate) fn owned_by(&self, owner: &Owner) -> Vec<String> {
        let actors = self.actors.lock();
        let owned = actors
            .iter()
            .filter(|(_, entry)| entry.owner.as_ref() == Some(owner));
        owned.map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn add_factory(&self, name: &str, factory: Arc<ActorFactory>) {
        self.factories.write().insert(name.to_owned(), factory);
    }

    /// Looks up a factory. The error suggests similar names.
    pub(crate) fn factory(&self, name: &str) -> Result<Arc<ActorFactory>, RpcError> {
        let factories = self.factories.read();
        factories.get(name).cloned().ok_or_else(|| {
            let names = factories.keys().map(String::as_str);
            let hint = suggest::hint(name, names, "; no factories are registered");
            RpcError::not_found(format!("no factory {name:?} on this node{hint}"))
        })
    }

    pub(crate) async fn stop(
        &self,
        mesh: &Mesh,
        name: &str,
        reason: StopReason,
    ) -> Result<bool, RpcError> {
        let supervisor = self.supervisor(mesh).await.map_err(SpawnError::from)?;
        let status = self
            .actors
            .lock()
            .get(name)
            .map(|entry| entry.status.clone());
        if let Some(status) = &status {
            status.send_modify(|status| status.request_stop(reason));
        }

        match supervisor.remove(name).await {
            Ok(()) => {}
            Err(SupervisorError::Unknown(_)) => return Ok(false),
            Err(error) => return Err(SpawnError::from(error).into()),
        }

        if let Some(status) = status {
            // The actor's name is freed when the supervisor drops the child spec, just after it
            // replies. Wait for that, so that the caller can reuse the name.
            let mut status = status.subscribe();
            let terminated = status.wait_for(|status| status.termination().is_some());
            drop(tokio::time::timeout(Duration::from_secs(1), terminated).await);
        }
        Ok(true)
    }

    /// Takes a name until the guard is dropped, unless it is in use or the node is at its limit.
    pub(super) fn register(
        &self,
        mesh: &Mesh,
        name: &str,
        endpoint: &EndpointName,
        spawn_id: u64,
        status: Arc<watch::Sender<ActorStatus>>,
    ) -> Result<RegistrationGuard, SpawnError> {
        let mut actors = self.actors.lock();
        if actors.contains_key(name) {
            return Err(SupervisorError::Duplicate(format!("sdk/{name}")).into());
        }
        if actors.len() >= MAX_ACTORS {
            return Err(SpawnError::Full);
        }
        let entry = ActorEntry {
            spawn_id,
            status: status.clone(),
            owner: None,
        };
        actors.insert(name.to_owned(), entry);
        drop(actors);

        Ok(RegistrationGuard {
            name: name.to_owned(),
            endpoint: endpoint.clone(),
            mesh: mesh.downgrade(),
            endpoints: mesh.endpoints().clone(),
            actors: self.actors.clone(),
            drain: DrainState::from_mesh(mesh),
            owners_changed: self.owners_changed.clone(),
            status,
        })
    }
}

/// Unregisters an actor on drop. Owned by the child spec, so it survives restarts.
pub(crate) struct RegistrationGuard {
    name: String,
    endpoint: EndpointName,
    mesh: WeakMesh,
    endpoints: Endpoints,
    actors: ActorTable,
    drain: Arc<DrainState>,
    owners_changed: Arc<Notify>,
    status: Arc<watch::Sender<ActorStatus>>,
}

impl Drop for RegistrationGuard {
    fn drop(&mut self) {
        self.endpoints.remove(&self.endpoint);
        if let Some(mesh) = self.mesh.upgrade() {
            unpublish_actor(&mesh, &self.endpoint);
        }
        self.actors.lock().remove(&self.name);
        let leaving = self.drain.ensure_not_draining().is_err();
        self.status.send_modify(|status| {
            if leaving {
                status.request_stop(StopReason::NodeLeaving);
            }
            status.terminate();
        });
        self.owners_changed.notify_one();
    }
}

/// Removes an actor from service discovery, and thereby from all process groups.
pub(crate) fn unpublish_actor(mesh: &Mesh, endpoint: &EndpointName) {
    let record = mesh.local_record();
    let mut instances = record.instances.iter();
    if instances.any(|instance| instance.endpoint == *endpoint)
        && let Err(error) = remove_instance(mesh, endpoint)
    {
        tracing::debug!(%error, "failed to remove actor from the directory");
    }
}
