//! Tests of the planner actor on running nodes.

mod scaling_hook;

use std::time::Duration;

use super::status::ModelScalingStatus;
use super::*;
use crate::supervision_tree::NodeOptions;
use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, eventually, prompt, spec, with_timeout,
};
use crate::worker::config::WorkerConfig;

async fn fetch_statuses(fixture: &TestNode) -> Vec<ModelScalingStatus> {
    let node_id = fixture.mesh.node().clone();
    let response = fixture
        .mesh
        .call(&node_id, PlannerMessage::Statuses, HANG_TIMEOUT)
        .await;
    response.expect("status request succeeds")
}

fn options(workers: u16, router: bool) -> NodeOptions {
    let model = Arc::new(TestModel::slow(2));
    let worker_config = WorkerConfig {
        model,
        engine: "test".to_owned(),
        count: workers,
        role: WorkerRole::Both,
    };

    // Generous latency targets make decisions independent of machine speed.
    let ttft_ms = 60_000.0;
    let itl_ms = 60_000.0;
    let config = AutoscalerConfig {
        interval: Duration::from_millis(100),
        ttft_ms,
        itl_ms,
        ..AutoscalerConfig::default()
    };
    let planner = PlannerOptions {
        config,
        ..PlannerOptions::default()
    };

    NodeOptions {
        worker: (workers > 0).then_some(worker_config),
        router,
        planner,
        ..NodeOptions::default()
    }
}

async fn wait_for_status(
    description: &str,
    fixture: &TestNode,
    predicate: impl Fn(&ModelScalingStatus) -> bool,
) -> ModelScalingStatus {
    let wait = async {
        loop {
            if let Some(found) = fetch_statuses(fixture).await.into_iter().find(&predicate) {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    with_timeout(description, wait).await
}

#[tokio::test(flavor = "multi_thread")]
async fn advise_mode_observes_traffic_without_scaling() {
    let fixture = TestNode::with_options("plan-alone", options(2, true), Vec::new()).await;
    with_timeout("ready", fixture.node.ready()).await;

    let has_two_workers = |status: &ModelScalingStatus| {
        status
            .evaluation
            .as_ref()
            .is_some_and(|evaluation| evaluation.current.both == 2)
    };
    wait_for_status("first evaluation", &fixture, has_two_workers).await;

    // An evaluation shows only recent traffic.
    let send_requests = async {
        for seed in 0..u32::MAX {
            fixture
                .complete(spec(prompt(seed, 64), 20))
                .await
                .expect("request completes");
        }
    };
    let has_traffic = |status: &ModelScalingStatus| {
        status
            .evaluation
            .as_ref()
            .is_some_and(|evaluation| evaluation.metrics.output_tokens > 0.0)
    };
    let status = tokio::select! {
        status = wait_for_status("traffic is observed", &fixture, has_traffic) => status,
        () = send_requests => unreachable!(),
    };
    let metrics = status.evaluation.expect("an evaluation").metrics;
    assert!(
        (metrics.output_tokens - 20.0).abs() < 1e-9 && (metrics.prompt_tokens - 64.0).abs() < 1e-9,
        "{metrics:?}"
    );

    // Once idle, a scale-down is recommended but not applied.
    let advises_scale_down = |status: &ModelScalingStatus| {
        status
            .history
            .first()
            .is_some_and(|event| event.action == "scale to 1 aggregated")
    };
    let advised = wait_for_status("scale-down recommendation", &fixture, advises_scale_down).await;
    assert!(
        advised
            .history
            .iter()
            .all(|event| event.outcome == "advised"),
        "{advised:?}"
    );

    eventually("both workers report load", || {
        fixture.node.num_synced_workers() == 2
    })
    .await;

    fixture.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_fails_over_to_next_router() {
    let first = TestNode::with_options("plan-a", options(0, true), Vec::new()).await;
    let seeds = vec![first.mesh.address().to_string()];
    let second = TestNode::with_options("plan-b", options(0, true), seeds.clone()).await;
    let workers = TestNode::with_options("plan-w", options(1, false), seeds).await;
    with_timeout("ready", workers.node.ready()).await;

    let node_id = first.mesh.node().clone();
    let other = second.mesh.node().clone();
    let model = ModelId::new("test").expect("name");
    let leader =
        crate::router::sharding::rendezvous::rank_routers(&model, 0, vec![node_id.clone(), other])
            .remove(0);
    let (leader, next) = if leader == node_id {
        (first, second)
    } else {
        (second, first)
    };

    let has_evaluated = |status: &ModelScalingStatus| {
        status
            .evaluation
            .as_ref()
            .is_some_and(|evaluation| evaluation.current.both == 1)
    };
    wait_for_status("top-ranked router becomes leader", &leader, has_evaluated).await;
    with_timeout("standby router releases leadership", async {
        while !fetch_statuses(&next).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;

    leader.shutdown().await;
    let status = wait_for_status("standby router becomes leader", &next, has_evaluated).await;
    assert_eq!(status.leader, next.mesh.node().to_string());

    next.shutdown().await;
    workers.shutdown().await;
}
