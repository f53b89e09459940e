//! Tests the states that are hard to hold a real cluster in.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::discovery::{Instance, Lifecycle, NodeRecord, NodeState, NodeView};
use starling_ids::{EndpointName, Incarnation};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::{NodeStatus, WorkerStatus};
use starling_protocol::weights::WeightUpdate;

use super::*;
use crate::admin::responses::worker_rows;

/// A node that serves one endpoint.
fn node(name: &str, endpoint: &str, kind: InstanceKind) -> NodeView {
    let address = "10.0.0.1:7400".parse().unwrap();
    let endpoint = EndpointName::new(endpoint).unwrap();
    let record = NodeRecord {
        version: 1,
        instances: vec![Instance::new(endpoint, kind, Lifecycle::Serving)],
        ..NodeRecord::new(NodeId::new(name).unwrap(), Incarnation(1), address)
    };
    NodeView {
        record: Arc::new(record),
        state: NodeState::Alive,
    }
}

fn frontend() -> Vec<NodeView> {
    vec![
        node("g", "starling/gateway/http", InstanceKind::Gateway),
        node("r", "starling/router/route", InstanceKind::Router),
    ]
}

fn summarize(nodes: Vec<NodeView>, on_demand: Option<&str>) -> ClusterStatus {
    let mut catalog = Catalog::default();
    let model = on_demand.map(|name| ModelId::new(name).unwrap());
    catalog.on_demand.extend(model);

    inputs(&Snapshot { nodes }, &catalog).summarize()
}

/// The view of the first node of `snapshot`, to which no other node has reported anything.
fn inputs<'a>(snapshot: &'a Snapshot, catalog: &'a Catalog) -> StatusInputs<'a> {
    static NO_QUEUES: BTreeMap<String, u32> = BTreeMap::new();
    StatusInputs {
        observer: &snapshot.nodes[0].record.node,
        has_just_restarted: false,
        snapshot,
        catalog,
        workers: &[],
        losses: &[],
        missing_routers: &[],
        missing_gateways: &[],
        quarantine: &[],
        confined: &[],
        gateway_queue: None,
        router_queue: None,
        unrouted_queues: &NO_QUEUES,
    }
}

#[test]
fn registered_alias_of_a_model_without_workers_is_a_problem() {
    let model = |name| ModelId::new(name).unwrap();
    let mut catalog = Catalog::default();
    catalog.on_demand.insert(model("new"));
    // A model takes precedence over an alias with its name.
    let aliases = [("a", "new"), ("b", "old"), ("new", "old")];
    let aliases = aliases.map(|(name, target)| (name.to_owned(), model(target)));
    Arc::make_mut(&mut catalog.desired).aliases = aliases.into();

    let status = inputs(&Snapshot { nodes: frontend() }, &catalog).summarize();
    let problems = status.problems.iter().filter(|it| it.kind == "alias");
    assert_eq!(Vec::from_iter(problems.map(|it| &it.name)), ["b"]);
}

#[test]
fn model_whose_last_worker_died_is_unavailable_although_another_serves() {
    let snapshot = Snapshot { nodes: frontend() };
    let mut catalog = Catalog::default();
    catalog.on_demand.insert(ModelId::new("other").unwrap());
    let loss = Loss {
        name: "w/0".to_owned(),
        duty: Duty::Worker(ModelId::new("m").unwrap()),
        cause: loss_tracker::Cause::Silence,
        age: Duration::from_secs(130),
    };

    let inputs = StatusInputs {
        losses: &[loss],
        ..inputs(&snapshot, &catalog)
    };
    let status = inputs.summarize();
    assert_eq!(status.health, ClusterHealth::Unavailable);
    assert_eq!(status.problems[0].name, "m");
    assert!(status.problems[1].reason.contains("2 min ago"));
}

#[test]
fn queue_of_a_worker_that_no_router_lists_is_counted() {
    let mut worker = node("w", "starling/worker-0/generate", InstanceKind::Worker);
    Arc::make_mut(&mut worker.record).instances[0].model = ModelId::new("m").ok();
    let snapshot = Snapshot {
        nodes: vec![worker],
    };

    let catalog = Catalog::default();
    let inputs = StatusInputs {
        workers: &worker_rows(&snapshot, Vec::new()),
        unrouted_queues: &[("w/0".to_owned(), 5)].into(),
        ..inputs(&snapshot, &catalog)
    };
    assert_eq!(inputs.summarize().models[0].waiting, Some(5));
}

#[test]
fn model_that_is_scaled_to_zero_is_healthy() {
    let status = summarize(frontend(), Some("m"));
    assert_eq!(status.health, ClusterHealth::Healthy);
    assert_eq!(status.models[0].state, ModelState::ScaledToZero);
}

#[test]
fn gateway_without_keys_is_a_problem_only_in_a_cluster_that_has_them() {
    for uses_api_keys in [false, true] {
        let mut nodes = frontend();
        let record = Arc::make_mut(&mut nodes[0].record);
        record.uses_api_keys = uses_api_keys;
        record.status = NodeStatus {
            has_keyless_gateway: true,
            ..NodeStatus::default()
        }
        .encode();

        let problems = summarize(nodes, Some("m")).problems;
        let names_remedy = |problem: &StatusProblem| problem.reason.contains("--api-keys-file");
        assert_eq!(problems.iter().any(names_remedy), uses_api_keys);
    }
}

#[test]
fn keyed_engine_is_a_problem_for_a_gateway_without_keys_unless_it_opts_out() {
    for allows_unauthenticated in [false, true] {
        let mut nodes = frontend();
        Arc::make_mut(&mut nodes[0].record).status = NodeStatus {
            has_keyless_gateway: true,
            has_keyed_engine: true,
            allows_unauthenticated,
            ..NodeStatus::default()
        }
        .encode();

        let problems = summarize(nodes, Some("m")).problems;
        let names_remedy = |problem: &StatusProblem| problem.reason.contains("--api-keys-file");
        assert_eq!(problems.iter().any(names_remedy), !allows_unauthenticated);
    }
}

#[test]
fn node_that_awaits_the_writer_names_the_remedy() {
    let mut nodes = frontend();
    Arc::make_mut(&mut nodes[0].record).status = NodeStatus {
        awaits_writer: true,
        ..NodeStatus::default()
    }
    .encode();

    let status = summarize(nodes, Some("m"));
    assert_eq!(status.health, ClusterHealth::Degraded);
    assert_eq!(status.problems[0].state, "awaiting-writer");
    assert!(status.problems[0].reason.contains("writer=yes"));
}

#[test]
fn error_in_the_api_keys_file_degrades_the_cluster() {
    let mut nodes = frontend();
    Arc::make_mut(&mut nodes[0].record).status = NodeStatus {
        api_keys_error: Some("line 2: weight must be an integer".to_owned()),
        ..NodeStatus::default()
    }
    .encode();

    let status = summarize(nodes, Some("m"));
    assert_eq!(status.health, ClusterHealth::Degraded);
    assert_eq!(status.problems[0].state, "invalid-keys");
    assert!(status.problems[0].reason.contains("line 2"));
}

#[test]
fn early_eviction_of_responses_is_listed_in_a_healthy_cluster() {
    let mut nodes = frontend();
    Arc::make_mut(&mut nodes[0].record).status = NodeStatus {
        is_evicting_responses: true,
        ..NodeStatus::default()
    }
    .encode();

    let status = summarize(nodes, Some("m"));
    assert_eq!(status.health, ClusterHealth::Healthy);
    assert_eq!(status.problems[0].state, "evicting");
}

#[test]
fn cluster_that_only_hosts_actors_is_healthy() {
    let host = node("a", "starling/actors/counter", InstanceKind::Service);
    let status = summarize(vec![host], None);
    assert_eq!(status.health, ClusterHealth::Healthy);
    assert_eq!(status.actor_kinds["counter"], 1);
}

#[test]
fn outages_precede_faults_and_faults_precede_planned_changes() {
    let mut nodes = frontend();
    Arc::make_mut(&mut nodes[0].record).instances[0].lifecycle = Lifecycle::Draining;
    nodes[1].state = NodeState::Suspect;

    let status = summarize(nodes, Some("m"));

    let describe = |problem: &StatusProblem| format!("{} {}", problem.name, problem.state);
    let problems = status.problems.iter().map(describe).collect_vec();
    assert_eq!(problems, ["gateway unavailable", "r suspect", "g draining"]);
    assert_eq!(status.health, ClusterHealth::Unavailable);
}

/// Lists the problems of a worker with `status`.
fn worker_problems(status: &WorkerStatus) -> Vec<StatusProblem> {
    let mut worker = node("w", "starling/worker-0/generate", InstanceKind::Worker);
    let instance = &mut Arc::make_mut(&mut worker.record).instances[0];
    instance.model = ModelId::new("m").ok();
    instance.status = status.encode();

    let snapshot = Snapshot {
        nodes: vec![worker],
    };
    problems::check_workers(&StatusInputs {
        workers: &worker_rows(&snapshot, Vec::new()),
        ..inputs(&snapshot, &Catalog::default())
    })
}

#[test]
fn sleeping_worker_is_a_problem_only_if_it_cannot_reconcile() {
    let mut status = WorkerStatus {
        phase: WorkerPhase::Asleep,
        ..WorkerStatus::default()
    };
    assert!(worker_problems(&status).is_empty());

    status.reconcile_error = Some("out of memory".to_owned());
    let problems = worker_problems(&status);
    assert_eq!(problems[0].reason, "out of memory");
}

#[test]
fn failed_update_is_a_problem_while_its_model_has_workers() {
    let model = ModelId::new("m").unwrap();
    let update = WeightUpdate {
        id: 1,
        stage: UpdateStage::Failed,
        error: Some("aborted".to_owned()),
        base: None,
        previous: Default::default(),
        target: Default::default(),
        is_rolling: true,
        timeout_secs: 1,
    };
    let mut catalog = Catalog::default();
    let desired = Arc::make_mut(&mut catalog.desired);
    desired.weights.insert(model.clone(), update);
    assert_eq!(problems::check_updates(&catalog).count(), 0);

    catalog.announced.insert(model);
    assert_eq!(problems::check_updates(&catalog).count(), 1);
}
