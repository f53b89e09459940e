//! Decides what a node's `/ready` reports.

use std::sync::atomic::{AtomicBool, Ordering};

use starling_actors::client::ClusterClient;
use starling_cluster::discovery::{InstanceKind, Lifecycle, NodeState};
use starling_cluster::mesh::Mesh;
use starling_gateway::Readiness;
use starling_protocol::status::WorkerStatus;

use super::cluster_auth;
use crate::admin::MISSING_KEY_FILE;
use crate::config::Config;
use starling_managed_engine::group;

const NO_PEERS: &str = "the node has no peers; check its seeds and cluster key";

/// The readiness of one node.
#[derive(Debug)]
pub(super) struct ReadinessProbe {
    mesh: Mesh,
    client: ClusterClient,
    is_gateway: bool,
    has_seeds: bool,
    has_api_keys: bool,
    has_started: AtomicBool,
    is_stopping: AtomicBool,
    /// Stays set, so that a node that joins does not make every gateway unready at once.
    has_synced: AtomicBool,
}

impl ReadinessProbe {
    pub(super) fn new(config: &Config, mesh: &Mesh, client: ClusterClient) -> Self {
        Self {
            mesh: mesh.clone(),
            client,
            is_gateway: config.roles.gateway,
            has_seeds: !config.seeds.is_empty(),
            has_api_keys: config.api_keys_file.is_some(),
            has_started: AtomicBool::new(false),
            is_stopping: AtomicBool::new(false),
            has_synced: AtomicBool::new(false),
        }
    }

    pub(super) fn mark_started(&self) {
        self.has_started.store(true, Ordering::Relaxed);
    }

    pub(super) fn mark_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(super) fn check(&self) -> Readiness {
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
        if !self.has_api_keys && cluster_auth::uses_api_keys(&snapshot) {
            return Some(MISSING_KEY_FILE);
        }
        if self.has_seeds && snapshot.nodes.len() < 2 && !self.client.is_ready() {
            return Some(NO_PEERS);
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
