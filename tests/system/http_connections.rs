//! Gateway tests over real sockets: disconnects, half-closes, slow readers and worker failures.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use starling::worker::{
    Backend, Batch, EngineError, ForwardOutput, LogitsRow, TextModel, WorkerConfig,
};
use starling::{ClusterConfig, KeyRing, Mesh};
use starling_actors::supervision_tree::NodeOptions;
use starling_protocol::disagg::WorkerRole;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, Node, WAIT_TIMEOUT, chat_request, client, endless_request,
    fixed_length_request, held_request, wait_until,
};
use crate::support::network::measurements::{fault_duration, record_duration, record_value};

fn raw_http_request(body: &Value) -> String {
    let body = body.to_string();
    let length = body.len();
    format!(
        "POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

fn streamed(mut body: Value) -> Value {
    body["stream"] = true.into();
    body
}

async fn connect(node: &Node) -> TcpStream {
    TcpStream::connect(&node.http).await.unwrap()
}

async fn wait_until_idle(node: &Node, after: &str) {
    for name in [
        "starling_worker_sequences_running",
        "starling_worker_sequences_waiting",
        "starling_gateway_permits_in_use",
        "starling_gateway_requests_in_flight",
        "starling_router_reservations",
    ] {
        let is_zero = async || node.metric(name, "").await == 0.0;
        wait_until(&format!("{name} is 0 after {after}"), WAIT_TIMEOUT, is_zero).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_disconnect_cancels_request_in_every_phase() {
    let cluster = Cluster::new().await;
    let node = cluster
        .up("one", &["--workers", "1", "--max-num-seqs", "1"])
        .await;
    let long = streamed(endless_request(&node.model, "a long story"));
    let wait_for_running = async |count: f64| {
        let count_matches =
            async || node.metric("starling_worker_sequences_running", "").await == count;
        wait_until("the request is running", WAIT_TIMEOUT, count_matches).await;
    };

    let raw_request = raw_http_request(&long);
    let mut socket = connect(&node).await;
    socket
        .write_all(&raw_request.as_bytes()[..raw_request.len() - 20])
        .await
        .unwrap();
    drop(socket);
    wait_until_idle(&node, "a disconnect during upload").await;

    // Fill the worker's batch, which holds one sequence, so that later requests wait.
    let mut slot_occupant = connect(&node).await;
    slot_occupant
        .write_all(raw_request.as_bytes())
        .await
        .unwrap();
    wait_for_running(1.0).await;
    for body in [
        streamed(chat_request(&node.model, "in the queue", 4)),
        chat_request(&node.model, "in the queue, unary", 4),
    ] {
        let mut socket = connect(&node).await;
        socket
            .write_all(raw_http_request(&body).as_bytes())
            .await
            .unwrap();
        let waiting =
            async |count: f64| node.metric("starling_worker_sequences_waiting", "").await == count;
        wait_until("the request is waiting", WAIT_TIMEOUT, async || {
            waiting(1.0).await
        })
        .await;
        drop(socket);
        wait_until(
            "the waiting request is canceled",
            WAIT_TIMEOUT,
            async || waiting(0.0).await,
        )
        .await;
    }
    let mut buffer = [0; 64];
    slot_occupant.read_exact(&mut buffer).await.unwrap();
    drop(slot_occupant);
    wait_until_idle(&node, "a disconnect mid-stream").await;

    let mut socket = connect(&node).await;
    socket
        .write_all(raw_http_request(&endless_request(&node.model, "unary")).as_bytes())
        .await
        .unwrap();
    wait_for_running(1.0).await;
    drop(socket);
    wait_until_idle(&node, "a disconnect during a unary request").await;

    // The server cannot distinguish a half-close from a disconnect until it writes, so a half-close
    // also cancels the request. Otherwise an abandoned non-streaming request would run to
    // completion.
    for body in [
        streamed(endless_request(&node.model, "half")),
        endless_request(&node.model, "half, unary"),
    ] {
        let mut socket = connect(&node).await;
        socket
            .write_all(raw_http_request(&body).as_bytes())
            .await
            .unwrap();
        wait_for_running(1.0).await;
        socket.shutdown().await.unwrap();
        let mut response = Vec::new();
        let closed = socket.read_to_end(&mut response);
        let closed = tokio::time::timeout(WAIT_TIMEOUT, closed).await;
        assert!(
            closed.is_ok(),
            "the server should close a half-closed connection"
        );
    }
    wait_until_idle(&node, "half-closed clients").await;
    assert!(node.metric("starling_gateway_cancelled_total", "").await >= 4.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_streams_leave_the_node_healthy_and_are_released() {
    const NUM_STREAMS: usize = 32;

    let cluster = Cluster::new().await;
    let node = cluster.up("one", &[]).await;
    let request = raw_http_request(&streamed(endless_request(&node.model, "slowly")));
    let mut readers = Vec::new();
    for _ in 0..NUM_STREAMS {
        let mut socket = connect(&node).await;
        socket.write_all(request.as_bytes()).await.unwrap();
        readers.push(socket);
    }
    wait_until("all requests are in flight", WAIT_TIMEOUT, async || {
        node.metric("starling_gateway_requests_in_flight", "").await == NUM_STREAMS as f64
    })
    .await;

    let health = client().get(node.url("/health")).send().await.unwrap();
    assert_eq!(health.status(), 200);

    drop(readers);
    wait_until_idle(&node, "all readers disconnected").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "benchmark; run `bench/run.py network-faults`"]
async fn benchmark_health_latency_with_many_slow_readers() {
    let cluster = Cluster::new().await;
    let args = [
        "--workers",
        "2",
        "--max-num-seqs",
        "512",
        "--max-num-waiting-seqs",
        "1024",
    ];
    let node = cluster.up("one", &args).await;

    let count = fault_duration(300, 1500).as_secs() as usize;
    let body = raw_http_request(&streamed(fixed_length_request(&node.model, "slowly", 2000)));
    let mut readers = Vec::new();
    for _ in 0..count {
        let mut socket = connect(&node).await;
        socket.write_all(body.as_bytes()).await.unwrap();
        readers.push(socket);
    }

    let in_flight =
        async || node.metric("starling_gateway_requests_in_flight", "").await >= count as f64;
    wait_until("all requests are in flight", WAIT_TIMEOUT, in_flight).await;

    let health = client();
    let mut latencies_ms = Vec::new();
    let started = Instant::now();
    let mut buffer = [0; 16];
    while started.elapsed() < Duration::from_secs(4) {
        // Read too slowly to keep up with the streams.
        for socket in readers.iter_mut().step_by(10) {
            if let Err(error) = socket.try_read(&mut buffer) {
                assert_eq!(
                    error.kind(),
                    std::io::ErrorKind::WouldBlock,
                    "a slow reader was cut off"
                );
            }
        }

        let sent_at = Instant::now();
        let status = health
            .get(node.url("/health"))
            .send()
            .await
            .unwrap()
            .status();
        assert_eq!(status, 200);
        latencies_ms.push(sent_at.elapsed().as_secs_f64() * 1000.0);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    latencies_ms.sort_by(f64::total_cmp);
    // The maximum is dominated by OS scheduling on a busy machine, so its target is looser.
    record_value(
        &format!("median /health latency with {count} slow readers, ms"),
        latencies_ms[latencies_ms.len() / 2],
        100.0,
    );
    let slowest = Duration::from_secs_f64(latencies_ms[latencies_ms.len() - 1] / 1e3);
    record_duration(
        &format!("max /health latency with {count} slow readers"),
        slowest,
        1.0,
    );

    drop(readers);
    wait_until_idle(&node, "all slow readers disconnected").await;
}

/// Emits `a` at every step and fails at step `fails_at`, which restarts the engine.
struct FailingBackend {
    steps: Arc<AtomicU32>,
    fails_at: Arc<AtomicU32>,
}

impl Backend for FailingBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        if self.steps.fetch_add(1, SeqCst) == self.fails_at.load(SeqCst) {
            return Err(EngineError::Step("the device is lost".to_owned()));
        }
        let sampled_items = batch.items.iter().filter(|item| item.needs_logits);
        let rows = sampled_items
            .map(|_| LogitsRow::Token(TextModel::token(b'a')))
            .collect();
        Ok(ForwardOutput {
            rows,
            simulated_time: Duration::from_millis(2),
        })
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transient_engine_failure_loses_no_tokens() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;

    let key = KeyRing::load(&cluster.key_path()).unwrap();
    let config = ClusterConfig::application("fragile", key)
        .unwrap()
        .seed(&gateway.address);
    let mesh = Mesh::join(ClusterConfig {
        data_dir: cluster.data_dir("fragile"),
        ..config
    })
    .await
    .unwrap();

    let steps = Arc::new(AtomicU32::new(0));
    let fails_at = Arc::new(AtomicU32::new(u32::MAX));
    let shared = (steps.clone(), fails_at.clone());
    let make_backend = move || FailingBackend {
        steps: shared.0.clone(),
        fails_at: shared.1.clone(),
    };
    let model = Arc::new(TextModel::new("fragile", make_backend).unwrap());

    let worker_config = WorkerConfig {
        model,
        engine: "fragile".to_owned(),
        count: 1,
        role: WorkerRole::Both,
    };
    let worker = starling::worker::Node::start(
        &mesh,
        NodeOptions {
            worker: Some(worker_config),
            ..NodeOptions::default()
        },
    )
    .await
    .unwrap();
    worker.ready().await;

    let body = fixed_length_request("fragile", "go on", 12);
    let is_serving = async || gateway.chat(&body).await.0 == 200;
    for failing_step in [0, 5] {
        wait_until("the worker is serving", WAIT_TIMEOUT, is_serving).await;
        for stream in [false, true] {
            wait_until("the worker is serving again", WAIT_TIMEOUT, is_serving).await;

            steps.store(0, SeqCst);
            fails_at.store(failing_step, SeqCst);
            let mut body = body.clone();
            body["stream"] = json!(stream);
            let response = client()
                .post(gateway.url("/v1/chat/completions"))
                .json(&body)
                .send()
                .await
                .unwrap();
            let status = response.status().as_u16();
            let text = response.text().await.unwrap();
            fails_at.store(u32::MAX, SeqCst);
            eprintln!("fails at step {failing_step}, stream {stream}: {status} {text:.300}");

            // The request resumes after the engine restarts; the client sees only a pause.
            assert_eq!(status, 200, "{text}");
            assert!(
                !text.contains("\"error\"") && text.contains("\"finish_reason\":\"length\""),
                "{text}"
            );
            assert_eq!(text.contains("[DONE]"), stream, "{text}");

            for name in [
                "starling_router_reservations",
                "starling_gateway_permits_in_use",
                "starling_streams_open",
            ] {
                let is_zero = async || gateway.metric(name, "").await == 0.0;
                wait_until(&format!("{name} is 0"), WAIT_TIMEOUT, is_zero).await;
            }
        }
    }

    worker.stop().await;
    mesh.leave().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn late_completions_from_old_incarnation_do_not_affect_new_one() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;
    let with_http = ["--http", "127.0.0.1:0"];
    let holding = [&with_http[..], &[HOLD_REQUESTS]].concat();
    let mut old = cluster.join("w1", &[&gateway.address], &holding).await;
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("w1", &gateway).await == 1
    })
    .await;

    let open = async |n| {
        let mut events = gateway
            .stream(&held_request(&old.model, &format!("{n} slow")))
            .await;
        events.first_text().await;
        events
    };
    let old_streams = futures::future::join_all((0..4).map(open)).await;

    let w2 = cluster.join("w2", &[&gateway.address], &with_http).await;
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("w2", &gateway).await == 1
    })
    .await;

    // Freeze the old `w1` process so that its requests end only after a new process has joined
    // under the same name.
    old.signal("STOP").await;
    let is_down = async || cluster.serving_workers("w1", &gateway).await == 0;
    wait_until("the frozen worker is marked down", WAIT_TIMEOUT, is_down).await;

    let args = ["--http", "127.0.0.1:0", "--name", "w1"];
    let new = cluster.join("w1-again", &[&gateway.address], &args).await;
    wait_until("the worker is serving", WAIT_TIMEOUT, async || {
        cluster.serving_workers("w1", &gateway).await == 1
    })
    .await;

    old.signal("CONT").await;
    for events in old_streams {
        let output = events.read_to_end().await;
        assert!(output.error.is_some() || output.done, "{output:?}");
    }

    let exit_status = tokio::time::timeout(WAIT_TIMEOUT, old.child.wait())
        .await
        .expect("the old incarnation should exit")
        .unwrap();
    assert_eq!(exit_status.code(), Some(1), "{}", old.log_tail());

    for n in 0..20 {
        wait_until("nothing is reserved", WAIT_TIMEOUT, async || {
            gateway.metric("starling_router_reservations", "").await == 0.0
        })
        .await;
        let (status, body) = gateway
            .chat(&chat_request(&w2.model, &format!("{n} {n} and so on"), 1))
            .await;
        assert_eq!(status, 200, "{body}");
        assert!(gateway.metric("starling_router_reservations", "").await >= 0.0);

        // Requests that ended on the old `w1` process must not change the load that the router
        // tracks for the new one.
        let workers = latest_candidates(&cluster, &gateway).await;
        let idle =
            |candidate: &Value| candidate["in_flight"] == 0 && candidate["queued_tokens"] == 0;
        assert!(
            workers.len() == 2 && workers.iter().all(idle),
            "{workers:?}"
        );
    }

    wait_for_shared_burst(&gateway, [&new, &w2]).await;
}

/// Sends bursts of eight requests until each worker serves at least two of one burst. The router
/// avoids a worker that is briefly descheduled, so any one burst may be uneven.
async fn wait_for_shared_burst(gateway: &Node, workers: [&Node; 2]) {
    let generated = || futures::future::join_all(workers.map(generated_tokens));
    let next_prompt = AtomicU32::new(0);
    wait_until("the workers share a burst", WAIT_TIMEOUT, async || {
        let before = generated().await;
        let burst = (0..8).map(async |_| {
            let prompt = format!("{} at once", next_prompt.fetch_add(1, SeqCst));
            let request = fixed_length_request(&workers[0].model, &prompt, 40);
            let (status, body) = gateway.chat(&request).await;
            assert_eq!(status, 200, "{body}");
        });
        futures::future::join_all(burst).await;
        std::iter::zip(before, generated().await).all(|(before, after)| after - before >= 80.0)
    })
    .await;
}

/// Returns the workers that the router considered for the latest request.
async fn latest_candidates(cluster: &Cluster, node: &Node) -> Vec<Value> {
    let newest = cluster.inspect("requests", node).await["requests"][0]["request"]
        .as_str()
        .unwrap()
        .to_owned();
    let key = cluster.key_path();
    let args = [
        "requests",
        &newest,
        "--json",
        "--node",
        &node.address,
        "--key-file",
        key.to_str().unwrap(),
    ];
    let output: Value =
        serde_json::from_slice(&cluster.run(&args).await.stdout).expect("--json prints JSON");
    output["decisions"][0][1]["candidates"]
        .as_array()
        .cloned()
        .unwrap_or_default()
}

async fn generated_tokens(node: &Node) -> f64 {
    node.metric("starling_worker_tokens_generated_total", "")
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn model_is_servable_as_soon_as_it_is_listed() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("gw", &["--role", "router,gateway"]).await;

    for round in 0..5 {
        let model = format!("model-{round}");
        let launched = cluster.launch(
            &model,
            &["join", &gateway.address],
            &["--served-model-name", &model],
        );

        let listed = async || {
            let list = client()
                .get(gateway.url("/v1/models"))
                .send()
                .await
                .unwrap()
                .text()
                .await
                .unwrap();
            list.contains(&model)
        };
        let started = Instant::now();
        while !listed().await {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{model} is never listed");
        }

        let (status, body) = gateway.chat(&chat_request(&model, "first sight", 2)).await;
        assert_eq!(status, 200, "{body}");
        drop(launched.ready().await);
    }
}
