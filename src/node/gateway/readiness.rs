//! Decides what a node's `/ready` reports.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use starling_actors::client::ClusterClient;
use starling_actors::supervision_tree;
use starling_actors::worker::context::WorkerContext;
use starling_cluster::discovery::{InstanceKind, Lifecycle, NodeState};
use starling_cluster::mesh::Mesh;
use starling_gateway::Readiness;
use starling_protocol::status::WorkerStatus;
use tokio::sync::watch;

use super::cluster_auth::KeyPolicy;
use crate::config::Config;
use crate::node::servers::ServerList;
use starling_managed_engine::group;

const NO_PEERS: &str = "the node has no peers; check its seeds and cluster key";

/// The readiness of one node.
#[derive(Debug)]
pub(crate) struct ReadinessProbe {
    mesh: Mesh,
    client: ClusterClient,
    workers: Vec<Arc<WorkerContext>>,
    is_gateway: bool,
    has_seeds: bool,
    key_policy: KeyPolicy,
    has_started: AtomicBool,
    is_stopping: AtomicBool,
    /// Stays set, so that a node that joins does not make every gateway unready at once.
    has_synced: AtomicBool,
    has_responses: OnceLock<watch::Receiver<bool>>,
    servers: OnceLock<ServerList>,
}

impl ReadinessProbe {
    pub(crate) fn new(config: &Config, mesh: &Mesh, actors: &supervision_tree::Node) -> Self {
        Self {
            mesh: mesh.clone(),
            client: actors.client().clone(),
            workers: actors.workers().to_vec(),
            is_gateway: config.roles.gateway,
            has_seeds: !config.seeds.is_empty(),
            key_policy: KeyPolicy::new(config),
            has_started: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            has_synced: AtomicBool::new(false),
            has_responses: OnceLock::new(),
            servers: OnceLock::new(),
        }
    }

    /// Keeps a gateway from being ready until it has its share of the stored responses.
    pub(crate) fn wait_for_responses(&self, has_caught_up: watch::Receiver<bool>) {
        self.has_responses.get_or_init(|| has_caught_up);
    }

    /// Makes a node without a gateway ready while it can use any of `servers`, rather than all.
    pub(crate) fn follow_servers(&self, servers: ServerList) {
        self.servers.get_or_init(|| servers);
    }

    pub(crate) fn mark_started(&self) {
        self.has_started.store(true, Ordering::Relaxed);
    }

    pub(crate) fn mark_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn check(&self) -> Readiness {
        let obstacle = if self.is_stopping.load(Ordering::Relaxed) {
            Some("shutting down".to_owned())
        } else if !self.has_started.load(Ordering::Relaxed) {
            Some("the node is starting".to_owned())
        } else if self.is_gateway {
            self.gateway_obstacle().map(str::to_owned)
        } else {
            self.backend_obstacle()
        };
        obstacle.map_or(Readiness::Ready, Readiness::NotReady)
    }

    fn gateway_obstacle(&self) -> Option<&'static str> {
        let snapshot = self.mesh.snapshot();
        if let Some(obstacle) = self.key_policy.find_obstacle(&snapshot) {
            return Some(obstacle);
        }
        if self.has_seeds && snapshot.nodes.len() < 2 && !self.client.is_ready() {
            return Some(NO_PEERS);
        }

        if self.has_responses.get().is_some_and(|has| !*has.borrow()) {
            return Some("the node is receiving stored responses from other gateways");
        }

        let mut nodes = snapshot.nodes.iter();
        let has_records =
            nodes.all(|node| node.state != NodeState::Alive || node.record.version > 0);
        if has_records && self.client.catalog().missing_cards.is_empty() {
            self.has_synced.store(true, Ordering::Relaxed);
        }
        let has_synced = self.has_synced.load(Ordering::Relaxed);
        (!has_synced).then_some("the node is fetching the cluster's models")
    }

    /// Checks a node without the gateway role.
    fn backend_obstacle(&self) -> Option<String> {
        if let Some(reason) = group::unready_reason(&self.mesh.local_record()) {
            return Some(reason);
        }

        // An isolated node serves nothing, so a rolling update must not count it as available.
        let snapshot = self.mesh.snapshot();
        let record = &snapshot.node(self.mesh.node())?.record;
        if snapshot.nodes.len() < 2 && (self.has_seeds || record.roles == ["worker"]) {
            return Some(NO_PEERS.to_owned());
        }

        if let Some(servers) = self.servers.get() {
            let reason = "the node can use none of its servers; see `starling status`";
            return (!servers.has_usable_server()).then(|| reason.to_owned());
        }

        let mut workers = self.workers.iter();
        if let Some(worker) = workers.find(|it| it.lacks_weights() && !it.awaits_trainer()) {
            return Some(format!(
                "the engine of {} lacks the model's current weights",
                worker.id()
            ));
        }

        let unavailable = record.instances.iter().find(|instance| {
            instance.kind == InstanceKind::Worker
                && instance.lifecycle == Lifecycle::Warming
                && !WorkerStatus::decode(&instance.status)
                    .is_ok_and(|status| status.phase.is_deliberate())
        })?;
        Some(format!(
            "the engine of {} is unavailable",
            unavailable.endpoint
        ))
    }
}
