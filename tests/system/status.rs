//! What `starling status` reports, and its exit codes, as a cluster changes.

use std::process::Output;
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};
use starling::admin::Capability;
use tokio::task::JoinSet;

use crate::support::harness::{
    Cluster, WAIT_TIMEOUT, endless_request, fixed_length_request, post, wait_until,
};
use crate::support::ports::free_addresses;
use crate::support::server::{Server, shared_model};

const HEALTHY: i32 = 0;
const UNAVAILABLE: i32 = 1;
const UNREACHABLE: i32 = 3;
const DEGRADED: i32 = 4;

async fn run_on(cluster: &Cluster, node: &str, command: &str) -> Output {
    let dir = cluster.data_dir(node);
    let mut args: Vec<_> = command.split(' ').collect();
    args.extend(["--data-dir", dir.to_str().unwrap()]);
    cluster.run(&args).await
}

/// Waits until the status of node `g` has this exit code and meets `condition`, and returns it.
async fn wait_for_status(
    cluster: &Cluster,
    code: i32,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    let started = Instant::now();
    loop {
        let output = run_on(cluster, "g", "status --json").await;
        let status = serde_json::from_slice(&output.stdout).unwrap();
        if output.status.code() == Some(code) && condition(&status) {
            return status;
        }

        assert!(started.elapsed() < WAIT_TIMEOUT, "{status:#}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn has_problem(name: &str, state: &str) -> impl Fn(&Value) -> bool {
    move |status| {
        let mut problems = status["problems"].as_array().unwrap().iter();
        problems.any(|row| row["name"] == name && row["state"] == state && row["reason"] != "")
    }
}

fn has_only_problem(name: &str, state: &str) -> impl Fn(&Value) -> bool {
    move |status| has_problem(name, state)(status) && status["problems"][1].is_null()
}

fn find_capability(status: &Value, name: &str) -> Capability {
    let listed = Vec::<Capability>::deserialize(&status["models"][0]["capabilities"]).unwrap();
    listed.into_iter().find(|it| it.name == name).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_is_reported_from_before_its_start_until_after_its_failure() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
    let addresses = free_addresses();
    let url = format!("http://{}", addresses[0]);
    let model = format!("--model={}", shared_model(&cluster).display());

    let flags = ["--engine", "vllm", "--engine-url", &url, &model];
    let worker = cluster.launch("w", &["join", &gateway.address], &flags);
    wait_for_status(&cluster, UNAVAILABLE, has_problem("w", "starting")).await;
    let actors = cluster.inspect("actors", &gateway).await;
    assert_eq!(actors["missing"], json!([]));

    let local = run_on(&cluster, "w", "status").await;
    assert_eq!(local.status.code(), Some(UNREACHABLE));
    assert!(String::from_utf8_lossy(&local.stderr).contains("still starting"));

    let engine = Server::start_at(addresses, shared_model(&cluster));
    let _worker = worker.ready().await;
    wait_for_status(&cluster, HEALTHY, |status| status["nodes"] == 2).await;

    drop(engine);
    wait_for_status(&cluster, UNAVAILABLE, has_problem("w/0", "down")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drained_worker_is_reported_without_an_api_key() {
    let cluster = Cluster::new().await;
    let keys = cluster.path().join("api-keys");
    std::fs::write(&keys, "client-key\n").unwrap();
    let flags = ["--api-keys-file", keys.to_str().unwrap()];
    let _node = cluster.up("g", &flags).await;

    run_on(&cluster, "g", "workers drain g/0").await;
    wait_for_status(&cluster, DEGRADED, |status| {
        has_problem("g/0", "draining")(status) && status["models"][0]["serving"] == 1
    })
    .await;
    let screen = String::from_utf8(run_on(&cluster, "g", "status").await.stdout).unwrap();
    assert!(
        screen.contains("1/2") && screen.contains("--undo"),
        "{screen}"
    );

    run_on(&cluster, "g", "workers drain g/0 --undo").await;
    wait_for_status(&cluster, HEALTHY, |_| true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_requests_and_the_drain_of_their_gateway_are_reported() {
    let cluster = Cluster::new().await;
    let node = cluster.up("g", &["--workers=1", "--max-num-seqs=1"]).await;
    let flags = ["--role", "gateway", "--http", "127.0.0.1:0"];
    let gateway = cluster.join("h", &[&node.address], &flags).await;
    gateway.wait_for_status("/health", 200).await;

    let mut requests = JoinSet::new();
    for _ in 0..12 {
        let url = gateway.url("/v1/chat/completions");
        let body = endless_request(&node.model, "hello");
        requests.spawn(async move { post(&url, &body).await });
    }
    wait_for_status(&cluster, HEALTHY, |status| {
        let model = &status["models"][0];
        let queues = [&status["router_queue"], &model["waiting"]];
        let num_queued: u64 = queues.into_iter().filter_map(Value::as_u64).sum();
        model["running"] == 1 && num_queued == 11
    })
    .await;

    gateway.signal("TERM").await;
    wait_for_status(&cluster, DEGRADED, has_problem("h", "draining")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_that_cannot_pull_is_reported_until_its_peer_is_gone() {
    let cluster = Cluster::new().await;
    // This transport reaches no other process.
    let flags = |role| ["--workers=1", "--kv-transport=mem", "--worker-role", role];
    let gateway = cluster.up("g", &flags("decode")).await;
    let mut peer = cluster
        .join("p", &[&gateway.address], &flags("prefill"))
        .await;

    wait_until("a transfer is attempted", WAIT_TIMEOUT, async || {
        let prompt = format!(
            "{} {}",
            rand::random::<u64>(),
            "stone and water, ".repeat(60)
        );
        let request = fixed_length_request(&gateway.model, &prompt, 4);
        gateway.chat(&request).await;
        gateway
            .metric("starling_worker_remote_kv_requests_total", "")
            .await
            > 0.0
    })
    .await;
    wait_for_status(&cluster, DEGRADED, has_problem("g/0", "no-kv-path")).await;

    peer.child.kill().await.unwrap();
    wait_for_status(&cluster, DEGRADED, has_only_problem("p/0", "lost")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_worker_is_reported_until_it_is_replaced_but_a_stopped_one_is_not() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--workers=1"]).await;
    let join = async |name| {
        let seeds = [gateway.address.as_str()];
        cluster.join(name, &seeds, &["--workers=1"]).await
    };
    let has_workers = |count: usize| move |status: &Value| status["models"][0]["serving"] == count;
    let stopped = join("stopped").await;
    let mut killed = join("killed").await;
    wait_for_status(&cluster, HEALTHY, has_workers(3)).await;

    stopped.signal("TERM").await;
    wait_for_status(&cluster, HEALTHY, |status| status["nodes"] == 2).await;

    killed.child.kill().await.unwrap();
    wait_for_status(&cluster, DEGRADED, has_only_problem("killed/0", "lost")).await;

    let _replacement = join("replacement").await;
    wait_for_status(&cluster, HEALTHY, has_workers(2)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn versions_without_a_peer_are_reported_until_their_weights_are_declared_equal() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
    let copy = cluster.path().join("copy/simulated");
    starling_fake_server::files::write_model(&copy, 1, false);
    let servers = [
        Server::start(&cluster),
        Server::start_at(free_addresses(), copy),
    ];
    let join = async |name, server: &Server, label| {
        let flags = server.node_flags();
        let mut flags = Vec::from_iter(flags.iter().map(String::as_str));
        flags.extend(["--label", label]);
        cluster.join(name, &[&gateway.address], &flags).await
    };

    let _first = join("a", &servers[0], "weights-id=same").await;
    let second = join("b", &servers[1], "zone=north").await;
    let status = wait_for_status(&cluster, DEGRADED, has_problem("a/0", "no-peer")).await;
    let reason = status["problems"][0]["reason"].as_str().unwrap();
    assert!(
        reason.contains("from b/0 in weights (same vs ") && reason.contains("weights-id=NAME"),
        "{reason}"
    );
    assert!(!find_capability(&status, "failover").is_on);

    second.signal("TERM").await;
    let _third = join("c", &servers[1], "weights-id=same").await;
    let status = wait_for_status(&cluster, HEALTHY, |status| {
        status["models"][0]["serving"] == 2 && status["models"][0]["versions"] == 1
    })
    .await;
    assert!(find_capability(&status, "failover").is_on);
}

#[tokio::test(flavor = "multi_thread")]
async fn hit_rate_is_unknown_while_the_engine_omits_cached_tokens() {
    let cluster = Cluster::new().await;
    let server = Server::start(&cluster);
    server.set_omits_cached_tokens(true);
    let flags = server.node_flags();
    let flags = flags.each_ref().map(String::as_str);
    let node = cluster.up("g", &flags).await;

    for is_reported in [false, true] {
        server.set_omits_cached_tokens(!is_reported);
        node.chat(&fixed_length_request(&node.model, "Hi", 2)).await;
        wait_for_status(&cluster, HEALTHY, |status| {
            find_capability(status, "cached-tokens").is_on == is_reported
        })
        .await;

        let screen = String::from_utf8(run_on(&cluster, "g", "workers kv").await.stdout).unwrap();
        assert_eq!(screen.contains("unknown"), !is_reported, "{screen}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_waits_for_its_model_is_counted_at_the_gateway() {
    let cluster = Cluster::new().await;
    let server = Server::start(&cluster);
    let flags = server.node_flags();
    let flags = flags.each_ref().map(String::as_str);
    let node = cluster.up("g", &flags).await;
    let pause = format!("{}/pause?mode=keep", server.url());
    post(&pause, &json!({})).await;
    wait_for_status(&cluster, DEGRADED, has_problem("g/0", "paused")).await;

    let request = fixed_length_request(&node.model, "Hi", 2);
    let resume = async {
        wait_for_status(&cluster, DEGRADED, |status| status["gateway_queue"] == 1).await;
        post(&format!("{}/resume", server.url()), &json!({})).await;
    };
    tokio::join!(node.chat(&request), resume);
    wait_for_status(&cluster, HEALTHY, |status| status["gateway_queue"] == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_that_cannot_write_are_reported_until_they_recover() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;

    // A directory in the place of a staging file fails every write, also for root.
    let tier = cluster.path().join("tier");
    let obstacles = [
        tier.join("w/worker-0/index.new"),
        cluster.data_dir("w").join("desired-state.new"),
    ];
    for obstacle in &obstacles {
        std::fs::create_dir_all(obstacle).unwrap();
    }
    let args = ["--workers", "1", "--kv-disk-dir", tier.to_str().unwrap()];
    let _worker = cluster.join("w", &[&gateway.address], &args).await;
    wait_for_status(
        &cluster,
        DEGRADED,
        has_problem("w/kv-disk-0", "cannot-write"),
    )
    .await;

    let promoted = run_on(&cluster, "g", "writer promote g").await;
    assert!(promoted.status.success(), "{promoted:?}");
    wait_for_status(
        &cluster,
        DEGRADED,
        has_problem("w/desired-state", "cannot-write"),
    )
    .await;

    for obstacle in &obstacles {
        std::fs::remove_dir(obstacle).unwrap();
    }
    wait_for_status(&cluster, HEALTHY, |_| true).await;
    assert!(tier.join("w/worker-0/index").exists());
    assert!(cluster.data_dir("w").join("desired-state.json").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_startup_fails_after_its_workers_started_drains_and_leaves() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;

    // The socket is opened after the workers have started, and never replaces a directory.
    let socket = cluster.path().join("taken");
    std::fs::create_dir(&socket).unwrap();
    let args = ["--python-socket", socket.to_str().unwrap()];
    let worker = cluster.launch("w", &["join", &gateway.address], &args);

    let (code, log) = worker.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1), "{log}");
    for expected in ["python-socket", "draining the node", "node stopped"] {
        assert!(log.contains(expected), "{log}");
    }
    assert!(!log.contains("drain timed out"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_whose_output_is_closed_still_shuts_down_in_order() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let dir = cluster.data_dir("w");
    let key = cluster.key_path();
    let mut command = cluster.command(&["join", &gateway.address, "--engine", "simulated"]);
    command.arg("--data-dir").arg(&dir);
    command.arg("--key-file").arg(&key);
    let mut worker = command.stdout(writer).spawn().unwrap();

    // The node prints its `ready` line right after it writes this file, before it reads a signal.
    let has_started = async || dir.join("node.json").exists();
    wait_until("the node has started", WAIT_TIMEOUT, has_started).await;
    let pid = rustix::process::Pid::from_raw(worker.id().unwrap() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    assert_eq!(worker.wait().await.unwrap().code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_cannot_write_its_node_file_shuts_down_in_order() {
    let cluster = Cluster::new().await;
    let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
    std::fs::create_dir_all(cluster.data_dir("w").join("node.new")).unwrap();

    let worker = cluster.launch("w", &["join", &gateway.address], &[]);
    let (code, log) = worker.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1), "{log}");
    assert!(
        log.contains("node.json") && log.contains("node stopped"),
        "{log}"
    );
}
