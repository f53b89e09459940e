//! Migration of running requests, triggered by a slow worker or a role change. Outputs must match
//! those without migration, with no KV blocks recomputed.

use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use tokio::time::timeout;

use crate::support::harness::{
    Cluster, Node, SseStream, StreamOutput, WAIT_TIMEOUT, fixed_length_request, wait_until,
};

const STREAMS: usize = 8;
/// Output length for the slow-worker test. At 0.14 s per token, the streams last far longer than
/// the router needs to detect the slow worker.
const SLOW_WORKER_TOKENS: u32 = 600;
/// Output length for the role-change test. The streams last at least 10 s, longer than a role
/// change takes on a busy machine.
const ROLE_CHANGE_TOKENS: u32 = 1_500;

/// A frontend and two nodes with one simulated worker each.
struct Fixture {
    cluster: Cluster,
    frontend: Node,
    workers: [Node; 2],
    output_tokens: u32,
}

impl Fixture {
    async fn start(output_tokens: u32) -> Self {
        let cluster = Cluster::new().await;
        let mut frontend = cluster.up("front", &["--role", "router,gateway"]).await;

        let args = [
            "--role",
            "worker",
            "--http",
            "127.0.0.1:0",
            "--workers",
            "1",
        ];
        let one = cluster.join("one", &[&frontend.address], &args).await;
        let two = cluster.join("two", &[&frontend.address], &args).await;

        for node in [&one, &two] {
            wait_until("the worker is serving", WAIT_TIMEOUT, async || {
                cluster.serving_workers(&node.name, &frontend).await == 1
            })
            .await;
        }
        frontend.model.clone_from(&one.model);

        Self {
            cluster,
            frontend,
            workers: [one, two],
            output_tokens,
        }
    }

    async fn run_cli(&self, args: &[&str]) {
        let key = self.cluster.key_path();
        let mut command = args.to_vec();
        command.extend([
            "--node",
            &self.frontend.address,
            "--key-file",
            key.to_str().unwrap(),
        ]);
        let out = self.cluster.run(&command).await;
        assert!(
            out.status.success(),
            "{args:?}: {}",
            String::from_utf8_lossy(&out.stderr)
        );
    }

    fn story_request(&self, index: usize, salt: &str) -> Value {
        let mut body = fixed_length_request(
            &self.frontend.model,
            &format!("{index}: tell a story of the sea"),
            self.output_tokens,
        );
        body["cache_salt"] = salt.into();
        body
    }

    /// Returns the outputs without migration.
    async fn baseline(&self) -> Vec<StreamOutput> {
        join_all((0..STREAMS).map(async |index| {
            self.frontend
                .stream(&self.story_request(index, "whole"))
                .await
                .read_to_end()
                .await
        }))
        .await
    }

    /// Starts streams on both workers. Retries because the router may avoid a worker that appears
    /// slow on a busy machine.
    async fn start_streams(&self) -> Vec<(String, SseStream)> {
        for attempt in 0..5 {
            let salt = format!("moved {attempt}");
            let start_stream = async |index| {
                let mut stream = self
                    .frontend
                    .stream(&self.story_request(index, &salt))
                    .await;
                (stream.first_text().await, stream)
            };
            let streams = join_all((0..STREAMS).map(start_stream)).await;

            let [one, two] = &self.workers;
            let both_busy = async || {
                self.running_sequences(one).await > 1.0 && self.running_sequences(two).await > 1.0
            };
            if timeout(
                Duration::from_secs(2),
                wait_until("both workers are busy", WAIT_TIMEOUT, both_busy),
            )
            .await
            .is_ok()
            {
                return streams;
            }

            join_all(
                streams
                    .into_iter()
                    .map(async |(_, stream)| stream.read_to_end().await),
            )
            .await;
        }

        panic!("one worker never received at least 2 of {STREAMS} streams");
    }

    async fn running_sequences(&self, node: &Node) -> f64 {
        node.metric("starling_worker_sequences_running", "").await
    }

    async fn migration_count(&self) -> f64 {
        self.frontend
            .metric("starling_gateway_migrations_total", "outcome=\"migrated\"")
            .await
    }

    /// Asserts that the outputs match `baseline` and that nothing was recomputed or leaked.
    async fn assert_streams_complete(
        &self,
        streams: Vec<(String, SseStream)>,
        baseline: &[StreamOutput],
    ) {
        let outputs = join_all(
            streams
                .into_iter()
                .map(async |(first, stream)| (first, stream.read_to_end().await)),
        )
        .await;
        for ((first, output), baseline) in outputs.iter().zip(baseline) {
            assert!(output.done && output.error.is_none(), "{output:?}");
            assert_eq!(
                (format!("{first}{}", output.text), &output.finish_reason),
                (baseline.text.clone(), &baseline.finish_reason)
            );
        }

        for node in &self.workers {
            assert_eq!(
                node.metric("starling_worker_tokens_recomputed_total", "")
                    .await,
                0.0,
                "{}",
                node.name
            );
            for name in [
                "starling_worker_kv_blocks_pinned",
                "starling_transfer_leases_open",
            ] {
                let is_zero = async || node.metric(name, "").await == 0.0;
                wait_until(name, WAIT_TIMEOUT, is_zero).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_migrate_off_a_slow_worker() {
    let fixture = Fixture::start(SLOW_WORKER_TOKENS).await;
    let baseline = fixture.baseline().await;
    let streams = fixture.start_streams().await;
    let rebalance_count = async || {
        fixture
            .frontend
            .metric("starling_router_rebalanced_total", "")
            .await
    };

    // The router migrates requests off a worker that is 2x slower than another. A 20x slowdown
    // exceeds that even if a busy machine also slows the other worker.
    fixture.run_cli(&["fault", "one/0", "slow=20"]).await;
    // The router does not migrate a worker's last request, and the slow worker may have only two.
    wait_until("requests migrate", WAIT_TIMEOUT, async || {
        let migrated = fixture.migration_count().await;
        let remaining = fixture.running_sequences(&fixture.workers[0]).await;
        migrated >= 2.0 || (migrated == 1.0 && remaining <= 1.0)
    })
    .await;
    assert!(
        rebalance_count().await > 0.0,
        "the router should have triggered the migrations"
    );

    fixture.run_cli(&["fault", "one/0", "none"]).await;
    fixture.assert_streams_complete(streams, &baseline).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_migrate_when_worker_role_changes() {
    let fixture = Fixture::start(ROLE_CHANGE_TOKENS).await;
    let baseline = fixture.baseline().await;
    let streams = fixture.start_streams().await;
    fixture
        .run_cli(&["workers", "role", "one/0", "prefill"])
        .await;
    wait_until(
        "the prefill worker has no running sequences",
        WAIT_TIMEOUT,
        async || fixture.running_sequences(&fixture.workers[0]).await == 0.0,
    )
    .await;
    // The gateway counts a migration when the target resumes, after the source has stopped.
    wait_until("a request migrates", WAIT_TIMEOUT, async || {
        fixture.migration_count().await > 0.0
    })
    .await;
    fixture.run_cli(&["workers", "role", "one/0", "both"]).await;
    fixture.assert_streams_complete(streams, &baseline).await;
}
