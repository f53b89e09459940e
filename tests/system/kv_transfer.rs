//! Moves KV blocks between nodes with the real model. The output must be identical, with no blocks
//! recomputed.

use futures::future::join_all;
use serde_json::Value;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, fixed_length_request, model_path, wait_until,
};

const STREAMS: usize = 8;
const TOKENS: u32 = 240;

/// Starts a frontend and two workers with the real model.
async fn start_nodes(cluster: &Cluster, options: &[&str]) -> [Node; 3] {
    let path = model_path();
    let frontend = cluster.up("front", &["--role", "router,gateway"]).await;

    let mut args = vec![
        "--role",
        "worker",
        "--http",
        "127.0.0.1:0",
        "--engine",
        "embedded",
        "--workers",
        "1",
    ];
    args.extend(["--model", path.to_str().unwrap()]);
    args.extend(options);

    let one = cluster.join("one", &[&frontend.address], &args).await;
    let two = cluster.join("two", &[&frontend.address], &args).await;
    for node in [&one, &two] {
        wait_until("the worker is serving", WAIT_TIMEOUT, async || {
            cluster.serving_workers(&node.name, &frontend).await == 1
        })
        .await;
    }

    [frontend, one, two]
}

async fn run_cli(cluster: &Cluster, node: &Node, args: &[&str]) {
    let key = cluster.key_path();
    let mut command = args.to_vec();
    command.extend(["--node", &node.address, "--key-file", key.to_str().unwrap()]);
    let out = cluster.run(&command).await;
    assert!(
        out.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&out.stderr)
    );
}

fn story_request(node: &Node, index: usize, salt: &str) -> Value {
    let name = [
        "river", "stone", "cloud", "amber", "field", "north", "light", "copper",
    ][index % STREAMS];
    let story = "It was old, and it was known to all who lived beside it. ".repeat(6);
    let mut body = fixed_length_request(
        &node.model,
        &format!("Tell a story of the {name}. {story}"),
        TOKENS,
    );
    body["cache_salt"] = salt.into();
    body
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_prefill_of_shared_prefixes_matches_local_prefill() {
    let cluster = Cluster::new().await;
    let [frontend, one, two] = start_nodes(&cluster, &["--max-num-batched-tokens", "64"]).await;

    // The prompts share their first blocks, and each ends at another place in its last one.
    let generate = async |salt: u64| {
        let texts = (0..3).map(async |index| {
            let shared = "It was old, and it was known to all. ".repeat(2);
            let own = format!(" {index} and").repeat(90 + 2 * index);
            let mut body = fixed_length_request(&one.model, &format!("{shared}{own}"), 6);
            body["cache_salt"] = salt.to_string().into();
            body["logprobs"] = true.into();

            let (status, mut response) = frontend.chat(&body).await;
            assert_eq!(status, 200, "{response}");
            response["choices"].take()
        });
        join_all(texts).await
    };
    let expected = generate(0).await;

    run_cli(&cluster, &frontend, &["workers", "role", "one/0", "decode"]).await;
    run_cli(
        &cluster,
        &frontend,
        &["workers", "role", "two/0", "prefill"],
    )
    .await;
    wait_until(
        "a prompt is prefilled remotely",
        2 * WAIT_TIMEOUT,
        async || {
            assert_eq!(generate(rand::random()).await, expected);
            let labels = "kind=\"remote_prefill\",outcome=\"complete\"";
            one.metric("starling_worker_remote_kv_requests_total", labels)
                .await
                > 0.0
        },
    )
    .await;
    let path = "transport=\"shm\"";
    assert!(one.metric("starling_transfer_bytes_total", path).await > 0.0);

    for node in [&one, &two] {
        let is_released = async || node.metric("starling_worker_kv_blocks_pinned", "").await == 0.0;
        wait_until("all blocks are unpinned", WAIT_TIMEOUT, is_released).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn drain_migrates_streams_without_recomputing_tokens() {
    let cluster = Cluster::new().await;
    let [mut frontend, one, two] = start_nodes(&cluster, &[]).await;
    frontend.model.clone_from(&one.model);
    let frontend = frontend;

    let baseline = join_all((0..STREAMS).map(async |index| {
        frontend
            .stream(&story_request(&frontend, index, "whole"))
            .await
            .read_to_end()
            .await
    }));
    let baseline = baseline.await;

    // Make the second worker prefill-only so that most streams start on the first.
    run_cli(
        &cluster,
        &frontend,
        &["workers", "role", "two/0", "prefill"],
    )
    .await;
    wait_until("the role change propagates", WAIT_TIMEOUT, async || {
        let rows = cluster.inspect("instances", &frontend).await;
        (rows.as_array().unwrap().iter()).any(|row| row["status"]["role"] == "prefill")
    })
    .await;

    let starts = (0..STREAMS).map(async |index| {
        let mut stream = frontend
            .stream(&story_request(&frontend, index, "moved"))
            .await;
        (stream.first_text().await, stream)
    });
    let streams = join_all(starts).await;
    let running = one.metric("starling_worker_sequences_running", "").await;
    assert!(running > 0.0, "some streams should still be running");

    run_cli(&cluster, &frontend, &["workers", "role", "two/0", "both"]).await;
    let rest = join_all(
        streams
            .into_iter()
            .map(async |(first, stream)| (first, stream.read_to_end().await)),
    );
    let (outputs, ()) = futures::join!(
        rest,
        run_cli(&cluster, &frontend, &["workers", "drain", "one/0"])
    );
    for ((first, output), baseline) in outputs.iter().zip(&baseline) {
        assert!(output.done && output.error.is_none(), "{output:?}");
        assert_eq!(
            (format!("{first}{}", output.text), &output.finish_reason),
            (baseline.text.clone(), &baseline.finish_reason)
        );
    }

    let migrated = frontend
        .metric("starling_gateway_migrations_total", "outcome=\"migrated\"")
        .await;
    assert!(
        migrated >= running,
        "only {migrated} of {running} streams migrated"
    );

    for node in [&one, &two] {
        assert_eq!(
            node.metric("starling_worker_tokens_recomputed_total", "")
                .await,
            0.0,
            "{}",
            node.name
        );
        let wait_for_zero = async |name: &str| {
            let is_zero = async || node.metric(name, "").await == 0.0;
            wait_until(name, WAIT_TIMEOUT, is_zero).await;
        };
        wait_for_zero("starling_worker_kv_blocks_pinned").await;
        wait_for_zero("starling_transfer_leases_open").await;
    }

    assert!(
        two.metric("starling_worker_tokens_generated_total", "")
            .await
            > 0.0
    );
}
