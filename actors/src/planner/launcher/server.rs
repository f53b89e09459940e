//! Serves the launcher's endpoint, and owns the tasks of its workers.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use starling_cluster::supervision::{TaskOwner, TaskSpawner, supervised_task};
use starling_ids::NodeId;
use starling_sdk::{
    Endpoint, LauncherRequest, LauncherStatus, Mesh, RpcError, ServedEndpoint, SpawnError,
    WorkerState,
};
use tokio::sync::watch;

use super::process::{ParentNode, WorkerProcess};
use super::profiles::WorkerProfiles;
use super::slots::Slots;
use crate::node_status::update_node_status;

/// A node's launcher. Its workers are killed when the node stops or dies.
#[derive(Debug)]
pub struct Launcher {
    workers: Arc<Workers>,
    endpoint: ServedEndpoint,
}

#[derive(Debug)]
struct Workers {
    mesh: Mesh,
    parent: ParentNode,
    slots: Mutex<Slots>,
    tasks: TaskSpawner,
}

impl Launcher {
    /// Offers the profiles of `config` to the cluster.
    pub async fn start(
        mesh: &Mesh,
        config: WorkerProfiles,
        parent: ParentNode,
    ) -> Result<Self, SpawnError> {
        let tasks = TaskSpawner::closed(usize::MAX);
        let owned = tasks.clone();
        let own_tasks = move || {
            let owner = TaskOwner::open(&owned);
            async move {
                let _owner = owner;
                std::future::pending().await
            }
        };
        mesh.supervisor()
            .add(supervised_task("launcher", "launcher", own_tasks))
            .await?;

        let workers = Arc::new(Workers {
            mesh: mesh.clone(),
            parent,
            slots: Mutex::new(Slots::new(mesh.node().clone(), config)),
            tasks,
        });
        workers.publish(&workers.slots.lock());

        let served = workers.clone();
        let endpoint = Endpoint::new(mesh, LauncherRequest::endpoint());
        let endpoint = endpoint.serve(move |request| std::future::ready(served.handle(request)));
        let endpoint = endpoint.map_err(|error| RpcError::unavailable(error.to_string()))?;
        Ok(Self { workers, endpoint })
    }

    /// The longest drain timeout of any profile.
    pub fn drain_timeout(&self) -> Duration {
        let slots = self.workers.slots.lock();
        let timeouts = slots
            .config
            .profiles
            .values()
            .map(|profile| profile.drain_timeout);
        timeouts.max().unwrap_or_default()
    }

    /// Drains and stops all workers.
    pub async fn shut_down(self) {
        self.endpoint.drain().await;
        let signals: Vec<_> = {
            let slots = self.workers.slots.lock();
            slots
                .occupied()
                .map(|slot| slot.stop_signal.clone())
                .collect()
        };
        for signal in &signals {
            signal.send_replace(true);
        }
        join_all(signals.iter().map(watch::Sender::closed)).await;
    }
}

impl Workers {
    /// Tells planners which workers this launcher can start and stop.
    fn publish(&self, slots: &Slots) {
        update_node_status(&self.mesh, |status| {
            let profiles = slots.config.profiles.iter();
            status.profiles = profiles
                .map(|(name, profile)| (name.clone(), (profile.model.clone(), profile.role)))
                .collect();
            status.launched = slots
                .occupied()
                .map(|slot| slot.worker.node.clone())
                .collect();
        });
    }

    fn handle(self: &Arc<Self>, request: LauncherRequest) -> Result<LauncherStatus, RpcError> {
        match request {
            LauncherRequest::Status => {}
            LauncherRequest::Start { profile, id } => self.start(&profile, id)?,
            LauncherRequest::Stop(node) => self.stop(&node),
        }

        let slots = self.slots.lock();
        Ok(LauncherStatus {
            node: self.mesh.node().clone(),
            labels: self.parent.labels.clone(),
            profiles: slots.profiles(),
            workers: slots.workers(),
        })
    }

    fn start(self: &Arc<Self>, profile: &str, id: u64) -> Result<(), RpcError> {
        let mut slots = self.slots.lock();
        if slots.occupied().any(|slot| slot.worker.id == id) {
            return Ok(());
        }
        let (slot, profile) = slots.allocate(profile, id)?;
        let stop = slot.stop_signal.subscribe();
        self.publish(&slots);
        drop(slots);

        let guard = SlotGuard {
            workers: self.clone(),
            number: slot.number,
        };
        let process = WorkerProcess {
            mesh: self.mesh.clone(),
            parent: self.parent.clone(),
            slot,
            profile,
            stop,
        };
        if !self.tasks.spawn(Box::pin(
            process.supervise(move |state| guard.set_state(state)),
        )) {
            return Err(RpcError::draining("the launcher has stopped"));
        }
        Ok(())
    }

    fn stop(&self, node: &NodeId) {
        let mut slots = self.slots.lock();
        let slot = slots.occupied().find(|slot| slot.worker.node == *node);
        if let Some(slot) = slot.cloned() {
            slots.set_state(slot.number, WorkerState::Stopping);
            slot.stop_signal.send_replace(true);
        }
    }
}

/// Frees a slot when dropped.
struct SlotGuard {
    workers: Arc<Workers>,
    number: usize,
}

impl SlotGuard {
    fn set_state(&self, state: WorkerState) {
        self.workers.slots.lock().set_state(self.number, state);
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        let mut slots = self.workers.slots.lock();
        slots.release(self.number);
        self.workers.publish(&slots);
    }
}
