//! Cluster formation and routing across processes.

use serde_json::{Value, json};

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, client, model_path, wait_until,
};
use crate::support::ports::free_addresses;

async fn sees_all_alive(cluster: &Cluster, node: &Node, names: &[&str]) -> bool {
    let rows = cluster.inspect("nodes", node).await;
    let alive = rows
        .as_array()
        .into_iter()
        .flatten()
        .filter(|row| row["state"] == "alive");
    let alive: Vec<&str> = alive.filter_map(|row| row["name"].as_str()).collect();
    names.iter().all(|name| alive.contains(name))
}

#[tokio::test(flavor = "multi_thread")]
async fn three_processes_join_in_any_order() {
    let cluster = Cluster::new().await;
    let [seed_a, seed_b] = free_addresses().map(|address| address.to_string());

    // Start the workers before either seed is listening.
    let w1 = cluster.launch("w1", &["join", &seed_a, &seed_b], &[]);
    let w2 = cluster.launch("w2", &["join", &seed_b, &seed_a], &["--bind", &seed_b]);
    let gateway = cluster.launch(
        "gw",
        &["join", &seed_b],
        &["--role", "router,gateway", "--bind", &seed_a],
    );
    let w1 = w1.ready().await;
    let w2 = w2.ready().await;
    let gateway = gateway.ready().await;

    for node in [&w1, &w2, &gateway] {
        let converged = async || sees_all_alive(&cluster, node, &["w1", "w2", "gw"]).await;
        let elapsed = wait_until("every node sees every node", WAIT_TIMEOUT, converged).await;
        eprintln!("{} saw all after {elapsed:?}", node.name);
    }

    let is_serving = async || gateway.chat(&chat_request(&w1.model, "hello", 4)).await.0 == 200;
    wait_until(
        "the gateway serves the workers' model",
        WAIT_TIMEOUT,
        is_serving,
    )
    .await;
}

/// Sends a new prompt, and returns the name of the node that the router chose.
async fn route_request(gateway: &Node) -> Option<Value> {
    let body = chat_request(&gateway.model, &rand::random::<u64>().to_string(), 2);
    let request = client()
        .post(gateway.url("/v1/chat/completions"))
        .json(&body);
    let response = request
        .header("x-starling-receipt", "1")
        .send()
        .await
        .unwrap();
    assert_eq!(response.status(), 200);

    let receipt = response.headers().get("x-starling-receipt")?;
    let receipt: Value = serde_json::from_slice(receipt.as_bytes()).unwrap();
    let chosen = receipt[0]["chosen"].as_u64()? as usize;
    Some(receipt[0]["candidates"][chosen]["worker"]["node"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn new_worker_receives_traffic() {
    let cluster = Cluster::new().await;
    let first = cluster.up("one", &["--workers", "1"]).await;
    let _second = cluster.join("two", &[&first.address], &[]).await;

    wait_until("the new worker gets traffic", WAIT_TIMEOUT, async || {
        let nodes = futures::future::join_all((0..4).map(|_| route_request(&first))).await;
        nodes.contains(&Some(json!("two")))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the default model"]
async fn real_model_outputs_match_between_one_and_three_processes() {
    let cluster = Cluster::new().await;
    let path = model_path();
    let engine_args = [
        "--engine",
        "embedded",
        "--model",
        path.to_str().unwrap(),
        "--workers",
        "1",
        "--kv-cache-memory-mib",
        "128",
    ];

    let prompts = [
        "Name three rivers.",
        "Write a Python function that adds two numbers.",
        "Was ist ein Schwarm?",
        "Explain gravity to a child in two sentences.",
        "List the planets.",
        "私の名前は",
        "Continue: one, two, three,",
        "Who wrote Hamlet?",
    ];
    let bodies: Vec<_> = prompts
        .iter()
        .map(|prompt| chat_request("PLACEHOLDER", prompt, 32))
        .collect();

    let generate_all = async |node: &Node, model: &str| {
        let bodies: Vec<_> = bodies
            .iter()
            .cloned()
            .map(|mut body| {
                body["model"] = json!(model);
                body
            })
            .collect();
        let responses = futures::future::join_all(bodies.iter().map(|body| node.chat(body))).await;
        let text = |(status, body): (u16, Value)| {
            assert_eq!(status, 200, "{body}");
            body["choices"][0]["message"]["content"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        responses.into_iter().map(text).collect::<Vec<_>>()
    };

    let one = cluster.up("one", &engine_args).await;
    let single_process_outputs = generate_all(&one, &one.model).await;
    drop(one);

    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let w1 = cluster.join("w1", &[&gateway.address], &engine_args).await;
    let _w2 = cluster.join("w2", &[&gateway.address], &engine_args).await;
    let both_serving = async || {
        cluster.serving_workers("w1", &gateway).await
            + cluster.serving_workers("w2", &gateway).await
            == 2
    };
    wait_until("both workers are serving", WAIT_TIMEOUT, both_serving).await;

    assert_eq!(
        generate_all(&gateway, &w1.model).await,
        single_process_outputs
    );
}

/// Writes a key that the cluster does not know, and returns its path.
async fn other_key(cluster: &Cluster) -> String {
    let path = cluster.path().join("other.key").display().to_string();
    assert!(cluster.run(&["keys", "new", &path]).await.status.success());
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_key_its_seed_rejects_exits() {
    let cluster = Cluster::new().await;
    let seed = cluster.up("seed", &["--role", "router"]).await;
    let key = other_key(&cluster).await;

    let args = [
        "--key-file",
        &key,
        "--role",
        "all",
        "--bind",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
    ];
    for verb in ["join", "up"] {
        let node = cluster.launch(verb, &[verb, "--seeds", &seed.address], &args);
        let (code, log) = node.try_ready().await.unwrap_err();
        assert_eq!(code, Some(1), "{log}");
        assert!(log.contains("pass --key-file"), "{log}");
    }
    seed.wait_for_status("/ready", 200).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joiner_serves_nothing_until_it_has_joined() {
    let cluster = Cluster::new().await;
    let [seed, http] = free_addresses().map(|address| address.to_string());
    let joiner = cluster.launch(
        "joiner",
        &["join", &seed],
        &["--role", "all", "--http", &http],
    );

    wait_until("the joiner has tried its seed", WAIT_TIMEOUT, async || {
        joiner.log_tail().contains("no seed responds")
    })
    .await;
    let get = async |path: &str| {
        client()
            .get(format!("http://{http}{path}"))
            .send()
            .await
            .unwrap()
    };
    assert_eq!(get("/live").await.status(), 200);
    assert_eq!(get("/v1/models").await.status(), 503);
    let response = get("/ready").await;
    assert_eq!(response.status(), 503);
    assert!(response.text().await.unwrap().contains("has not joined"));

    let _seed = cluster.launch("seed", &["up", "--bind", &seed], &["--http", "127.0.0.1:0"]);
    let joiner = joiner.ready().await;
    assert!(sees_all_alive(&cluster, &joiner, &["seed"]).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn first_node_starts_alone_and_outlasts_a_stranger_at_its_seed() {
    let cluster = Cluster::new().await;
    let [own, absent] = free_addresses().map(|address| address.to_string());
    let args = ["--role", "all", "--bind", &own, "--http", "127.0.0.1:0"];
    let first = cluster.join("first", &[&own, &absent], &args).await;

    let key = other_key(&cluster).await;
    let args = ["--key-file", &key, "--http", "127.0.0.1:0"];
    let _stranger = cluster.launch("stranger", &["up", "--bind", &absent], &args);
    first.wait_for_log("accepts none of this node's keys").await;

    first.wait_for_status("/ready", 200).await;
    assert_eq!(
        first.chat(&chat_request(&first.model, "hello", 4)).await.0,
        200
    );
}
