//! Migration of running requests, triggered by a slow worker or a role change. Outputs must match
//! those without migration, with no KV blocks recomputed.

use std::time::Duration;

use futures::future::{join, join_all};
use starling::admin::AdminMessage;
use starling_protocol::disagg::WorkerRole;
use tokio::time::sleep;

use super::client::{SseStream, StreamOutput, fixed_length_request};
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const NUM_STREAMS: usize = 6;
/// About 7 s at full speed, which is longer than the router takes to detect a slow worker.
const MAX_TOKENS: u32 = 100;

/// A frontend, and two workers that each run at least two streams.
struct Fixture {
    frontend: Node,
    workers: Vec<Node>,
    /// The outputs without migration.
    baseline: Vec<StreamOutput>,
    /// Each stream, with the text that was read from it.
    streams: Vec<(String, SseStream)>,
}

async fn open_streams(frontend: &Node, salt: &str) -> Vec<SseStream> {
    join_all((0..NUM_STREAMS).map(async |index| {
        let prompt = format!("{index}: tell a story of the sea");
        let mut body = fixed_length_request(MODEL, &prompt, MAX_TOKENS);
        body["cache_salt"] = salt.into();
        frontend.stream(&body).await
    }))
    .await
}

fn num_running(worker: &Node) -> f64 {
    worker.metric("starling_worker_sequences_running", "")
}

fn num_migrations(frontend: &Node) -> f64 {
    frontend.metric("starling_gateway_migrations_total", r#"outcome="migrated""#)
}

impl Fixture {
    async fn start(cluster: &Cluster) -> Self {
        let frontend = cluster.up("front", &["--role", "router,gateway"]).await;
        let timing = cluster.write_file("timing.toml", "speedup = 0.1\n");
        let workers = join_all(["one", "two"].map(async |name| {
            let args = ["--timing", &timing];
            let worker = cluster.join(name, &[&frontend.address], &args).await;
            frontend.wait_for_workers(name, 1).await;
            worker
        }))
        .await;

        let whole = open_streams(&frontend, "whole").await;
        let baseline = join_all(whole.into_iter().map(SseStream::read_to_end)).await;

        let mut streams = Vec::new();
        for mut stream in open_streams(&frontend, "moved").await {
            streams.push((stream.first_text().await, stream));
        }
        wait_until("both workers are busy", WAIT_TIMEOUT, async || {
            workers.iter().all(|worker| num_running(worker) > 1.0)
        })
        .await;

        Self {
            frontend,
            workers,
            baseline,
            streams,
        }
    }

    /// Asserts that the outputs match the baseline and that nothing was recomputed or leaked.
    async fn assert_streams_complete(self) {
        for ((first, stream), baseline) in self.streams.into_iter().zip(self.baseline) {
            let mut output = stream.read_to_end().await;
            output.text.insert_str(0, &first);
            assert!(output.done && output.error.is_none(), "{output:?}");
            assert_eq!(output, baseline);
        }

        for node in &self.workers {
            let recomputed = node.metric("starling_worker_tokens_recomputed_total", "");
            assert_eq!(recomputed, 0.0, "{}", node.name);
            for name in [
                "starling_worker_kv_blocks_pinned",
                "starling_transfer_leases_open",
            ] {
                wait_until(name, WAIT_TIMEOUT, async || node.metric(name, "") == 0.0).await;
            }
        }
    }
}

#[test]
fn requests_migrate_off_a_slow_worker() {
    simulate(async |cluster| {
        let fixture = Fixture::start(&cluster).await;

        fixture.frontend.inject_fault("one/0", "slow=5").await;
        // The router may leave a worker its last request.
        wait_until("requests migrate", WAIT_TIMEOUT, async || {
            num_migrations(&fixture.frontend) > 0.0 && num_running(&fixture.workers[0]) <= 1.0
        })
        .await;
        let rebalanced = "starling_router_rebalanced_total";
        assert!(fixture.frontend.metric(rebalanced, "") > 0.0);

        fixture.frontend.inject_fault("one/0", "none").await;
        fixture.assert_streams_complete().await;
    });
}

#[test]
fn requests_migrate_when_worker_role_changes() {
    simulate(async |cluster| {
        let fixture = Fixture::start(&cluster).await;
        let num_streams = num_running(&fixture.workers[0]);

        let change = |reply| AdminMessage::SetRole("one/0".to_owned(), WorkerRole::Prefill, reply);
        let _previous: WorkerRole = fixture.frontend.admin(change).await;
        wait_until("all requests migrate", WAIT_TIMEOUT, async || {
            num_migrations(&fixture.frontend) == num_streams
                && num_running(&fixture.workers[0]) == 0.0
        })
        .await;

        fixture.assert_streams_complete().await;
    });
}

#[test]
fn requests_do_not_migrate_between_prefill_workers() {
    simulate(async |cluster| {
        let frontend = cluster.up("front", &["--role", "router,gateway"]).await;
        let timing = cluster.write_file("timing.toml", "speedup = 0.1\n");
        let args = ["--timing", &timing, "--worker-role", "prefill"];
        let _workers = join_all(["one", "two"].map(async |name| {
            let worker = cluster.join(name, &[&frontend.address], &args).await;
            frontend.wait_for_workers(name, 1).await;
            worker
        }))
        .await;

        for stream in open_streams(&frontend, "whole").await {
            let output = stream.read_to_end().await;
            assert!(output.done && output.error.is_none(), "{output:?}");
        }
        assert_eq!(num_migrations(&frontend), 0.0);
    });
}

#[test]
fn stream_that_progresses_between_migrations_survives_the_loss_of_each_target() {
    const NUM_LOSSES: usize = 3;

    simulate(async |cluster| {
        let frontend = cluster.up("front", &["--role", "router,gateway"]).await;
        let timing = cluster.write_file("timing.toml", "speedup = 0.1\n");
        let add_worker = async |name: &str| {
            let args = ["--timing", &timing];
            let worker = cluster.join(name, &[&frontend.address], &args).await;
            frontend.wait_for_workers(name, 1).await;
            worker
        };

        let mut source = add_worker("source0").await;
        let body = fixed_length_request(MODEL, "tell a story of the sea", 1_000);
        let baseline = frontend.stream(&body).await.read_to_end().await;
        let stream = frontend.stream(&body).await;

        let lose_targets = async {
            for round in 1..=NUM_LOSSES {
                sleep(Duration::from_secs(2)).await;
                let target = add_worker(&format!("target{round}")).await;
                let target_id = format!("{}/0", target.name);
                frontend.inject_fault(&target_id, "slow=100").await;

                source.terminate();
                wait_until("the stream migrates", WAIT_TIMEOUT, async || {
                    num_migrations(&frontend) == round as f64
                })
                .await;

                // The target is too slow to have decoded by then.
                source = add_worker(&format!("source{round}")).await;
                target.kill().await;
            }
        };
        let (output, ()) = join(stream.read_to_end(), lose_targets).await;

        assert_eq!(output, baseline);
    });
}
