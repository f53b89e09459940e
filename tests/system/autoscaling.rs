//! Scaling to and from zero through a hook script. The simulation's scenarios cover the planner's
//! other decisions.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::native_disagg::write_model;
use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, client, fixed_length_request, post, wait_until,
};
use crate::support::strict_engine::{HeldBlocks, StrictEngine};

const PLANNER_ARGS: [&str; 6] = [
    "--role",
    "router,gateway",
    "--planner",
    "act",
    "--planner-interval-secs",
    "1",
];

/// A hook script that appends its input to a file.
struct Hook {
    script: PathBuf,
    output: PathBuf,
    num_taken: usize,
}

impl Hook {
    fn write(cluster: &Cluster) -> Self {
        let script = cluster.path().join("hook.sh");
        let output = cluster.path().join("hook.json");
        std::fs::write(&output, "").unwrap();

        let text = format!("#!/bin/sh\ncat >> {}\n", output.display());
        std::fs::write(&script, text).unwrap();
        std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
        Self {
            script,
            output,
            num_taken: 0,
        }
    }

    /// Omits repetitions, which the planner sends when a change takes long.
    fn read_payloads(&self) -> Vec<Value> {
        let text = std::fs::read_to_string(&self.output).unwrap();
        let documents = serde_json::Deserializer::from_str(&text).into_iter::<Value>();
        let mut payloads: Vec<_> = documents.map_while(Result::ok).collect();
        payloads.dedup_by(|a, b| a["roles"] == b["roles"] && a["remove"] == b["remove"]);
        payloads
    }

    async fn next_payload(&mut self, description: &str) -> Value {
        wait_until(description, WAIT_TIMEOUT, async || {
            self.read_payloads().len() > self.num_taken
        })
        .await;

        self.num_taken += 1;
        self.read_payloads().swap_remove(self.num_taken - 1)
    }
}

/// Returns the arguments of a router and gateway that scales the model `m` to zero.
fn scale_to_zero_args(hook: &std::path::Path) -> Vec<&str> {
    let args = [
        "--planner-hook",
        hook.to_str().unwrap(),
        "--planner-models",
        "m",
        "--planner-min-replicas",
        "0",
        "--planner-idle-timeout-secs",
        "5",
    ];
    [&PLANNER_ARGS[..], &args].concat()
}

const WORKER_ARGS: [&str; 6] = [
    "--role",
    "worker",
    "--workers",
    "1",
    "--served-model-name",
    "m",
];

async fn assert_ready_and_listed(gateway: &Node) {
    let get = async |path: &str| client().get(gateway.url(path)).send().await.unwrap();
    wait_until("the gateway is ready", WAIT_TIMEOUT, async || {
        get("/health").await.status() == 200
    })
    .await;
    let list: Value = get("/v1/models").await.json().await.unwrap();
    assert_eq!(list["data"][0]["id"], "m", "{list}");
    assert_eq!(get("/v1/models/m").await.status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn model_scales_from_zero_for_held_requests_and_back_when_idle() {
    let cluster = Cluster::new().await;
    let mut hook = Hook::write(&cluster);
    let router = cluster
        .up("router", &scale_to_zero_args(&hook.script))
        .await;
    let seeds = [router.address.as_str()];

    // The gateway has no planner settings and has never seen a worker.
    let gateway = cluster
        .join("gateway", &seeds, &["--role", "gateway"])
        .await;

    let body = fixed_length_request("m", "hello", 4);
    for name in ["first", "second"] {
        assert_ready_and_listed(&gateway).await;

        let start_worker = async {
            let payload = hook.next_payload("the hook receives a scale-up").await;
            assert_eq!(
                payload["roles"][0],
                json!({"role": "both", "current": 0, "desired": 1})
            );
            assert_eq!(payload["version"], 2);
            assert_eq!(payload["model"], "m");
            assert_eq!(payload["leader"], "router");
            assert_eq!(payload["remove"], json!([]));
            cluster.join(name, &seeds, &WORKER_ARGS).await
        };

        let requests = join_all((0..16).map(|_| gateway.chat(&body)));
        let (responses, worker) = tokio::join!(requests, start_worker);
        for (status, response) in responses {
            assert_eq!(status, 200, "{response}");
        }

        let payload = hook.next_payload("the hook receives a scale-down").await;
        assert_eq!(payload["remove"], json!([format!("{name}/0")]));
        assert_eq!(payload["roles"][0]["desired"], 0);

        worker.signal("TERM").await;
        wait_until("the worker has left", WAIT_TIMEOUT, async || {
            !cluster.lists_instances_of(name, &gateway).await
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_held_until_single_phase_workers_cover_both_phases() {
    for [first, second] in [["prefill", "decode"], ["decode", "prefill"]] {
        let cluster = Cluster::new().await;
        let mut hook = Hook::write(&cluster);
        let gateway = cluster
            .up("gateway", &scale_to_zero_args(&hook.script))
            .await;
        assert_ready_and_listed(&gateway).await;

        let model = write_model(&cluster);
        let blocks = HeldBlocks::default();
        let start_worker = async |role: &'static str| {
            let engine = StrictEngine::start("sglang", role, &blocks).await;
            let mut args = WORKER_ARGS.to_vec();
            args.extend(["--engine", "sglang", "--engine-url", &engine.url]);
            args.extend(["--model", &model, "--worker-role", role]);
            args.extend(["--native-disaggregation", "main"]);
            if role == "prefill" {
                args.extend(["--native-bootstrap-address", "gpu-1:8998"]);
            }
            let node = cluster.join(role, &[&gateway.address], &args).await;
            (engine, node)
        };

        let start_workers = async {
            hook.next_payload("the hook receives a scale-up").await;
            let worker = start_worker(first).await;
            let payload = hook
                .next_payload("the hook is asked for the other phase")
                .await;
            for role in &payload["roles"].as_array().unwrap()[1..] {
                assert_eq!(role["desired"], 1, "{payload}");
            }
            (worker, start_worker(second).await)
        };

        let url = gateway.url("/v1/completions");
        let body = json!({"model": "m", "prompt": (vec![9; 300]), "max_tokens": 2});
        let ((status, response), _workers) = tokio::join!(post(&url, &body), start_workers);
        assert_eq!(status, 200, "{response}");
    }
}
