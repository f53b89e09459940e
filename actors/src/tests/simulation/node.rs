//! One simulated node: starts and stops its process and restarts its actors.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use starling_ids::{Incarnation, NodeId, WorkerId};
use starling_protocol::endpoints;
use tokio::sync::{mpsc, watch};

use super::engine::ENGINE_TYPES;
use super::executor::{Process, TaskSet, chance, instant, now, random_ms, sleep};
use super::gateway::Client;
use super::history::record;
use super::indexer::run_indexer;
use super::mesh::{SimulatedMesh, View};
use super::network::{Incoming, Network, NodeIndex};
use super::router::Shard;
use super::scenario::{Role, RouterConfig};
use super::transfer::KvPools;
use super::worker::{DataFaults, Worker, WorkerArgs};
use crate::client::state::ClientState;
use crate::indexer::handle::IndexHandle;
use crate::transfer::TransferPeer;

/// What all nodes of a run have in common.
pub(super) struct Shared {
    pub(super) network: Arc<Network>,
    pub(super) router: RouterConfig,
    pub(super) pools: KvPools,
}

pub(super) struct Node {
    pub(super) index: NodeIndex,
    pub(super) name: NodeId,
    pub(super) role: Role,
    pub(super) faults: Rc<DataFaults>,
    shared: Rc<Shared>,
    num_starts: Cell<u64>,
    running: RefCell<Option<Rc<RunningNode>>>,
}

/// One incarnation of a node. An actor is `None` while it restarts or if the role does not have it.
pub(super) struct RunningNode {
    pub(super) incarnation: Incarnation,
    pub(super) tasks: TaskSet,
    pub(super) view: watch::Sender<View>,
    pub(super) client: Option<Client>,
    pub(super) index: Option<Arc<IndexHandle>>,
    pub(super) shard: RefCell<Option<Rc<Shard>>>,
    pub(super) worker: RefCell<Option<Rc<Worker>>>,
    mesh: SimulatedMesh,
    indexer: TaskSet,
    worker_epoch: Cell<u64>,
}

impl Node {
    pub(super) fn new(index: NodeIndex, name: NodeId, role: Role, shared: &Rc<Shared>) -> Rc<Self> {
        Rc::new(Self {
            index,
            name,
            role,
            faults: Rc::default(),
            shared: shared.clone(),
            num_starts: Cell::new(0),
            running: RefCell::default(),
        })
    }

    pub(super) fn worker_id(&self) -> WorkerId {
        WorkerId {
            node: self.name.clone(),
            index: 0,
        }
    }

    pub(super) fn running(&self) -> Option<Rc<RunningNode>> {
        self.running.borrow().clone()
    }

    pub(super) fn start(&self) {
        self.num_starts.set(self.num_starts.get() + 1);
        let incarnation = Incarnation(self.num_starts.get());
        let process: Rc<Process> = Rc::default();
        let (view, view_rx) = watch::channel(View::default());
        let mesh = SimulatedMesh {
            node: self.index,
            network: self.shared.network.clone(),
            view: view_rx,
        };

        let running = Rc::new(RunningNode {
            incarnation,
            tasks: TaskSet::new(&process),
            view,
            client: (self.role == Role::Gateway).then(|| ClientState::new(mesh.clone(), None)),
            index: (self.role == Role::Router).then(|| Arc::new(IndexHandle::with_clock(instant))),
            shard: RefCell::default(),
            worker: RefCell::default(),
            mesh,
            indexer: TaskSet::new(&process),
            worker_epoch: Cell::new(0),
        });

        let listener = self.shared.network.listen(self.index, incarnation);
        running.tasks.spawn(running.clone().accept(listener));
        running.start_indexer();
        self.start_actor(&running);
        self.running.replace(Some(running));
    }

    /// Ends the process. Returns whether it was running.
    pub(super) fn kill(&self) -> bool {
        let Some(running) = self.running.take() else {
            return false;
        };
        running.tasks.abort_all();
        running.indexer.abort_all();
        running.stop_actor();
        true
    }

    /// Restarts the indexer, the shard or the worker, as their supervisors do after a panic.
    pub(super) fn restart_actor(self: &Rc<Self>) {
        let Some(running) = self.running().filter(|running| !running.is_frozen()) else {
            return;
        };
        if running.index.is_some() && chance(50) {
            record("indexer restarted", &self.name);
            running.indexer.abort_all();
            running.start_indexer();
        } else if running.stop_actor() {
            let node = self.clone();
            let restarting = running.clone();
            running.tasks.spawn(async move {
                sleep(random_ms(50..500)).await;
                let role = node.role.name();
                record(format_args!("{role} actor restarted"), &node.name);
                node.start_actor(&restarting);
            });
        }
    }

    fn start_actor(&self, running: &RunningNode) {
        let process = &running.tasks.process;
        if let Some(index) = &running.index {
            let shard = Shard::start(process, &running.mesh, index, &self.shared.router);
            running.shard.replace(Some(shard));
        }
        if let Role::Worker { engine_type, .. } = self.role {
            running.worker_epoch.set(running.worker_epoch.get() + 1);
            let args = WorkerArgs {
                id: TransferPeer {
                    worker: self.worker_id(),
                    incarnation: running.incarnation,
                },
                epoch: running.worker_epoch.get(),
                engine_type: &ENGINE_TYPES[engine_type],
                mesh: running.mesh.clone(),
                faults: self.faults.clone(),
                pools: self.shared.pools.clone(),
            };
            running.worker.replace(Some(Worker::start(process, args)));
        }
    }
}

impl RunningNode {
    pub(super) fn is_frozen(&self) -> bool {
        now() < self.tasks.process.frozen_until.get()
    }

    fn start_indexer(&self) {
        if let Some(index) = self.index.clone() {
            let process = self.tasks.process.clone();
            self.indexer
                .spawn(run_indexer(process, self.mesh.clone(), index));
        }
    }

    /// Stops the shard or the worker. Returns whether there was one.
    fn stop_actor(&self) -> bool {
        let shard = self.shard.take().inspect(|shard| shard.stop());
        let worker = self.worker.take();
        let worker = worker.inspect(|worker| worker.tasks.abort_all());
        shard.is_some() || worker.is_some()
    }

    async fn accept(self: Rc<Self>, mut listener: mpsc::UnboundedReceiver<Incoming>) {
        while let Some(incoming) = listener.recv().await {
            let endpoint = &incoming.request.endpoint;
            if let Some(shard) = &*self.shard.borrow() {
                shard.tasks.spawn(shard.clone().serve_route(incoming));
            } else if let Some(worker) = &*self.worker.borrow() {
                let tasks = &worker.tasks;
                if *endpoint == endpoints::worker_generate(0) {
                    tasks.spawn(worker.clone().serve_generate(incoming));
                } else if *endpoint == endpoints::worker_events(0) {
                    tasks.spawn(worker.clone().serve_events(incoming));
                } else {
                    tasks.spawn(worker.transfers.clone().serve_lease(incoming));
                }
            } else {
                let error = RpcError::unavailable("the actor is starting");
                incoming.tx.fail(error);
            }
        }
    }
}
