//! Tests of the autoscaler (the planner): switching workers between prefill and decode, the hook
//! script that starts and stops workers, scaling to and from zero, and leader failover.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use crate::native_disagg::write_model;
use crate::support::harness::{Cluster, Node, client, fixed_length_request, post, wait_until};
use crate::support::strict_engine::{HeldBlocks, StrictEngine};

/// Allows for the planner's warm-up intervals on a slow machine.
const PLANNER_TIMEOUT: Duration = Duration::from_secs(90);

const PLANNER_ARGS: [&str; 6] = [
    "--role",
    "router,gateway",
    "--planner",
    "act",
    "--planner-interval-secs",
    "1",
];

/// Returns the planner status of the only model, or null if no router is running its planner yet.
async fn planner_status(cluster: &Cluster, node: &Node) -> Value {
    cluster.inspect("plan", node).await["plans"][0].clone()
}

async fn replica_count(cluster: &Cluster, node: &Node, role: &str) -> u64 {
    planner_status(cluster, node).await["evaluation"]["current"][role]
        .as_u64()
        .unwrap_or(0)
}

/// Runs closed-loop clients until `condition` holds.
async fn wait_under_load<F: Future<Output = bool>>(
    description: &str,
    node: &Node,
    clients: usize,
    body: impl Fn(usize, usize) -> Value,
    condition: impl FnMut() -> F,
) {
    let run_client = async |client_index: usize| {
        for request_index in 0.. {
            let (status, response) = node.chat(&body(client_index, request_index)).await;
            // Queue timeouts on a slow machine are acceptable.
            assert!(status == 200 || status >= 429, "{status}: {response}");
        }
    };
    let load = join_all((0..clients).map(run_client));
    tokio::select! {
        _ = wait_until(description, PLANNER_TIMEOUT, condition) => {}
        _ = load => unreachable!("clients loop forever"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn planner_rebalances_prefill_and_decode_workers_as_load_shifts() {
    let cluster = Cluster::new().await;
    let targets = ["--planner-ttft-ms", "5000", "--planner-itl-ms", "1000"];
    let mut frontend = cluster
        .up("front", &[&PLANNER_ARGS[..], &targets].concat())
        .await;

    // Slow the workers to 0.7 s per prompt and 0.14 s per token, so that they are the bottleneck
    // even on a busy machine.
    let common = [
        "--role",
        "worker",
        "--max-num-seqs",
        "2",
        "--fault",
        "slow=20",
    ];
    let prefill_node = cluster
        .join(
            "prefill-node",
            &[&frontend.address],
            &[&common[..], &["--worker-role", "prefill"]].concat(),
        )
        .await;
    let decode_args = ["--worker-role", "decode", "--workers", "3"];
    let decode_node = cluster
        .join(
            "decode-node",
            &[&frontend.address],
            &[&common[..], &decode_args].concat(),
        )
        .await;

    frontend.model.clone_from(&prefill_node.model);
    let model = frontend.model.clone();
    let replicas = |role: &'static str| replica_count(&cluster, &frontend, role);
    wait_until(
        "the planner sees all workers",
        PLANNER_TIMEOUT,
        async || replicas("prefill").await == 1 && replicas("decode").await == 3,
    )
    .await;

    // Long uncached prompts with short outputs.
    let prefill_heavy = |client_index: usize, request_index: usize| {
        fixed_length_request(
            &model,
            &format!(
                "{client_index} {request_index} {}",
                "of the sea ".repeat(90)
            ),
            2,
        )
    };
    wait_under_load(
        "a decode worker switches to prefill",
        &frontend,
        6,
        prefill_heavy,
        async || replicas("prefill").await >= 2,
    )
    .await;
    assert!(
        cluster.lists_instances_of("decode-node", &frontend).await && replicas("decode").await >= 1,
        "at least one decode worker should remain"
    );

    let status = planner_status(&cluster, &frontend).await;
    // Find the earliest applied decision. The history is newest first and includes `advised`
    // entries, which were only reported.
    let first = status["history"]
        .as_array()
        .and_then(|history| history.iter().rfind(|row| row["outcome"] != "advised"))
        .expect("the planner should have applied a decision");
    assert_eq!(first["outcome"], "done", "{first}");
    assert!(
        first["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("prefill needs")),
        "{first}"
    );

    // Under decode-heavy load, a prefill worker may become a decode or an aggregated worker.
    let before = replicas("prefill").await;
    let decode_heavy = |client_index: usize, request_index: usize| {
        fixed_length_request(&model, &format!("{client_index} {request_index}"), 16)
    };
    wait_under_load(
        "a prefill worker switches back",
        &frontend,
        10,
        decode_heavy,
        async || replicas("decode").await + replicas("both").await > 4 - before,
    )
    .await;

    drop(decode_node);
}

/// Creates a hook that saves its input atomically. Returns the script and output paths.
fn write_hook_script(cluster: &Cluster, name: &str) -> (PathBuf, PathBuf) {
    let path = cluster.path().join(format!("{name}.sh"));
    let out = cluster.path().join(format!("{name}.json"));
    let text = format!(
        "#!/bin/sh\ncat > {0}.new && mv {0}.new {0}\necho invoked >&2\n",
        out.display()
    );
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    (path, out)
}

fn read_hook_payload(files: &[PathBuf]) -> Option<Value> {
    let read = |file: &PathBuf| {
        Some(serde_json::from_str(&std::fs::read_to_string(file).ok()?).expect("JSON"))
    };
    files.iter().find_map(read)
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_receives_scaling_decisions_and_planner_leader_fails_over() {
    let cluster = Cluster::new().await;
    let (one_hook, one_file) = write_hook_script(&cluster, "one");
    let (two_hook, two_file) = write_hook_script(&cluster, "two");
    let files = [one_file, two_file];

    let args_with_hook = |hook: &PathBuf| {
        let hook_args = [
            "--planner-max-replicas",
            "2",
            "--planner-hook",
            hook.to_str().unwrap(),
        ]
        .map(str::to_owned);
        PLANNER_ARGS
            .map(str::to_owned)
            .into_iter()
            .chain(hook_args)
            .collect::<Vec<String>>()
    };

    let args = args_with_hook(&one_hook);
    let one = cluster
        .up("one", &args.iter().map(String::as_str).collect::<Vec<_>>())
        .await;
    let args = args_with_hook(&two_hook);
    let mut two = cluster
        .join(
            "two",
            &[&one.address],
            &args.iter().map(String::as_str).collect::<Vec<_>>(),
        )
        .await;

    let worker = ["--role", "worker", "--workers", "1", "--max-num-seqs", "2"];
    let first = cluster.join("first", &[&one.address], &worker).await;
    two.model.clone_from(&first.model);
    let model = two.model.clone();
    wait_until("a planner leader is elected", PLANNER_TIMEOUT, async || {
        replica_count(&cluster, &one, "both").await == 1
            && cluster.serving_workers("first", &two).await == 1
    })
    .await;

    let body = |client_index: usize, request_index: usize| {
        fixed_length_request(&model, &format!("{client_index} {request_index}"), 100)
    };
    wait_under_load("the hook receives a scale-up", &two, 8, body, async || {
        read_hook_payload(&files).is_some()
    })
    .await;

    let payload = read_hook_payload(&files).unwrap();
    assert_eq!(
        (&payload["version"], &payload["model"]),
        (&json!(2), &json!(model)),
        "{payload}"
    );
    assert_eq!(
        payload["roles"][0],
        json!({"role": "both", "current": 1, "desired": 2}),
        "{payload}"
    );
    assert_eq!(
        (
            &payload["workers"][0]["worker"],
            &payload["workers"][0]["role"]
        ),
        (&json!("first/0"), &json!("both")),
        "{payload}"
    );
    assert_eq!(payload["remove"], json!([]));

    // Act as the orchestrator and start the requested worker.
    let second = cluster.join("second", &[&one.address], &worker).await;
    wait_until(
        "the planner sees the new worker",
        PLANNER_TIMEOUT,
        async || replica_count(&cluster, &two, "both").await == 2,
    )
    .await;
    files
        .iter()
        .for_each(|file| drop(std::fs::remove_file(file)));

    // Without load, the planner drains one worker and passes it to the hook for removal.
    wait_until(
        "the hook receives a scale-down",
        PLANNER_TIMEOUT,
        async || read_hook_payload(&files).is_some(),
    )
    .await;
    let payload = read_hook_payload(&files).unwrap();
    assert_eq!(
        payload["roles"][0],
        json!({"role": "both", "current": 1, "desired": 1}),
        "{payload}"
    );

    let drained = payload["remove"][0]
        .as_str()
        .expect("a worker to remove")
        .to_owned();
    assert!(
        ["first/0", "second/0"].contains(&drained.as_str()),
        "{payload}"
    );
    wait_until("the worker is draining", PLANNER_TIMEOUT, async || {
        let instances = cluster.inspect("instances", &one).await;
        instances.as_array().into_iter().flatten().any(|row| {
            drained.starts_with(row["node"].as_str().unwrap()) && row["lifecycle"] == "draining"
        })
    })
    .await;

    let leader = planner_status(&cluster, &two).await["leader"]
        .as_str()
        .expect("the planner should have a leader")
        .to_owned();
    let (killed, survivor) = if leader == one.name {
        (&one, &two)
    } else {
        (&two, &one)
    };
    killed.signal("KILL").await;

    let survivor_status = async || planner_status(&cluster, survivor).await;
    wait_until(
        "the surviving router becomes leader",
        PLANNER_TIMEOUT,
        async || survivor_status().await["leader"] == survivor.name.as_str(),
    )
    .await;
    wait_until(
        "the new leader sees the worker",
        PLANNER_TIMEOUT,
        async || replica_count(&cluster, survivor, "both").await == 1,
    )
    .await;

    drop((first, second));
}

/// Waits for the hook to run, and removes its output so that the next run can be detected.
async fn take_hook_payload(description: &str, files: &[PathBuf]) -> Value {
    wait_until(description, PLANNER_TIMEOUT, async || {
        read_hook_payload(files).is_some()
    })
    .await;
    let payload = read_hook_payload(files).unwrap();
    for file in files.iter().filter(|file| file.exists()) {
        std::fs::remove_file(file).unwrap();
    }
    payload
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
    wait_until("the gateway is ready", PLANNER_TIMEOUT, async || {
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
    let (hook, file) = write_hook_script(&cluster, "hook");
    let files = [file];
    let router = cluster.up("router", &scale_to_zero_args(&hook)).await;
    let seeds = [router.address.as_str()];

    // The gateway has no planner settings and has never seen a worker.
    let gateway = cluster
        .join("gateway", &seeds, &["--role", "gateway"])
        .await;

    let body = fixed_length_request("m", "hello", 4);
    for name in ["first", "second"] {
        assert_ready_and_listed(&gateway).await;

        let start_worker = async {
            let payload = take_hook_payload("the hook receives a scale-up", &files).await;
            assert_eq!(
                payload["roles"][0],
                json!({"role": "both", "current": 0, "desired": 1})
            );
            cluster.join(name, &seeds, &WORKER_ARGS).await
        };

        let requests = join_all((0..16).map(|_| gateway.chat(&body)));
        let (responses, worker) = tokio::join!(requests, start_worker);
        for (status, response) in responses {
            assert_eq!(status, 200, "{response}");
        }

        let payload = take_hook_payload("the hook receives a scale-down", &files).await;
        assert_eq!(payload["remove"], json!([format!("{name}/0")]));
        assert_eq!(payload["roles"][0]["desired"], 0);

        worker.signal("TERM").await;
        wait_until("the worker has left", PLANNER_TIMEOUT, async || {
            !cluster.lists_instances_of(name, &gateway).await
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_is_held_until_single_phase_workers_cover_both_phases() {
    for [first, second] in [["prefill", "decode"], ["decode", "prefill"]] {
        let cluster = Cluster::new().await;
        let (hook, file) = write_hook_script(&cluster, "hook");
        let files = [file];
        let gateway = cluster.up("gateway", &scale_to_zero_args(&hook)).await;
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
            take_hook_payload("the hook receives a scale-up", &files).await;
            let worker = start_worker(first).await;
            let payload = take_hook_payload("the hook is asked for the other phase", &files).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn held_requests_are_bounded_in_number_and_time() {
    let cluster = Cluster::new().await;
    let (hook, _) = write_hook_script(&cluster, "hook");
    let mut args = scale_to_zero_args(&hook);
    args.extend([
        "--max-cold-start-requests",
        "2",
        "--queue-timeout-secs",
        "3",
    ]);
    let gateway = cluster.up("gateway", &args).await;
    assert_ready_and_listed(&gateway).await;

    let body = fixed_length_request("m", "hello", 4);
    // The second round finds the queue empty again.
    for _ in 0..2 {
        let responses = join_all((0..3).map(|_| gateway.chat(&body))).await;
        let count = |flag: &str| {
            let errors = responses.iter().filter(|(status, _)| *status == 503);
            errors
                .filter(|(_, error)| error.to_string().contains(flag))
                .count()
        };
        assert_eq!(count("--queue-timeout-secs"), 2, "{responses:?}");
        assert_eq!(count("--max-cold-start-requests"), 1, "{responses:?}");
    }

    let (status, _) = gateway
        .chat(&fixed_length_request("other", "hello", 4))
        .await;
    assert_eq!(status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn next_leader_removes_the_worker_that_a_dead_leader_drained() {
    let cluster = Cluster::new().await;
    let (one_hook, one_file) = write_hook_script(&cluster, "one");
    let (two_hook, two_file) = write_hook_script(&cluster, "two");
    let files = [one_file, two_file];
    let seed = cluster.up("seed", &["--role", "gateway"]).await;
    let seeds = [seed.address.as_str()];
    let _manual = cluster.join("manual", &seeds, &WORKER_ARGS).await;
    let _surplus = cluster.join("surplus", &seeds, &WORKER_ARGS).await;

    let key = cluster.key_path();
    let drain = [
        "workers",
        "drain",
        "manual/0",
        "--node",
        &seed.address,
        "--key-file",
        key.to_str().unwrap(),
    ];
    wait_until("the manual drain succeeds", PLANNER_TIMEOUT, async || {
        cluster.run(&drain).await.status.success()
    })
    .await;

    let one = cluster
        .join("one", &seeds, &scale_to_zero_args(&one_hook))
        .await;
    let two = cluster
        .join("two", &seeds, &scale_to_zero_args(&two_hook))
        .await;

    // The hooks stop nothing, so the leader dies with its change incomplete.
    let payload = take_hook_payload("the leader drains a worker", &files).await;
    assert_eq!(payload["remove"], json!(["surplus/0"]));

    let (leader, survivor) = if payload["leader"] == "one" {
        (&one, &two)
    } else {
        (&two, &one)
    };
    leader.signal("KILL").await;

    let payload = take_hook_payload("the next leader requests the removal", &files).await;
    assert_eq!(payload["leader"], survivor.name.as_str());
    assert_eq!(payload["remove"], json!(["surplus/0"]));
}
