//! Remote engines: failover, KV-aware routing and error propagation.

use serde_json::{Value, json};
use starling_fake_server::Fault;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, open_stream, post, wait_until};
use crate::support::server::{Server, shared_model};

/// Two nodes, each with one worker backed by a fake engine.
struct Fixture {
    cluster: Cluster,
    nodes: [Node; 2],
    servers: [Server; 2],
}

fn engine_flags(server: &Server) -> Vec<String> {
    let mut flags = server.node_flags().to_vec();
    flags.push(format!("--kv-events-endpoint={}", server.events_endpoint()));
    flags.push(format!(
        "--kv-events-replay-endpoint=tcp://{}",
        server.addresses[2]
    ));
    flags
}

impl Fixture {
    async fn new() -> Self {
        Self::with_policy("starling").await
    }

    async fn with_policy(policy: &str) -> Self {
        let cluster = Cluster::new().await;
        let servers = [Server::start(&cluster), Server::start(&cluster)];
        let [first, second] = [&servers[0], &servers[1]].map(engine_flags);
        let first: Vec<&str> = first.iter().map(String::as_str).collect();
        let second: Vec<&str> = second.iter().map(String::as_str).collect();
        let up = cluster
            .up("a", &[&first[..], &["--policy", policy]].concat())
            .await;
        let join = cluster.join("b", &[&up.address], &second).await;
        let fixture = Self {
            cluster,
            nodes: [up, join],
            servers,
        };
        wait_until("both workers are serving", WAIT_TIMEOUT, async || {
            fixture.serving_workers().await == 2
        })
        .await;
        fixture
    }

    async fn serving_workers(&self) -> usize {
        self.cluster.serving_workers("a", &self.nodes[0]).await
            + self.cluster.serving_workers("b", &self.nodes[0]).await
    }

    fn completion_request(&self, prompt: &[u64], tokens: u32) -> Value {
        json!({
            "model": self.nodes[0].model, "prompt": prompt, "max_tokens": tokens, "temperature": 0, "ignore_eos": true,
        })
    }

    fn url(&self) -> String {
        self.nodes[0].url("/v1/completions")
    }

    fn count_requests_with_prefix(&self, server: usize, prefix: &[u64]) -> usize {
        let prompts = self.servers[server]
            .requests()
            .into_iter()
            .map(|request| request.body["prompt"].clone());
        let has_prefix = |prompt: &Value| {
            let ids: Vec<u64> = prompt
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_u64)
                .collect();
            ids.starts_with(prefix)
        };
        prompts.filter(has_prefix).count()
    }
}

fn prompt(seed: u64, len: u64) -> Vec<u64> {
    (0..len)
        .map(|index| (index * 13 + seed * 101 + 5) % 199)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_fails_over_when_remote_engine_dies() {
    let mut fixture = Fixture::new().await;

    let expected = {
        let (status, response) = post(
            &fixture.url(),
            &fixture.completion_request(&prompt(1, 40), 60),
        )
        .await;
        assert_eq!(status, 200, "{response}");
        response["choices"][0]["text"].as_str().unwrap().to_owned()
    };

    // Cache the prompt on both engines, since either may be the failover target.
    for server in &fixture.servers {
        post(
            &format!("{}/v1/completions", server.url()),
            &fixture.completion_request(&prompt(1, 40), 1),
        )
        .await;
    }
    // One engine has six blocks of the prompt and its output, and the other two of the prompt.
    let indexed = async || fixture.nodes[0].metric("starling_index_blocks", "").await >= 8.0;
    wait_until("the blocks are indexed", WAIT_TIMEOUT, indexed).await;

    // The first engine cannot finish the stream before it is killed.
    for server in &fixture.servers {
        server.set_fault(Fault::StallStreams(50));
    }
    let num_requests = fixture.servers[0].requests().len();
    let mut request = fixture.completion_request(&prompt(1, 40), 60);
    request["stream_options"] = json!({"include_usage": true});
    let mut events = open_stream(&fixture.url(), &request).await;

    let mut text = String::new();
    let mut usage = Value::Null;
    let mut finish = None;
    let mut killed = None;
    while let Some(data) = events.next().await {
        let Ok(event) = serde_json::from_str::<Value>(&data) else {
            continue;
        };
        assert!(event.get("error").is_none(), "{event}");
        text += event["choices"][0]["text"].as_str().unwrap_or_default();
        usage = event["usage"].clone();
        finish = event["choices"][0]["finish_reason"]
            .as_str()
            .map(str::to_owned)
            .or(finish);

        if killed.is_none() && text.len() > 20 {
            let busy = usize::from(fixture.servers[0].requests().len() == num_requests);
            let addresses = fixture.servers[busy].addresses;
            fixture.servers[1 - busy].set_fault(Fault::None);

            // Kill the engine by dropping it. Its replacement listens on other ports, so the worker
            // cannot reach it.
            drop(std::mem::replace(
                &mut fixture.servers[busy],
                Server::start(&fixture.cluster),
            ));
            killed = Some((busy, addresses));
        }
    }

    let (busy, addresses) = killed.expect("the engine should be killed mid-stream");
    assert_eq!((text, finish.as_deref()), (expected, Some("length")));
    assert!(
        fixture.count_requests_with_prefix(1 - busy, &prompt(1, 40)) > 1,
        "the other engine should continue the stream"
    );
    // The first engine died before it reported usage, so the router's prediction for it stands.
    assert_eq!(
        (
            &usage["prompt_tokens"],
            &usage["prompt_tokens_details"]["cached_tokens"]
        ),
        (&json!(40), &json!(32))
    );

    wait_until("the worker stops serving", WAIT_TIMEOUT, async || {
        fixture.serving_workers().await == 1
    })
    .await;

    fixture.servers[busy] = Server::start_at(addresses, shared_model(&fixture.cluster));
    wait_until("the worker is serving again", WAIT_TIMEOUT, async || {
        fixture.serving_workers().await == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn adapters_follow_the_engine_at_run_time() {
    let fixture = Fixture::new().await;
    let server = &fixture.servers[1];
    let mut request = fixture.completion_request(&prompt(1, 40), 2);
    request["model"] = json!("law");
    let status = async || post(&fixture.url(), &request).await.0;
    let last_body = || server.requests().pop().unwrap().body;

    server.set_adapters(&[("law", "org/law-1")]);
    wait_until("the adapter is served", WAIT_TIMEOUT, async || {
        status().await == 200
    })
    .await;
    let first = last_body();
    assert_eq!(first["model"], "law");

    // The salt encodes the seed of the block hashes.
    server.set_adapters(&[("law", "org/law-2")]);
    wait_until("new weights get new hashes", WAIT_TIMEOUT, async || {
        status().await == 200 && last_body()["cache_salt"] != first["cache_salt"]
    })
    .await;

    server.set_adapters(&[]);
    wait_until("the adapter is unknown", WAIT_TIMEOUT, async || {
        status().await == 404
    })
    .await;
    assert!(fixture.servers[0].requests().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_tokens_are_reported_when_a_stop_string_ends_the_response() {
    let fixture = Fixture::new().await;
    let (_, response) = post(&fixture.url(), &fixture.completion_request(&[10; 100], 1)).await;
    let mut request = fixture.completion_request(&[10; 100], 50);
    request["stop"] = response["choices"][0]["text"].clone();
    wait_until(
        "the prompt is reported as cached",
        WAIT_TIMEOUT,
        async || {
            let (_, response) = post(&fixture.url(), &request).await;
            assert_eq!(response["choices"][0]["finish_reason"], "stop");
            response["usage"]["prompt_tokens_details"]["cached_tokens"] == 96
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kv_events_route_requests_to_the_cached_prefix() {
    // This policy counts blocks, whereas the default one weighs measured latencies.
    let fixture = Fixture::with_policy("dynamo").await;
    for server in &fixture.servers {
        wait_until(
            "the worker subscribes to KV events",
            WAIT_TIMEOUT,
            async || server.has_subscriber(),
        )
        .await;
    }

    // Use a prompt long enough that the router prefers queueing at the engine that has it cached to
    // prefilling it on the other.
    let shared = prompt(3, 640);
    let (status, first) = post(&fixture.url(), &fixture.completion_request(&shared, 4)).await;
    assert_eq!(status, 200, "{first}");
    let cache_owner = (0..2)
        .find(|server| fixture.count_requests_with_prefix(*server, &shared) == 1)
        .expect("one engine should have received the prompt");
    let indexed = async || fixture.nodes[0].metric("starling_index_blocks", "").await >= 40.0;
    wait_until("the blocks are indexed", WAIT_TIMEOUT, indexed).await;

    for turn in 0..4 {
        let mut longer = shared.clone();
        longer.extend(prompt(turn, 12));
        let (status, response) =
            post(&fixture.url(), &fixture.completion_request(&longer, 4)).await;
        assert_eq!(status, 200, "{response}");
    }

    assert_eq!(
        (
            fixture.count_requests_with_prefix(cache_owner, &shared),
            fixture.count_requests_with_prefix(1 - cache_owner, &shared)
        ),
        (5, 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_400_is_propagated_and_503_is_retried() {
    let fixture = Fixture::new().await;
    fixture
        .servers
        .iter()
        .for_each(|server| server.set_fault(Fault::Status(400)));

    let (status, response) = post(
        &fixture.url(),
        &fixture.completion_request(&prompt(1, 20), 4),
    )
    .await;
    assert_eq!(
        (status, response["error"]["type"].as_str()),
        (400, Some("invalid_request_error")),
        "{response}"
    );

    let calls: usize = fixture
        .servers
        .iter()
        .map(|server| server.requests().len())
        .sum();
    assert_eq!(calls, 2, "an invalid request goes to one other engine");

    fixture.servers[0].set_fault(Fault::None);
    fixture.servers[1].set_fault(Fault::Status(503));
    for seed in 0..6 {
        let (status, response) = post(
            &fixture.url(),
            &fixture.completion_request(&prompt(seed, 20), 4),
        )
        .await;
        assert_eq!(
            status, 200,
            "a 503 should be retried on the other engine: {response}"
        );
    }
}
