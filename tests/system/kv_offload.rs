//! Tests in which one worker (the consumer) pulls KV blocks that another (the producer) has
//! offloaded to host memory or disk.
//!
//! The simulated engine's output depends on its KV bytes, so a corrupt block changes the text.

use std::time::Duration;

use serde_json::Value;

use crate::support::harness::{
    Cluster, Node, SseStream, WAIT_TIMEOUT, fixed_length_request, post, wait_until,
};

/// Flags for a worker that runs one sequence at a time and caches about 4,000 tokens.
const SMALL_WORKER_ARGS: [&str; 6] = [
    "--workers",
    "1",
    "--max-num-seqs",
    "1",
    "--kv-cache-memory-mib",
    "16",
];

/// Builds a prompt of over 1,000 tokens with a unique prefix. Two fit in the producer's device
/// cache.
fn unique_request(model: &str, prompt_id: usize) -> Value {
    let phrases = (0..75).map(|index| {
        format!(
            "stone {prompt_id} beside {}",
            (index * index + prompt_id) % 97
        )
    });
    fixed_length_request(
        model,
        &format!("{prompt_id}: {}", phrases.collect::<Vec<_>>().join(", ")),
        12,
    )
}

async fn complete(node: &Node, body: &Value) -> Value {
    let (status, response) = node.chat(body).await;
    assert_eq!(status, 200, "{response}\n{}", node.log_tail());
    response["choices"][0]["message"]["content"].clone()
}

async fn explain_latest_request(cluster: &Cluster, frontend: &Node) -> String {
    let newest = cluster.inspect("requests", frontend).await["requests"][0]["request"]
        .as_str()
        .unwrap()
        .to_owned();
    let key = cluster.key_path();
    let out = cluster
        .run(&[
            "requests",
            &newest,
            "--node",
            &frontend.address,
            "--key-file",
            key.to_str().unwrap(),
        ])
        .await;
    String::from_utf8_lossy(&out.stdout).into_owned()
}

/// A gateway, a busy producer with offloaded blocks and an idle consumer.
struct Fixture {
    cluster: Cluster,
    frontend: Node,
    producer: Node,
    consumer: Node,
    /// Expected output and request for each prompt that is cached only in the offload tier.
    offloaded: Vec<(Value, Value)>,
    /// Occupies the producer's only sequence slot.
    _busy: SseStream,
}

impl Fixture {
    /// Starts the cluster and offloads `prompts` prompts to the producer's `tier`.
    async fn new(tier: &str, prompts: usize) -> Self {
        let cluster = Cluster::new().await;
        let mut frontend = cluster.up("front", &["--role", "router,gateway"]).await;

        let dir = cluster.path().join("blocks");
        let tier_args = if tier == "host" {
            ["--kv-host-size", "64MiB"]
        } else {
            ["--kv-disk-dir", dir.to_str().unwrap()]
        };
        let worker = ["--role", "worker", "--http", "127.0.0.1:0"];
        let producer = cluster
            .join(
                "producer",
                &[&frontend.address],
                &[&worker[..], &SMALL_WORKER_ARGS, &tier_args].concat(),
            )
            .await;
        wait_until("the producer is serving", WAIT_TIMEOUT, async || {
            cluster.serving_workers("producer", &frontend).await == 1
        })
        .await;
        frontend.model.clone_from(&producer.model);

        let mut offloaded = Vec::new();
        for prompt_id in 1..=prompts {
            let body = unique_request(&frontend.model, prompt_id);
            offloaded.push((complete(&frontend, &body).await, body));
        }

        // Evict the prompts from the device with unrelated requests.
        let stored = async || {
            producer
                .metric(
                    "starling_kv_tier_stored_blocks_total",
                    &format!("tier=\"{tier}\""),
                )
                .await
        };
        let initially_stored = stored().await;
        let cached = async || {
            producer
                .metric("starling_worker_kv_blocks_cached", "")
                .await
        };

        let mut prompt_id = 100;
        while stored().await <= initially_stored + 1.5 * cached().await {
            assert!(
                prompt_id < 160,
                "too few blocks were offloaded\n{}",
                producer.log_tail()
            );
            complete(&frontend, &unique_request(&frontend.model, prompt_id)).await;
            prompt_id += 1;
        }

        // Make the producer busy and slow so that the router prefers the consumer.
        cluster
            .inject_fault(&frontend, "producer/0", "slow=300")
            .await;
        let story = fixed_length_request(&frontend.model, "Tell a long story.", 1_000);
        let busy = frontend.stream(&story).await;

        // A slow consumer makes a pull cheaper than a prefill, even where transfers are slow.
        let consumer = cluster
            .join(
                "consumer",
                &[&frontend.address],
                &[&worker[..], &["--workers", "1", "--fault", "slow=10"]].concat(),
            )
            .await;
        wait_until("the consumer is serving", WAIT_TIMEOUT, async || {
            cluster.serving_workers("consumer", &frontend).await == 1
        })
        .await;

        // One request lets the router learn the consumer's speed.
        complete(&frontend, &unique_request(&frontend.model, 200)).await;

        Self {
            cluster,
            frontend,
            producer,
            consumer,
            offloaded,
            _busy: busy,
        }
    }

    async fn completed_pulls(&self) -> f64 {
        self.consumer
            .metric(
                "starling_worker_remote_kv_requests_total",
                "kind=\"pull\",outcome=\"complete\"",
            )
            .await
    }

    async fn wait_for_lease_release(&self, nodes: &[&Node]) {
        for node in nodes {
            let released = async || node.metric("starling_transfer_leases_open", "").await == 0.0;
            wait_until("all leases are released", WAIT_TIMEOUT, released).await;
        }
    }
}

/// Asserts that the consumer pulls blocks from `tier` and that `starling requests ID` reports it.
async fn assert_pulls_from_tier(tier: &str, expected_explanation: &str) {
    let fixture = Fixture::new(tier, 3).await;
    let Fixture {
        frontend,
        producer,
        consumer,
        offloaded,
        ..
    } = &fixture;

    let prefilled = async || {
        consumer
            .metric("starling_worker_tokens_prefilled_total", "")
            .await
    };
    let labels = format!("tier=\"{tier}\"");
    let fetched = async || {
        producer
            .metric("starling_kv_tier_fetched_blocks_total", &labels)
            .await
    };
    let fetched_before = fetched().await;

    let mut explanation = String::new();
    for (text, body) in offloaded {
        let before = prefilled().await;
        assert_eq!(
            complete(frontend, body).await,
            *text,
            "output mismatch\n{}",
            consumer.log_tail()
        );
        explanation = explain_latest_request(&fixture.cluster, frontend).await;
        if fixture.completed_pulls().await > 0.0 {
            let computed = prefilled().await - before;
            assert!(
                computed < 500.0,
                "prefilled {computed} tokens despite the pull\n{explanation}"
            );
            break;
        }
    }

    assert!(
        fixture.completed_pulls().await > 0.0,
        "nothing was pulled:\n{explanation}\n{}\n{}",
        consumer.log_tail(),
        producer.log_tail()
    );
    assert!(explanation.contains(expected_explanation), "{explanation}");
    let hits = "starling_router_hit_blocks_predicted_total";
    assert!(frontend.metric(hits, "source=\"peer\"").await > 16.0);

    wait_until(
        "the producer counts the blocks that it loaded",
        WAIT_TIMEOUT,
        async || fetched().await > fetched_before + 16.0,
    )
    .await;

    fixture.wait_for_lease_release(&[producer, consumer]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_in_a_peers_host_memory_are_pulled_between_processes() {
    assert_pulls_from_tier("host", "from host memory").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn blocks_on_a_peers_disk_are_pulled_between_processes() {
    assert_pulls_from_tier("disk", "from disk").await;
}

#[tokio::test(flavor = "multi_thread")]
#[expect(
    clippy::disallowed_methods,
    reason = "the request task is joined after the fault is injected"
)]
async fn producer_freeze_or_kill_during_disk_read_fails_no_request() {
    let fixture = Fixture::new("disk", 4).await;
    let Fixture {
        frontend,
        producer,
        consumer,
        offloaded,
        ..
    } = &fixture;

    for (index, (text, body)) in offloaded.iter().enumerate() {
        let url = frontend.url("/v1/chat/completions");
        let request = body.clone();
        let request_task = tokio::spawn(async move { post(&url, &request).await });

        // The sleep varies the timing of the fault.
        tokio::time::sleep(Duration::from_millis(3 * index as u64 * index as u64)).await;
        let last = index + 1 == offloaded.len();
        producer.signal(if last { "KILL" } else { "STOP" }).await;

        let (status, response) = request_task.await.unwrap();
        assert_eq!(status, 200, "{response}\n{}", frontend.log_tail());
        assert_eq!(
            response["choices"][0]["message"]["content"],
            *text,
            "output mismatch\n{}",
            consumer.log_tail()
        );

        if !last {
            producer.signal("CONT").await;
            fixture.wait_for_lease_release(&[producer]).await;
            wait_until("the producer rejoins", WAIT_TIMEOUT, async || {
                fixture.cluster.serving_workers("producer", frontend).await == 1
            })
            .await;
        }
        fixture.wait_for_lease_release(&[consumer]).await;
    }
}
