//! The server list: runs workers for the servers that `--engine-url` lists, and follows changes.
//!
//! ```text
//! servers                 supervisor
//! ├─ servers/list         one task per DNS name and per server
//! └─ servers/workers/N    one worker per data-parallel rank of a server
//! ```
//!
//! - **Owns** the [listing] of servers, and each [server's task](server) with its workers.
//!   It publishes each server's state in the node's status. Nodes that list the same server
//!   [decide](ownership) from those states which of them serves it.
//! - **Messages:** none. It reacts to DNS responses, to service discovery, to its servers' reports and
//!   to the node's shutdown.
//! - **Bound:** [`MAX_WORKERS`] servers and as many workers, including those that drain. A lookup, a
//!   query, a handover and a drain each have a deadline.
//! - **A restart loses** the workers, whose requests fail over, and the last DNS responses.
//!
//! These workers have no KV events, no KV connector and no reconciler, each of which needs a node
//! for one server.

mod listing;
pub(crate) mod lookup;
mod ownership;
mod server;

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use starling_actors::node_status::update_node_status;
use starling_actors::supervision_tree::{DynamicWorkers, MAX_WORKERS};
use starling_backend_remote::{ServerUrl, merge_metrics};
use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{
    RestartPolicy, SupervisorError, SupervisorHandle, TaskOwner, supervised_task,
};
use starling_engine::LoadedModel;
use starling_protocol::status::ServerState;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use self::listing::Listing;
use self::lookup::{Lookup, look_up_periodically};
use self::ownership::{Assignment, Ownership};
use self::server::{Report, ServerContext, ServerTask};
use super::model::shared_models::SharedModels;
use crate::config::Config;

/// Lets the reports of many servers share one update of the node's status.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_millis(50);
/// How long a starting node waits for its other servers once it can use one.
const STARTUP_GRACE: Duration = Duration::from_secs(3);
/// How long a stopping node waits for other nodes to take its servers over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a server that has left the list may keep serving while its replacement starts.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const WORKERS_SUPERVISOR: &str = "workers";

/// The running server list of a node. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ServerList {
    mesh: Mesh,
    supervisor: SupervisorHandle,
    overview: watch::Sender<Overview>,
    is_leaving: watch::Sender<bool>,
}

/// The list as of its last update.
#[derive(Debug, Default)]
struct Overview {
    reports: Vec<Report>,
    /// Whether each name has been looked up, and each server has been tried.
    is_settled: bool,
    /// Whether the node serves a server that another node could serve.
    can_hand_over: bool,
}

impl Overview {
    fn has_usable_server(&self) -> bool {
        let mut states = self.reports.iter().map(|report| &report.state);
        states.any(|state| matches!(state, ServerState::Serving | ServerState::Standby))
    }
}

impl ServerList {
    /// Starts to follow `config.listed_servers`.
    pub(crate) async fn start(
        config: &Config,
        data_dir: &Path,
        mesh: &Mesh,
        workers: &DynamicWorkers,
    ) -> Result<Self, SupervisorError> {
        let root = mesh.supervisor();
        let supervisor = root.child_supervisor("servers", RestartPolicy::default());
        let list = Self {
            mesh: mesh.clone(),
            supervisor: supervisor.await?,
            overview: watch::Sender::default(),
            is_leaving: watch::Sender::default(),
        };

        let follower = list.clone();
        let config = Arc::new(config.clone());
        let models = Arc::new(SharedModels::new(config.clone(), data_dir));
        let workers = workers.clone();
        let follow = move || {
            let follower = follower.clone();
            follower.follow(config.clone(), models.clone(), workers.clone())
        };
        let spec = supervised_task("list", "server-list", follow);
        list.supervisor.add(spec).await?;
        Ok(list)
    }

    /// Waits until each server has been tried, though not for one that is slower than the others.
    pub(crate) async fn wait_until_settled(&self) {
        let has_progress = |it: &Overview| it.is_settled || it.has_usable_server();
        self.wait_for(has_progress).await;
        let settled = self.wait_for(|overview| overview.is_settled);
        timeout(STARTUP_GRACE, settled).await.ok();

        // The node's gateway finds the workers in the snapshot, which lags behind the record.
        let version = self.mesh.local_record().version;
        let is_current = |snapshot: &Arc<Snapshot>| {
            let view = snapshot.node(self.mesh.node());
            view.is_some_and(|view| view.record.version >= version)
        };
        self.mesh.watch().wait_for(is_current).await.ok();
    }

    /// Returns whether the node serves a server, or could take one over.
    pub(crate) fn has_usable_server(&self) -> bool {
        self.overview.borrow().has_usable_server()
    }

    /// Returns the number of workers that are not draining.
    pub(crate) fn num_workers(&self) -> u16 {
        let overview = self.overview.borrow();
        let attached = overview.reports.iter().flat_map(|it| &it.attached);
        attached.map(|it| it.workers.len() as u16).sum()
    }

    /// Returns the model of the first server that has workers.
    pub(crate) fn first_model(&self) -> Option<Arc<dyn LoadedModel>> {
        let overview = self.overview.borrow();
        let attached = overview.reports.iter().find_map(|it| it.attached.as_ref());
        Some(attached?.model.clone())
    }

    /// Returns the servers' own metrics, labeled by worker.
    pub(crate) fn engine_metrics(&self) -> String {
        let reports = self.overview.borrow().reports.clone();
        let pages = reports.iter().flat_map(|it| &it.attached).map(|attached| {
            let worker_of = |rank| attached.workers[usize::from(rank)].clone();
            attached.model.relay_metrics(worker_of)
        });
        merge_metrics(&Vec::from_iter(pages))
    }

    /// Asks the other nodes to take the servers over. A worker drains once its successor serves.
    pub(crate) fn leave(&self) {
        self.is_leaving.send_replace(true);
    }

    /// After [`Self::leave`], waits at most `limit` for the servers that other nodes can take over.
    pub(crate) async fn wait_for_handover(&self, limit: Duration) {
        let handover = self.wait_for(|overview| !overview.can_hand_over);
        let limit = limit.min(HANDOVER_TIMEOUT);
        if timeout(limit, handover).await.is_err() {
            tracing::warn!("stopping before other nodes have taken over all servers");
        }
    }

    /// Stops the list and its workers. Open streams end with an error.
    pub(crate) async fn stop(self) {
        if let Err(error) = self.supervisor.stop_all().await {
            tracing::warn!(%error, "the server list failed to stop cleanly");
        }
    }

    async fn wait_for(&self, condition: impl Fn(&Overview) -> bool) {
        // `self` holds a sender, so waiting cannot fail.
        self.overview.subscribe().wait_for(condition).await.ok();
    }

    /// One run of the actor.
    async fn follow(self, config: Arc<Config>, models: Arc<SharedModels>, workers: DynamicWorkers) {
        // The actors of an earlier run's workers are still there, and no server's fault stops the node.
        self.supervisor.remove(WORKERS_SUPERVISOR).await.ok();
        let policy = RestartPolicy::without_escalation();
        let supervisor = self.supervisor.child_supervisor(WORKERS_SUPERVISOR, policy);
        let supervisor = match supervisor.await {
            Ok(supervisor) => supervisor,
            Err(error) => return tracing::error!(%error, "failed to start the server list"),
        };

        let drains = TaskOwner::isolated(MAX_WORKERS);
        let follower = Follower {
            listing: Listing::new(&config.listed_servers, MAX_WORKERS),
            servers: BTreeMap::new(),
            tasks: JoinSet::new(),
            context: Arc::new(ServerContext {
                config,
                models,
                workers,
                supervisor,
                drains: drains.spawner(),
                has_reported: Notify::new(),
            }),
            list: self,
        };
        match follower.run().await {}
    }
}

/// The state of one run of the actor.
struct Follower {
    list: ServerList,
    context: Arc<ServerContext>,
    listing: Listing,
    servers: BTreeMap<String, ServerHandle>,
    tasks: JoinSet<()>,
}

/// Dropping the handle drains the server's workers and ends its task.
struct ServerHandle {
    url: ServerUrl,
    assignment: watch::Sender<Assignment>,
    report: watch::Receiver<Report>,
    last_listed_at: Instant,
}

impl ServerHandle {
    /// Returns whether this node or another one may be about to serve the server.
    fn is_starting(&self) -> bool {
        match self.report.borrow().state {
            ServerState::Connecting | ServerState::Starting => true,
            ServerState::Standby => *self.assignment.borrow() != Assignment::Yield,
            _ => false,
        }
    }
}

impl Follower {
    async fn run(mut self) -> Infallible {
        let (sender, mut lookups) = mpsc::channel(1);
        for name in self.listing.names() {
            let resolve = self.context.config.resolve_host;
            let repeat = look_up_periodically(name.clone(), resolve, sender.clone());
            self.tasks.spawn(repeat);
        }

        let mut snapshots = self.list.mesh.watch();
        let mut is_leaving = self.list.is_leaving.subscribe();
        loop {
            let snapshot = snapshots.borrow_and_update().clone();
            let node = self.list.mesh.node();
            let ownership = Ownership::new(node, &snapshot, *is_leaving.borrow_and_update());
            self.assign(&ownership);
            self.publish(&ownership);
            sleep(MIN_UPDATE_INTERVAL).await;

            tokio::select! {
                Some(lookup) = lookups.recv() => self.record(lookup),
                Some(ended) = self.tasks.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        std::panic::resume_unwind(error.into_panic());
                    }
                }
                () = self.context.has_reported.notified() => {}
                Ok(()) = snapshots.changed() => {}
                Ok(()) = is_leaving.changed() => {}
            }
        }
    }

    fn record(&mut self, lookup: Lookup) {
        let is_down = |url: &str| {
            self.servers.get(url).is_some_and(|server| {
                let state = &server.report.borrow().state;
                matches!(state, ServerState::Down | ServerState::Unusable(_))
            })
        };
        let response = lookup.addresses.map_err(|error| error.to_string());
        if let Some(reason) = self.listing.record(&lookup.name, response, is_down) {
            tracing::warn!(name = %lookup.name, reason, "cannot follow a DNS name");
        }
    }

    /// Reconciles the server tasks with the list, and updates each task's [`Assignment`].
    fn assign(&mut self, ownership: &Ownership) {
        let now = Instant::now();
        let listed = self.listing.servers();
        let mut is_any_starting = false;

        for (key, url) in &listed {
            let assignment = ownership.assign(url);
            let server = self.servers.entry(key.clone()).or_insert_with(|| {
                let (assignment, assigned) = watch::channel(assignment);
                let (reporter, report) = watch::channel(Report::from(ServerState::Connecting));
                let task = ServerTask {
                    url: url.clone(),
                    context: self.context.clone(),
                    assignment: assigned,
                    reporter,
                };
                self.tasks.spawn(Box::pin(task.run()));
                ServerHandle {
                    url: url.clone(),
                    assignment,
                    report,
                    last_listed_at: now,
                }
            });
            let update = |current: &mut _| std::mem::replace(current, assignment) != assignment;
            server.assignment.send_if_modified(update);
            server.last_listed_at = now;
            is_any_starting |= server.is_starting();
        }

        // One DNS response may replace all servers of a model.
        self.servers.retain(|key, server| {
            listed.contains_key(key)
                || (is_any_starting && now < server.last_listed_at + REPLACEMENT_TIMEOUT)
        });
    }

    fn publish(&self, ownership: &Ownership) {
        let mut states = BTreeMap::from_iter(self.listing.problems());
        let mut overview = Overview {
            is_settled: self.listing.is_complete(),
            ..Overview::default()
        };

        for (key, server) in &self.servers {
            let report = server.report.borrow().clone();
            let state = &report.state;
            overview.is_settled &=
                !matches!(state, ServerState::Connecting | ServerState::Starting);
            overview.can_hand_over |=
                *state == ServerState::Serving && ownership.has_successor(&server.url);
            states.insert(key.clone(), ownership.announce(state));
            overview.reports.push(report);
        }

        let reports = overview
            .reports
            .iter()
            .filter(|_| !*self.list.is_leaving.borrow());
        let standby_models = BTreeSet::from_iter(reports.flat_map(|it| it.standby_model.clone()));
        update_node_status(&self.list.mesh, |status| {
            status.servers.clone_from(&states);
            status.standby_models.clone_from(&standby_models);
        });
        self.list.overview.send_replace(overview);
    }
}
