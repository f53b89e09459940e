//! Rate limiting tests with several gateways on a real mesh.

use std::time::{Duration, Instant};

use starling_cluster::discovery::InstanceKind;
use starling_protocol::generate::GenerateError;

use crate::client::GenerateCall;
use crate::rate_limit::quota::{BURST_SECS, rank_owners};
use crate::tests::harness::{
    HANG_TIMEOUT, TestModel, TestNode, collect_frames, eventually, prompt, spec,
};

/// 10 tokens/s with a burst of 150.
const PER_MINUTE: u64 = 600;
/// Tokens per request: 20 prompt and 5 output.
const COST: f64 = 25.0;

fn call(fixture: &TestNode, tenant: &str, seed: u32) -> GenerateCall {
    let call = fixture.call(spec(prompt(seed * 40, 20), 5), HANG_TIMEOUT);
    GenerateCall {
        tenant: tenant.to_owned(),
        tokens_per_minute: Some(PER_MINUTE),
        ..call
    }
}

/// Tokens admitted until every gateway rejected a request.
struct Usage {
    tokens: f64,
    started_at: Instant,
    /// Whether a request was so slow that its gateway may have given up on the quota server and
    /// granted itself tokens.
    may_have_timed_out: bool,
    retry_after_ms: u64,
}

async fn exhaust_quota(gateways: &[&TestNode], tenant: &str) -> Usage {
    let mut usage = Usage {
        tokens: 0.0,
        started_at: Instant::now(),
        may_have_timed_out: false,
        retry_after_ms: 0,
    };
    let mut rejected = vec![false; gateways.len()];

    for seed in 0.. {
        let index = seed as usize % gateways.len();
        if rejected.iter().all(|rejected| *rejected) {
            break;
        }

        let gateway = gateways[index];
        let start = Instant::now();
        match gateway
            .node
            .client()
            .generate(call(gateway, tenant, seed))
            .await
        {
            Ok(stream) => {
                collect_frames(stream).await.expect("request completes");
                usage.tokens += COST;
            }
            Err(GenerateError::TenantLimit {
                retry_after_ms,
                reason,
            }) => {
                assert!(reason.contains(tenant), "{reason}");
                rejected[index] = true;
                usage.retry_after_ms = retry_after_ms;
            }
            Err(error) => panic!("{error}"),
        }
        usage.may_have_timed_out |= start.elapsed() > Duration::from_millis(1_300);
    }

    usage
}

impl Usage {
    /// Asserts the admission bound documented in the `quota` module.
    fn assert_within_bound(&self, server_instances: f64, clients: f64) {
        let (server_instances, concurrent_servers) = if self.may_have_timed_out {
            (server_instances + clients, 2.0)
        } else {
            (server_instances, 1.0)
        };
        let rate = PER_MINUTE as f64 / 60.0;
        let bound = concurrent_servers * rate * self.started_at.elapsed().as_secs_f64()
            + server_instances * rate * BURST_SECS
            + clients * (COST + 1.0);
        assert!(
            self.tokens <= bound,
            "{} tokens, bound {bound}",
            self.tokens
        );
    }
}

async fn wait_for_routers(fixture: &TestNode, count: usize) {
    eventually("routers are discovered", || {
        fixture
            .mesh
            .snapshot()
            .routable(InstanceKind::Router)
            .count()
            == count
    })
    .await;
    eventually("worker is discovered", || fixture.node.client().is_ready()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_gateways_share_one_rate_limit() {
    let backend = TestNode::start_ready("budget-back", TestModel::new(), 1).await;
    let seeds = vec![backend.mesh.address().to_string()];
    let gateway_a = TestNode::join("budget-gw1", None, false, seeds.clone()).await;
    let gateway_b = TestNode::join("budget-gw2", None, false, seeds).await;
    wait_for_routers(&gateway_a, 1).await;
    wait_for_routers(&gateway_b, 1).await;

    let usage = exhaust_quota(&[&gateway_a, &gateway_b], "search").await;
    usage.assert_within_bound(1.0, 2.0);
    assert!(
        usage.tokens >= 3.0 * COST,
        "admitted only {} tokens of a 150-token burst",
        usage.tokens
    );
    assert!(
        (100..=60_000).contains(&usage.retry_after_ms),
        "{}",
        usage.retry_after_ms
    );

    // Other tenants and unlimited requests are unaffected.
    let other = gateway_a
        .node
        .client()
        .generate(call(&gateway_a, "ads", 1))
        .await
        .expect("other tenant has its own quota");
    let unlimited = GenerateCall {
        tokens_per_minute: None,
        ..call(&gateway_a, "search", 2)
    };
    let unlimited = gateway_a
        .node
        .client()
        .generate(unlimited)
        .await
        .expect("unlimited request is admitted");
    collect_frames(other).await.expect("request completes");
    collect_frames(unlimited).await.expect("request completes");

    for fixture in [gateway_a, gateway_b, backend] {
        fixture.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_ownership_fails_over_to_next_router() {
    let first = TestNode::start_ready("budget-r1", TestModel::new(), 1).await;
    let seeds = vec![first.mesh.address().to_string()];
    let second = TestNode::join(
        "budget-r2",
        Some((TestModel::new(), 1)),
        true,
        seeds.clone(),
    )
    .await;
    let gateway = TestNode::join("budget-r-gw", None, false, seeds).await;
    wait_for_routers(&gateway, 2).await;

    let nodes = [first.mesh.node().clone(), second.mesh.node().clone()];
    let before = exhaust_quota(&[&gateway], "search").await;
    before.assert_within_bound(1.0, 1.0);

    let (owner, successor) = if rank_owners("search", nodes.to_vec())[0] == nodes[0] {
        (first, second)
    } else {
        (second, first)
    };
    owner.shutdown().await;
    wait_for_routers(&gateway, 1).await;

    // The gateway may still be backing off, so retry until a request is admitted.
    let start = Instant::now();
    let mut after = exhaust_quota(&[&gateway], "search").await;
    while after.tokens == 0.0 && start.elapsed() < HANG_TIMEOUT {
        tokio::time::sleep(Duration::from_millis(50)).await;
        after = exhaust_quota(&[&gateway], "search").await;
    }
    assert!(after.tokens > 0.0, "the new owner should grant leases");

    let total = Usage {
        tokens: before.tokens + after.tokens,
        may_have_timed_out: before.may_have_timed_out || after.may_have_timed_out,
        ..before
    };
    total.assert_within_bound(2.0, 1.0);

    gateway.shutdown().await;
    successor.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_uses_local_share_without_router() {
    let fixture = TestNode::start("budget-alone", TestModel::new(), 1, false).await;
    eventually("the worker is listed", || fixture.node.client().is_ready()).await;
    let usage = exhaust_quota(&[&fixture], "search").await;
    assert!(usage.tokens >= 100.0, "{}", usage.tokens);
    usage.assert_within_bound(1.0, 1.0);
    fixture.shutdown().await;
}
