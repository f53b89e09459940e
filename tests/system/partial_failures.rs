//! Sick HTTP engines, the commands that show them, and blocked log readers.
//!
//! The simulation's scenarios cover the policies. These tests cover their wiring.

use std::process::Stdio;

use futures::future::join_all;
use serde_json::{Value, json};
use starling_fake_server::Fault;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, chat_request, client, fixed_length_request, post, wait_until,
};
use crate::support::ports::free_address;
use crate::support::server::Server;

/// A node with a gateway and a router, and one worker node `w<INDEX>` for each fake engine.
struct Fleet {
    cluster: Cluster,
    gateway: Node,
    workers: Vec<Node>,
    engines: Vec<Server>,
}

impl Fleet {
    async fn start(num_engines: usize) -> Self {
        let cluster = Cluster::new().await;
        let gateway = cluster.up("g", &["--role", "gateway,router"]).await;
        let engines: Vec<_> = (0..num_engines).map(|_| Server::start(&cluster)).collect();

        let join = async |(index, engine): (usize, &Server)| {
            let flags = engine.node_flags();
            let flags = flags.each_ref().map(String::as_str);
            let name = format!("w{index}");
            cluster.join(&name, &[&gateway.address], &flags).await
        };
        let workers = join_all(engines.iter().enumerate().map(join)).await;

        let fleet = Self {
            cluster,
            gateway,
            workers,
            engines,
        };
        wait_until("all workers are routable", WAIT_TIMEOUT, async || {
            fleet.worker_stats().await.len() == num_engines
        })
        .await;
        fleet
    }

    async fn worker_stats(&self) -> Vec<Value> {
        let response = self.cluster.inspect("workers", &self.gateway).await;
        let rows = response["workers"].as_array().into_iter().flatten();
        rows.filter(|row| row["is_routed"] == true)
            .cloned()
            .collect()
    }

    /// Returns a request whose prompt shares no block with that of another `id`.
    fn request(&self, id: u64, max_tokens: u32) -> Value {
        json!({"model": self.workers[0].model, "prompt": [id, 1, 2], "max_tokens": max_tokens, "ignore_eos": true})
    }

    fn url(&self) -> String {
        self.gateway.url("/v1/completions")
    }

    /// Runs a subcommand against the gateway's node and returns its output.
    async fn run(&self, args: &[&str]) -> String {
        let dir = self.cluster.data_dir("g");
        let args = [args, &["--data-dir", dir.to_str().unwrap()]].concat();
        let output = self.cluster.run(&args).await;
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn engine_that_rejects_everything_is_ejected_unnoticed_and_returns_when_healed() {
    check_ejection_and_recovery(400).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_engine_that_claims_overload_is_ejected_unnoticed_and_returns_when_healed() {
    check_ejection_and_recovery(503).await;
}

async fn check_ejection_and_recovery(status: u16) {
    let fleet = Fleet::start(3).await;
    let send_batch = async || {
        let requests: Vec<_> = (0..12).map(|id| fleet.request(id, 4)).collect();
        let url = fleet.url();
        for (status, body) in join_all(requests.iter().map(|body| post(&url, body))).await {
            assert_eq!(status, 200, "{body}");
        }
    };

    fleet.engines[0].set_fault(Fault::Status(status));
    wait_until("the worker is ejected", WAIT_TIMEOUT, async || {
        send_batch().await;
        fleet.worker_stats().await[0]["ejection"]["reason"] == "errors"
    })
    .await;
    let report = fleet.run(&["doctor"]).await;
    assert!(report.contains("w0/0 is "), "{report}");
    // Which worker is slow depends on the machine.
    let faults = report.replace("w1/0 is slow", "");
    assert!(
        !faults.contains("w1/0") && !faults.contains("in use"),
        "{report}"
    );

    fleet.engines[0].set_fault(Fault::None);
    wait_until("the worker has recovered", WAIT_TIMEOUT, async || {
        send_batch().await;
        fleet.worker_stats().await[0]["ejection"].is_null()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_that_every_engine_rejects_gets_its_error_and_ejects_none() {
    let fleet = Fleet::start(3).await;
    for engine in &fleet.engines {
        engine.set_fault(Fault::Status(400));
    }

    for id in 0..30 {
        let (status, body) = post(&fleet.url(), &fleet.request(id, 4)).await;
        assert_eq!(status, 400, "{body}");
        assert!(body.to_string().contains("injected failure"), "{body}");
    }

    wait_until("a probe has failed", WAIT_TIMEOUT, async || {
        let probes = fleet
            .gateway
            .metric("starling_router_probes_total", "failed");
        probes.await > 0.0
    })
    .await;
    let ejections = fleet.gateway.metric("starling_router_ejections_total", "");
    assert_eq!(ejections.await, 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn quarantine_command_lists_and_clears_a_poison_request() {
    let cluster = Cluster::new().await;
    let flags = ["--workers", "4", "--fault", "poison=3"];
    let node = cluster.up("a", &flags).await;
    let url = node.url("/v1/completions");
    let poison = json!({"model": node.model, "prompt": [1, 2, 3], "max_tokens": 4});
    wait_until("the request is quarantined", WAIT_TIMEOUT, async || {
        post(&url, &poison).await.0 == 422
    })
    .await;

    let listed = cluster.inspect("quarantine", &node).await;
    assert_eq!(listed["requests"].as_array().unwrap().len(), 1, "{listed}");
    let fingerprint = listed["requests"][0]["fingerprint"].as_str().unwrap();

    let clear = format!("quarantine --clear {fingerprint}");
    let cleared = cluster.inspect(&clear, &node).await;
    assert_eq!(cleared["requests"][0]["fingerprint"], fingerprint);
    let listed = cluster.inspect("quarantine", &node).await;
    assert_eq!(listed["requests"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_health_checks_do_not_end_a_flowing_stream() {
    let fleet = Fleet::start(1).await;
    let engine = &fleet.engines[0];
    // At this pace the stream outlasts the wait below.
    engine.set_token_delay(WAIT_TIMEOUT / 2_500);
    let request = fixed_length_request(&fleet.workers[0].model, "Hi", 3_000);
    let mut stream = fleet.gateway.stream(&request).await;
    stream.first_text().await;

    engine.set_unhealthy(true);
    let checks_before = engine.num_health_checks();
    wait_until("five checks have failed", WAIT_TIMEOUT, async || {
        engine.num_health_checks() > checks_before + 5
    })
    .await;
    engine.set_unhealthy(false);
    engine.set_fault(Fault::None);

    assert_eq!(stream.read_to_end().await.finish_reason.unwrap(), "length");
    assert_eq!(engine.requests().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_no_worker_or_address() {
    let fleet = Fleet::start(2).await;
    let faults = [Fault::CutStreams, Fault::GarbleStreams, Fault::Status(500)];
    for (id, fault) in (0..).zip(faults) {
        for engine in &fleet.engines {
            engine.set_fault(fault);
        }

        let (status, body) = post(&fleet.url(), &fleet.request(id, 4)).await;

        let message = body["error"]["message"].as_str().unwrap();
        assert!(status >= 500, "{body}");
        for internal in ["127.0.0.1", "w0", "w1"] {
            assert!(!message.contains(internal), "{fault:?}: {message}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn media_url_with_an_internal_address_reaches_no_engine() {
    let fleet = Fleet::start(1).await;
    let mut request = chat_request(&fleet.workers[0].model, "", 1);
    request["messages"][0]["content"] =
        json!([{"type": "image_url", "image_url": {"url": "http://0xa9fea9fe/latest/"}}]);

    let (status, body) = fleet.gateway.chat(&request).await;

    assert_eq!(status, 400, "{body}");
    assert!(body.to_string().contains("--allowed-media-hosts"), "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn undrained_worker_serves_again() {
    let fleet = Fleet::start(1).await;
    let wait_for_workers = async |count: usize| {
        wait_until("the router sees the change", WAIT_TIMEOUT, async || {
            fleet.cluster.serving_workers("w0", &fleet.gateway).await == count
        })
        .await
    };

    fleet.run(&["workers", "drain", "w0/0"]).await;
    wait_for_workers(0).await;
    let listed = fleet.cluster.inspect("workers", &fleet.gateway).await;
    assert_eq!(listed["workers"][0]["phase"], "draining", "{listed}");
    let table = fleet.run(&["workers"]).await;
    assert!(
        table.contains("w0/0: until `starling workers drain --undo`"),
        "{table}"
    );

    fleet.run(&["workers", "drain", "--undo", "w0/0"]).await;
    wait_for_workers(1).await;

    let (status, body) = post(&fleet.url(), &fleet.request(0, 4)).await;
    assert_eq!(status, 200, "{body}");
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_log_reader_costs_log_lines_but_no_request() {
    let cluster = Cluster::new().await;
    let http = free_address().to_string();
    let args = "up --engine simulated --bind 127.0.0.1:0 --access-log --http";
    let args: Vec<_> = args.split(' ').chain([http.as_str()]).collect();
    let mut command = cluster.command(&args);
    let _node = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let client = client();
    let get = async |path: &str| client.get(format!("http://{http}{path}")).send().await;
    wait_until("the node is ready", WAIT_TIMEOUT, async || {
        get("/health")
            .await
            .is_ok_and(|response| response.status() == 200)
    })
    .await;

    // More lines than the pipe and the node's buffer hold.
    let send_requests = async |_| {
        for _ in 0..1_200 {
            assert_eq!(get("/v1/models").await.unwrap().status(), 200);
        }
    };
    join_all((0..8).map(send_requests)).await;

    wait_until("log lines are dropped", WAIT_TIMEOUT, async || {
        let metrics = get("/metrics").await.unwrap().text().await.unwrap();
        let mut counts = metrics
            .lines()
            .filter_map(|line| line.strip_prefix("starling_log_lines_dropped_total "));
        counts.any(|count| count != "0")
    })
    .await;
}
