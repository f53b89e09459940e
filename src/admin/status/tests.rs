//! Tests the states that are hard to hold a real cluster in.

use std::sync::Arc;

use starling_cluster::discovery::{Instance, Lifecycle, NodeRecord, NodeState, NodeView};
use starling_ids::{EndpointName, Incarnation};

use super::*;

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

    let inputs = StatusInputs {
        observer: &NodeId::new("g").unwrap(),
        snapshot: &Snapshot { nodes },
        catalog: &catalog,
        workers: &[],
        missing_routers: &[],
        quarantine: &[],
        router_queue: None,
    };
    inputs.summarize()
}

#[test]
fn model_that_is_scaled_to_zero_is_healthy() {
    let status = summarize(frontend(), Some("m"));
    assert_eq!(status.health, ClusterHealth::Healthy);
    assert_eq!(status.models[0].state, ModelState::ScaledToZero);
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
