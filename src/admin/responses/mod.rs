//! Response types of the admin API.
//!
//! Responses are sent as MessagePack and printed as tables or JSON.

mod status_fields;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use starling_actors::catalog::builder::worker_id;
use starling_actors::catalog::snapshot::Catalog;
use starling_actors::planner::status::ModelScalingStatus;
use starling_actors::worker::kv_cache_stats::CacheTierStats;
use starling_cluster::discovery::{
    Instance, InstanceKind, Lifecycle, NodeRecord, NodeState, NodeView, Routability, Snapshot,
};
use starling_cluster::supervision;
use starling_cluster::transport::wire::{PROTOCOL, common_version};
use starling_ids::{NodeId, WorkerId};
use starling_protocol::adapters::{RegisteredAdapter, versioned_name};
use starling_protocol::endpoints;
use starling_protocol::health::{ConfinedTenant, QuarantinedRequest, WorkerStats};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::{NodeStatus, WorkerStatus};

use self::status_fields::{node_fields, worker_fields};
use starling_managed_engine::group;

/// A cluster member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRow {
    /// Node name.
    pub name: String,
    /// `alive`, `suspect`, `unreachable` or `incompatible`, according to the queried node.
    pub state: String,
    /// Boot counter, which increases on every restart.
    pub incarnation: u64,
    /// Address for cluster traffic.
    pub address: String,
    /// HTTP listen address, if any.
    pub http: Option<String>,
    /// Any of `gateway`, `router` and `worker`.
    pub roles: Vec<String>,
    /// Number of registered instances.
    pub instances: usize,
    /// Software name and version.
    pub software: String,
    /// Lifecycle state of the node's instance that is closest to serving, or `joining` until the
    /// node's service discovery record arrives.
    pub lifecycle: String,
    /// The fields of the node's status that are set.
    pub status: BTreeMap<String, String>,
    /// User-defined node labels.
    pub labels: BTreeMap<String, String>,
    /// Address of another live process that claims this name. Reported only for the queried node.
    pub name_conflict: Option<String>,
}

/// One endpoint served by one node, as registered in service discovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceRow {
    /// `namespace/component/endpoint`.
    pub endpoint: String,
    /// Name of the hosting node.
    pub node: String,
    /// The node's boot counter.
    pub incarnation: u64,
    /// `worker`, `router`, `gateway` or `service`.
    pub kind: String,
    /// `joining`, `warming`, `serving`, `draining`, `drained` or `gone`.
    pub lifecycle: String,
    /// `alive`, `suspect` or `unreachable`.
    pub node_state: String,
    /// Served model, if any.
    pub model: Option<String>,
    /// The labels of a worker's node, or those that an application has given its service.
    pub labels: BTreeMap<String, String>,
    /// Maximum number of concurrent requests.
    pub capacity: Option<u32>,
    /// Routing eligibility: `yes`, `last resort` or `no`.
    pub routable: String,
    /// The model version of a worker.
    pub version: Option<String>,
    /// Why a live, serving worker is excluded from routing.
    pub excluded: Option<String>,
    /// The processing mode of a routable model version: `gateway`, `auto`, `engine` or `pooling`.
    pub processing: Option<String>,
    /// The name of a worker, as `NODE/INDEX`.
    pub worker: Option<String>,
    /// The fields of a worker's status that are set, or a gateway's address.
    pub status: BTreeMap<String, String>,
    /// The tokens per step that routers plan with for a routable worker.
    #[serde(default)]
    pub max_num_batched_tokens: Option<u32>,
}

/// A worker's published state, with the routers' view of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerRow {
    /// Counters are zero unless `is_routed`.
    #[serde(flatten)]
    pub stats: WorkerStats,
    /// Whether a router lists the worker.
    pub is_routed: bool,
    /// `serving`, `paused`, `asleep`, `updating`, `draining` or `down`.
    pub phase: Option<String>,
    /// Why the worker is not serving.
    pub phase_reason: Option<String>,
    /// Identifies the weights that the engine has loaded.
    pub weights_epoch: Option<String>,
    /// `checking`, `write-back`, `plain-saves`, `engine-tier` or `no-connector`, with
    /// `: REASON` if something has fallen short.
    pub kv_connector: Option<String>,
    /// Why the worker cannot reach its desired state.
    pub reconcile_error: Option<String>,
    /// The server that the worker stands for, if its node lists several.
    #[serde(default)]
    pub engine_url: Option<String>,
}

/// All workers, whether or not they are serving.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkersResponse {
    /// One row per worker, sorted by name.
    pub workers: Vec<WorkerRow>,
    /// Routers that failed to respond.
    pub missing: Vec<NodeFailure>,
}

/// Describes each worker in `snapshot`. `routed` has the rows of all routers.
pub(super) fn worker_rows(snapshot: &Snapshot, routed: Vec<WorkerStats>) -> Vec<WorkerRow> {
    let routed = merge_worker_stats(routed);
    let describe = |(view, instance): (&NodeView, &Instance)| {
        let index = endpoints::worker_index(&instance.endpoint)?;
        let worker = format!("{}/{index}", view.record.node);
        let position = routed.binary_search_by(|stats| stats.worker.cmp(&worker));
        let stats = match position {
            Ok(position) => routed[position].clone(),
            Err(_) => WorkerStats {
                worker,
                model: instance.model.clone()?,
                requests: 0,
                errors: 0,
                ttft_ms: None,
                itl_ms: None,
                running: 0,
                waiting: 0,
                kv_usage: None,
                is_slow: false,
                ejection: None,
                unreachable_sources: Vec::new(),
            },
        };

        let status = WorkerStatus::decode(&instance.status).ok();
        let status = status.as_ref();
        let (phase, phase_reason) = match view.state {
            NodeState::Alive | NodeState::Suspect => (
                status.map(|status| status.phase.to_string()),
                status.and_then(|status| status.phase_reason.clone()),
            ),
            state => (
                Some(WorkerPhase::Down.to_string()),
                Some(format!("the node is {}", state.label())),
            ),
        };
        Some(WorkerRow {
            stats,
            is_routed: position.is_ok(),
            phase,
            phase_reason,
            weights_epoch: status.and_then(|status| status.weights_epoch.clone()),
            kv_connector: status.and_then(|status| status.kv_connector.clone()),
            reconcile_error: status.and_then(|status| status.reconcile_error.clone()),
            engine_url: status.and_then(|status| status.engine_url.clone()),
        })
    };

    let mut rows: Vec<_> = snapshot
        .instances(InstanceKind::Worker)
        .filter_map(describe)
        .collect();
    rows.sort_by(|a, b| a.stats.worker.cmp(&b.stats.worker));
    rows
}

/// Combines the routers' views of each worker. Latencies are those of the router that sent it the
/// most requests.
fn merge_worker_stats(mut rows: Vec<WorkerStats>) -> Vec<WorkerStats> {
    rows.sort_by(|a, b| a.worker.cmp(&b.worker).then(b.requests.cmp(&a.requests)));
    rows.dedup_by(|other, first| {
        let is_same = other.worker == first.worker;
        if is_same {
            first.requests += other.requests;
            first.errors += other.errors;
            first.ttft_ms = first.ttft_ms.or(other.ttft_ms);
            first.itl_ms = first.itl_ms.or(other.itl_ms);
            first.ejection = first.ejection.or(other.ejection);
        }
        is_same
    });
    rows
}

/// The node that saves adapters and weight updates.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WriterStatus {
    /// `None` before the first change.
    pub(crate) node: Option<NodeId>,
    pub(crate) term: u64,
    pub(crate) changes: u64,
    /// Why it takes no changes.
    pub(crate) problem: Option<String>,
}

/// A registered LoRA adapter, and the workers that have loaded it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct AdapterRow {
    pub(crate) name: String,
    pub(crate) model: String,
    pub(crate) source: String,
    pub(crate) digest: String,
    pub(crate) tenants: Vec<String>,
    pub(crate) workers: Vec<String>,
}

impl AdapterRow {
    pub(super) fn new(name: &str, adapter: &RegisteredAdapter, catalog: &Catalog) -> Self {
        let versioned = versioned_name(name, &adapter.digest);
        let workers = catalog
            .live_workers(&adapter.model)
            .filter(|worker| worker.status().adapters.contains_key(&versioned));

        Self {
            name: name.to_owned(),
            model: adapter.model.to_string(),
            source: adapter.source.clone(),
            digest: adapter.digest.clone(),
            tenants: adapter.tenants.iter().cloned().collect(),
            workers: workers.map(|worker| worker.id.to_string()).collect(),
        }
    }
}

pub(super) fn adapter_rows(catalog: &Catalog) -> Vec<AdapterRow> {
    let adapters = catalog.desired.adapters.iter();
    let rows = adapters.map(|(name, adapter)| AdapterRow::new(name, adapter, catalog));
    rows.collect()
}

/// Quarantined requests and confined tenants across routers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct QuarantineResponse {
    /// The requests, by router.
    pub requests: Vec<QuarantinedRequest>,
    /// The confined tenants, by router.
    pub tenants: Vec<ConfinedTenant>,
    /// Routers that failed to respond.
    pub missing: Vec<NodeFailure>,
}

/// KV cache statistics across workers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CachesResponse {
    /// One row per worker and tier, device tier first.
    pub caches: Vec<CacheTierStats>,
    /// Worker nodes that failed to respond.
    pub missing: Vec<NodeFailure>,
    /// The estimated share of the blocks in device and host memory that repeat another, on any worker.
    pub duplicate_share: Option<f64>,
}

/// Planner status across models.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PlansResponse {
    /// One row per model, reported by the router responsible for autoscaling that model. Sorted by
    /// model.
    pub plans: Vec<ModelScalingStatus>,
    /// Routers that failed to respond.
    pub missing: Vec<NodeFailure>,
}

/// Status of a supervised actor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorRow {
    /// Name of the hosting node.
    pub node: String,
    /// Path in the node's supervision tree.
    pub path: String,
    /// Actor type, such as `worker`, `link` or `supervisor`.
    pub kind: String,
    /// `starting`, `running`, `restarting`, `stopping` or `stopped`.
    pub state: String,
    /// Restarts since the node started.
    pub restarts: u64,
    /// Number of queued messages.
    pub mailbox_depth: u64,
    /// Seconds since the last start or restart.
    pub uptime_secs: u64,
    /// The remote node (`NODE`) or actor (`NODE sdk/NAME`) that spawned this actor. The actor stops
    /// when its owner does.
    pub owner: Option<String>,
}

/// A node that failed to respond to a cluster-wide query.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFailure {
    /// Node name.
    pub node: String,
    /// Error message.
    pub reason: String,
}

/// Actors across the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorsResponse {
    /// Actors, sorted by node and path.
    pub actors: Vec<ActorRow>,
    /// Nodes that failed to respond, sorted by name.
    pub missing: Vec<NodeFailure>,
}

/// Lists cluster members, sorted by name. `name_conflict` is the address of another process that
/// claims the local node's name.
pub(super) fn node_rows(
    snapshot: &Snapshot,
    local_node: &NodeId,
    name_conflict: Option<SocketAddr>,
) -> Vec<NodeRow> {
    let row = |view: &NodeView| NodeRow {
        name: view.record.node.to_string(),
        state: match view.record.protocol {
            Some(range) if common_version(PROTOCOL, range).is_none() => "incompatible",
            _ => view.state.label(),
        }
        .to_owned(),
        incarnation: view.record.incarnation.0,
        address: view.record.address.to_string(),
        http: view.record.http.map(|http| http.to_string()),
        roles: view.record.roles.clone(),
        instances: view.record.instances.len(),
        software: view.record.software.clone(),
        lifecycle: node_lifecycle(&view.record).label().to_owned(),
        status: NodeStatus::decode(&view.record.status)
            .map(|status| node_fields(&status))
            .unwrap_or_default(),
        labels: view.record.labels.clone(),
        name_conflict: name_conflict
            .filter(|_| view.record.node == *local_node)
            .map(|address| address.to_string()),
    };

    snapshot.nodes.iter().map(row).collect()
}

fn node_lifecycle(record: &NodeRecord) -> Lifecycle {
    if is_waiting_for_engine(record) {
        return Lifecycle::Warming;
    }
    record.lifecycle()
}

/// Whether a node has joined but cannot start its workers yet. Members of an engine group and nodes
/// that list servers are excluded, because they publish their own state and may never run a worker.
pub(super) fn is_waiting_for_engine(record: &NodeRecord) -> bool {
    let is_worker = record.roles.iter().any(|role| role == "worker");
    let lists_servers =
        || NodeStatus::decode(&record.status).is_ok_and(|it| !it.servers.is_empty());
    is_worker && record.instances.is_empty() && !group::is_member(record) && !lists_servers()
}

/// Lists instances, sorted by endpoint and node.
pub(super) fn instance_rows(snapshot: &Snapshot, catalog: &Catalog) -> Vec<InstanceRow> {
    let routed = catalog.workers().map(|(_, it)| (&it.id, &it.limits));
    let routed: BTreeMap<&WorkerId, _> = routed.collect();

    let exclusion_reason = |view: &NodeView, instance: &Instance| {
        let id = worker_id(view, instance)?;
        if instance.kind != InstanceKind::Worker
            || view.routable(instance) == Routability::No
            || routed.contains_key(&id)
        {
            return None;
        }
        let rejection = catalog.rejected.iter().find(|(worker, _)| *worker == id);
        let reason = rejection.map_or("model card not fetched yet", |(_, reason)| reason);
        Some(reason.to_owned())
    };

    let modes: BTreeMap<String, &str> = catalog
        .models
        .iter()
        .map(|(key, model)| (key.version.to_string(), model.card.processing.into()))
        .collect();

    let mut rows = Vec::new();
    for view in &snapshot.nodes {
        for instance in &view.record.instances {
            let excluded = exclusion_reason(view, instance);
            let routable = match view.routable(instance) {
                Routability::Yes if excluded.is_none() => "yes",
                Routability::LastResort if excluded.is_none() => "last resort",
                _ => "no",
            };

            let status = WorkerStatus::decode(&instance.status).ok();
            let (labels, fields) = match instance.kind {
                InstanceKind::Worker => (&view.record.labels, status.as_ref().map(worker_fields)),
                InstanceKind::Gateway => {
                    let address = |http: SocketAddr| [("http".to_owned(), http.to_string())].into();
                    (&instance.labels, view.record.http.map(address))
                }
                InstanceKind::Router | InstanceKind::Service => (&instance.labels, None),
            };
            let version = status.and_then(|status| Some(status.model_version?.to_string()));
            let mode = version.as_ref().and_then(|version| modes.get(version));

            let index = endpoints::worker_index(&instance.endpoint);
            let index = index.filter(|_| instance.kind == InstanceKind::Worker);

            let limits = worker_id(view, instance).and_then(|id| routed.get(&id).copied());

            rows.push(InstanceRow {
                max_num_batched_tokens: limits.map(|limits| limits.max_num_batched_tokens),
                worker: index.map(|index| format!("{}/{index}", view.record.node)),
                endpoint: instance.endpoint.to_string(),
                node: view.record.node.to_string(),
                incarnation: view.record.incarnation.0,
                kind: kind_label(instance.kind).to_owned(),
                lifecycle: instance.lifecycle.label().to_owned(),
                node_state: view.state.label().to_owned(),
                model: instance.model.as_ref().map(ToString::to_string),
                version,
                processing: mode.map(ToString::to_string),
                labels: labels.clone(),
                status: fields.unwrap_or_default(),
                capacity: instance.capacity,
                routable: routable.to_owned(),
                excluded,
            });
        }
    }

    rows.sort_by(|a, b| (&a.endpoint, &a.node).cmp(&(&b.endpoint, &b.node)));
    rows
}

pub(super) fn actor_rows(node: &NodeId, actors: &[supervision::ActorInfo]) -> Vec<ActorRow> {
    let row = |actor: &supervision::ActorInfo| ActorRow {
        node: node.to_string(),
        path: actor.path.clone(),
        kind: actor.kind.clone(),
        state: actor.state.label().to_owned(),
        restarts: actor.restarts,
        mailbox_depth: actor.mailbox_depth,
        uptime_secs: actor.uptime.as_secs(),
        owner: actor.owner.clone(),
    };
    actors.iter().map(row).collect()
}

fn kind_label(kind: InstanceKind) -> &'static str {
    match kind {
        InstanceKind::Worker => "worker",
        InstanceKind::Router => "router",
        InstanceKind::Gateway => "gateway",
        InstanceKind::Service => "service",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use starling_ids::ModelId;
    use std::sync::Arc;

    use starling_actors::catalog::builder::{CardState, build_catalog};
    use starling_cluster::blobs::BlobDigest;
    use starling_ids::{EndpointName, Incarnation};
    use starling_kv::hash::HashSeed;
    use starling_protocol::model::{Capabilities, EngineLimits, ModelCard};

    use super::*;

    fn snapshot() -> Snapshot {
        let status = WorkerStatus {
            phase: WorkerPhase::Serving,
            engine: "simulated".to_owned(),
            is_in_process: true,
            adapters: [("law".to_owned(), "1".to_owned())].into(),
            ..WorkerStatus::default()
        };
        let instance = |endpoint: &str, kind| Instance {
            status: status.encode(),
            capacity: Some(16),
            card: Some(BlobDigest([1; 32])),
            ..Instance::new(
                EndpointName::new(endpoint).unwrap(),
                kind,
                Lifecycle::Serving,
            )
        };

        let view = |name: &str, state, instances| NodeView {
            record: Arc::new(NodeRecord {
                version: 1,
                roles: vec!["worker".into()],
                software: "starling 0.1.0".into(),
                labels: [("zone".to_owned(), "north".to_owned())].into(),
                instances,
                ..NodeRecord::new(
                    NodeId::new(name).unwrap(),
                    Incarnation(3),
                    "10.0.0.1:7400".parse().unwrap(),
                )
            }),
            state,
        };

        let worker = instance("starling/worker-0/generate", InstanceKind::Worker);
        let router = instance("starling/router/route", InstanceKind::Router);
        Snapshot {
            nodes: vec![
                view("a", NodeState::Alive, vec![router, worker.clone()]),
                view("b", NodeState::Suspect, vec![worker]),
            ],
        }
    }

    fn rows_with_card(card: &CardState) -> Vec<InstanceRow> {
        instance_rows(
            &snapshot(),
            &build_catalog(&snapshot(), Default::default(), &Catalog::default(), |_| {
                card.clone()
            }),
        )
    }

    #[test]
    fn excluded_worker_is_not_listed_as_routable() {
        for card in [CardState::Missing, CardState::Unreadable] {
            let rows = rows_with_card(&card);
            assert_eq!(
                rows.iter()
                    .map(|row| row.routable.as_str())
                    .collect::<Vec<_>>(),
                ["yes", "no", "no"]
            );
            assert!(rows[1].excluded.is_some());
        }
    }

    #[test]
    fn worker_is_listed_with_its_status_and_its_nodes_labels() {
        let row = &rows_with_card(&CardState::Missing)[1];
        let expected = serde_json::json!({
            "adapter.law": "1", "engine": "simulated", "in-process": "yes", "phase": "serving",
            "role": "both",
        });
        assert_eq!(serde_json::json!(row.status), expected);
        assert_eq!(Vec::from_iter(row.labels.keys()), ["zone"]);
    }

    #[test]
    fn instances_are_sorted_by_endpoint_then_node() {
        let card = ModelCard {
            id: ModelId::new("m").unwrap(),
            architecture: String::new(),
            checkpoint: String::new(),
            context_length: 64,
            vocab_size: 64,
            block_size: 16,
            bundle_digest: String::new(),
            eos_ids: Vec::new(),
            hash_seed: HashSeed(0),
            processing: Default::default(),
            weights: Default::default(),
            retokenizes_media_prompts: false,
        };
        let limits = EngineLimits {
            max_num_seqs: 16,
            max_waiting: 1,
            max_num_batched_tokens: 16,
            kv_blocks: 4,
        };

        let rows = rows_with_card(&CardState::Loaded(Arc::new(Capabilities {
            card,
            layout_digest: None,
            limits,
        })));

        let order: Vec<_> = rows
            .iter()
            .map(|row| (row.kind.as_str(), row.node.as_str()))
            .collect();
        assert_eq!(order, [("router", "a"), ("worker", "a"), ("worker", "b")]);
        assert_eq!(
            (rows[2].node_state.as_str(), rows[2].routable.as_str()),
            ("suspect", "last resort")
        );
        assert_eq!(
            (rows[1].routable.as_str(), rows[1].capacity),
            ("yes", Some(16))
        );
    }

    #[test]
    fn node_json_has_stable_keys_and_order() {
        let local_node = NodeId::new("a").unwrap();
        let conflict = Some("10.0.0.9:7400".parse().unwrap());
        let rows = node_rows(&snapshot(), &local_node, conflict);
        assert_eq!(
            rows[1].name_conflict, None,
            "the conflict applies only to the local node"
        );
        let text = serde_json::to_string(&rows[0]).unwrap();
        let expected =
            r#"{"name":"a","state":"alive","incarnation":3,"address":"10.0.0.1:7400","http":null,"#;
        assert!(text.starts_with(expected), "{text}");
        let middle = r#""roles":["worker"],"instances":2,"software":"starling 0.1.0","lifecycle":"serving","#;
        assert!(text.contains(middle), "{text}");
        assert!(
            text.ends_with(r#""labels":{"zone":"north"},"name_conflict":"10.0.0.9:7400"}"#),
            "{text}"
        );
    }

    #[test]
    fn actor_rows_include_node_owner_and_uptime() {
        let actor = supervision::ActorInfo {
            path: "workers/0".into(),
            kind: "worker".into(),
            state: supervision::ActorState::Running,
            restarts: 2,
            mailbox_depth: 0,
            uptime: Duration::from_millis(2_900),
            owner: Some("b sdk/parent".into()),
        };
        let rows = actor_rows(&NodeId::new("a").unwrap(), &[actor]);
        assert_eq!(
            (
                rows[0].node.as_str(),
                rows[0].state.as_str(),
                rows[0].uptime_secs
            ),
            ("a", "running", 2)
        );
        assert_eq!(rows[0].owner.as_deref(), Some("b sdk/parent"));
    }
}
