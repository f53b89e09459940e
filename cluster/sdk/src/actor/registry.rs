//! What a node knows about its programs: their actors, their factories, and what runs in their handlers.
//!
//! Held by the node; written by [`crate::actor::spawn`] and read by everybody in this module. All actors of programs are
//! children of the supervisor `programs`, which never gives up: one that fails over and over is slowed by its backoff
//! and takes no other with it. Bounds: those of [`crate::actor::spawn`].

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::RwLock;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_ids::EndpointName;
use tokio::sync::Notify;
use tokio::sync::OnceCell;
use tokio::sync::watch;

use super::lifecycle::Life;
use super::lifecycle::StopReason;
use crate::actor::owner::Owner;
use super::protocol::SpawnError;
use super::protocol::SpawnRequest;
use starling_cluster::mesh::Mesh;
use starling_cluster::mesh::WeakMesh;
use starling_cluster::supervision::Policy;
use starling_cluster::supervision::SuperviseError;
use starling_cluster::supervision::SupervisorHandle;
use starling_cluster::transport::stream::Endpoints;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_ids::suggest;
use starling_cluster::mesh::Extension;
use crate::server::drain::DrainState;

pub(crate) type Factory = dyn Fn(Mesh, SpawnRequest) -> BoxFuture<'static, Result<(), Fault>> + Send + Sync;

/// One actor.
pub(crate) struct Entry {
    /// Of the request that started it.
    pub(crate) id: u64,
    pub(crate) life: Arc<watch::Sender<Life>>,
    /// Who it ends with.
    pub(crate) owner: Option<Owner>,
}

type Book = Arc<Mutex<BTreeMap<String, Entry>>>;

/// What a node knows about its programs' actors.
#[derive(Default)]
pub(crate) struct Programs {
    supervisor: OnceCell<SupervisorHandle>,
    pub(super) owners: OnceCell<()>,
    factories: RwLock<BTreeMap<String, Arc<Factory>>>,
    actors: Book,
    relook: Arc<Notify>,
}

impl Extension for Programs {}

impl Programs {
    pub(crate) fn of(mesh: &Mesh) -> Arc<Self> {
        mesh.extension()
    }

    pub(crate) async fn supervisor(&self, mesh: &Mesh) -> Result<&SupervisorHandle, SuperviseError> {
        // Crash loops are slowed by backoff; they never end the supervisor and with it everybody else's actors.
        let policy = Policy { failures_max: usize::MAX, window: Duration::ZERO, ..Policy::default() };
        self.supervisor.get_or_try_init(|| mesh.supervisor().child_supervisor("programs", policy)).await
    }

    pub(crate) fn actors(&self) -> MutexGuard<'_, BTreeMap<String, Entry>> {
        lock(&self.actors)
    }

    pub(crate) fn life(&self, name: &str) -> Option<watch::Receiver<Life>> {
        self.actors().get(name).map(|entry| entry.life.subscribe())
    }

    /// Everybody who owns an actor here.
    pub(crate) fn owners(&self) -> BTreeSet<Owner> {
        self.actors().values().filter_map(|entry| entry.owner.clone()).collect()
    }

    pub(crate) fn owned_by(&self, owner: &Owner) -> Vec<String> {
        let actors = self.actors();
        let owned = actors.iter().filter(|(_, entry)| entry.owner.as_ref() == Some(owner));
        owned.map(|(name, _)| name.clone()).collect()
    }

    pub(crate) fn relook(&self) -> Arc<Notify> {
        self.relook.clone()
    }

    pub(crate) fn add_factory(&self, name: &str, factory: Arc<Factory>) {
        self.factories.write().unwrap_or_else(PoisonError::into_inner).insert(name.to_owned(), factory);
    }

    /// The factory of a name, or what there is.
    pub(crate) fn factory(&self, name: &str) -> Result<Arc<Factory>, Fault> {
        let factories = self.factories.read().unwrap_or_else(PoisonError::into_inner);
        factories.get(name).cloned().ok_or_else(|| {
            let hint = suggest::hint(name, factories.keys().map(String::as_str), "; it has registered none");
            Fault::new(FaultKind::NotFound, format!("no factory {name:?} on this node{hint}"))
        })
    }

    pub(crate) async fn stop(&self, mesh: &Mesh, name: &str, why: StopReason) -> Result<bool, Fault> {
        let supervisor = self.supervisor(mesh).await.map_err(|error| Fault::from(SpawnError::from(error)))?;
        let life = self.actors().get(name).map(|entry| entry.life.clone());
        if let Some(life) = &life {
            life.send_modify(|life| life.why = life.why.or(Some(why)));
        }
        match supervisor.remove(name).await {
            Ok(()) => {
                if let Some(life) = life {
                    // The supervisor answers just before it drops the specification; from then on the name is free.
                    let mut life = life.subscribe();
                    let ended = life.wait_for(|life| life.ended);
                    let _over_either_way = tokio::time::timeout(Duration::from_secs(1), ended).await.is_ok();
                }
                Ok(true)
            }
            Err(SuperviseError::Unknown(_)) => Ok(false),
            Err(error) => Err(SpawnError::from(error).into()),
        }
    }

    /// The guard that an actor's specification holds.
    pub(crate) fn gone(
        &self,
        mesh: &Mesh,
        name: &str,
        endpoint: &EndpointName,
        life: Arc<watch::Sender<Life>>,
    ) -> Gone {
        Gone {
            name: name.to_owned(),
            endpoint: endpoint.clone(),
            mesh: mesh.downgrade(),
            endpoints: mesh.endpoints().clone(),
            actors: self.actors.clone(),
            drain: DrainState::of(mesh),
            relook: self.relook.clone(),
            life,
        }
    }
}

/// Dropped when the supervisor has given an actor up for good: the last thing that held its specification is gone.
pub(crate) struct Gone {
    name: String,
    endpoint: EndpointName,
    mesh: WeakMesh,
    endpoints: Endpoints,
    actors: Book,
    drain: Arc<DrainState>,
    relook: Arc<Notify>,
    life: Arc<watch::Sender<Life>>,
}

impl Drop for Gone {
    fn drop(&mut self) {
        self.endpoints.remove(&self.endpoint);
        if let Some(mesh) = self.mesh.upgrade() {
            forget_actor(&mesh, &self.endpoint);
        }
        lock(&self.actors).remove(&self.name);
        let leaving = self.drain.check_staying().is_err();
        self.life.send_modify(|life| {
            let by_itself = if life.failed { StopReason::Failed } else { StopReason::Finished };
            life.why = life.why.or(Some(if leaving { StopReason::Leaving } else { by_itself }));
            life.running = false;
            life.ended = true;
        });
        self.relook.notify_one();
    }
}

fn lock(actors: &Mutex<BTreeMap<String, Entry>>) -> MutexGuard<'_, BTreeMap<String, Entry>> {
    actors.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An actor is no member of any group any more.
pub(crate) fn forget_actor(mesh: &Mesh, endpoint: &EndpointName) {
    if !mesh.own_record().instances.iter().any(|instance| instance.endpoint == *endpoint) {
        return;
    }
    let told = mesh.publish(|record| record.instances.retain(|instance| instance.endpoint != *endpoint));
    if let Err(error) = told {
        tracing::debug!(%error, "an actor was not unlisted");
    }
}
