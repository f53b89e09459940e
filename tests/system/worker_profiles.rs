//! Workers that the CLI, a program and the planner start from the profiles of idle nodes.

use futures::future::join_all;
use serde_json::Value;
use starling::{JoinConfig, LabelSelector, Mesh, RpcErrorKind};

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, fixed_length_request, send_signal, wait_until,
};

/// The workers are slow, so that they are the bottleneck even on a busy machine.
const PROFILES: &str = r#"
[profiles.small]
served-model-name = "a"
engine = "simulated"
max-num-seqs = 2
fault = "slow=10"

[profiles.large]
served-model-name = "b"
engine = "simulated"

[profiles.broken]
served-model-name = "c"
model = "./no-such-model"

[profiles.hung]
served-model-name = "d"
engine = "llama.cpp"
command = ["python3", "-c", "import time; time.sleep(600)  # CLUSTER_DIR"]
start-timeout-secs = 3
"#;

/// Starts one idle node per zone, and waits until `front` sees them.
async fn idle_nodes(cluster: &Cluster, front: &Node, zones: &[&str]) -> Vec<Node> {
    let file = cluster.path().join("profiles.toml");
    let profiles = PROFILES.replace("CLUSTER_DIR", cluster.path().to_str().unwrap());
    std::fs::write(&file, profiles).unwrap();
    let start = async |zone: &&str| {
        let label = format!("zone={zone}");
        let args = [
            "--role",
            "none",
            "--label",
            &label,
            "--worker-profiles",
            file.to_str().unwrap(),
        ];
        cluster.join(zone, &[&front.address], &args).await
    };
    let nodes = join_all(zones.iter().map(start)).await;

    wait_until("the launchers are listed", WAIT_TIMEOUT, async || {
        let launchers = cluster.inspect("workers profiles", front).await;
        launchers
            .as_array()
            .is_some_and(|all| all.len() == zones.len())
    })
    .await;
    nodes
}

/// Returns the profile of each launched worker, sorted.
async fn launched(cluster: &Cluster, front: &Node) -> Vec<String> {
    let launchers = cluster.inspect("workers profiles", front).await;
    let workers = |launcher: &Value| launcher["workers"].as_array().unwrap().clone();
    let workers = launchers.as_array().unwrap().iter().flat_map(workers);
    let mut profiles: Vec<_> = workers
        .map(|worker| worker["profile"].as_str().unwrap().to_owned())
        .collect();
    profiles.sort();
    profiles
}

async fn status(front: &Node, model: &str) -> u16 {
    front.chat(&fixed_length_request(model, "Hi", 16)).await.0
}

/// Runs a command against the node `front`, and returns all that it prints.
async fn run_cli(cluster: &Cluster, command: &str) -> String {
    let dir = cluster.data_dir("front");
    let args = command
        .split(' ')
        .chain(["--data-dir", dir.to_str().unwrap()]);
    let output = cluster.run(&Vec::from_iter(args)).await;
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

/// Returns the PID from a launched worker's `node.json`.
fn worker_pid(cluster: &Cluster, launcher: &str) -> Option<u64> {
    let file = std::fs::read(cluster.data_dir(launcher).join("workers/0/node.json")).ok()?;
    serde_json::from_slice::<Value>(&file).ok()?["pid"].as_u64()
}

/// Starts a gateway whose planner scales the models `a` and `b` from zero.
async fn start_planner(cluster: &Cluster, idle_timeout_secs: u32) -> Node {
    let args = format!(
        "--role router,gateway --planner act --planner-interval-secs 1 --planner-models a,b \
         --planner-min-replicas 0 --planner-max-replicas 2 --planner-itl-ms 1000 \
         --planner-idle-timeout-secs {idle_timeout_secs}"
    );
    cluster
        .up("front", &Vec::from_iter(args.split_whitespace()))
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn first_request_starts_a_worker_and_load_adds_one() {
    let cluster = Cluster::new().await;
    let front = start_planner(&cluster, 3_600).await;
    let _nodes = idle_nodes(&cluster, &front, &["north", "south", "west"]).await;
    assert!(launched(&cluster, &front).await.is_empty());

    assert_eq!(status(&front, "a").await, 200);
    assert_eq!(launched(&cluster, &front).await, ["small"]);

    let client = async |_| {
        loop {
            let status = status(&front, "a").await;
            assert!(matches!(status, 200 | 429 | 503), "{status}");
        }
    };
    let scale_up = async {
        let has_two = async || launched(&cluster, &front).await == ["small"; 2];
        wait_until("load adds a worker", WAIT_TIMEOUT, has_two).await;
        assert_eq!(status(&front, "b").await, 200);
        assert_eq!(
            launched(&cluster, &front).await,
            ["large", "small", "small"]
        );
    };
    tokio::select! {
        () = scale_up => {}
        _ = join_all((0..8).map(client)) => unreachable!("clients loop forever"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idleness_removes_all_workers_until_the_next_request() {
    let cluster = Cluster::new().await;
    let front = start_planner(&cluster, 6).await;
    let _nodes = idle_nodes(&cluster, &front, &["north", "south"]).await;
    for model in ["a", "b"] {
        assert_eq!(status(&front, model).await, 200);
    }

    let has_none = async || launched(&cluster, &front).await.is_empty();
    wait_until("idleness removes the workers", WAIT_TIMEOUT, has_none).await;
    assert_eq!(status(&front, "b").await, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn program_starts_a_worker_by_label_which_restarts_and_dies_with_its_launcher() {
    let cluster = Cluster::new().await;
    let front = cluster.up("front", &["--role", "router,gateway"]).await;
    let nodes = idle_nodes(&cluster, &front, &["north", "south"]).await;
    let config = JoinConfig::new("program")
        .key_file(cluster.key_path())
        .seed(&front.address);
    let mesh = Mesh::join(config.data_dir(cluster.data_dir("program")))
        .await
        .unwrap();
    let launcher = mesh.launcher();
    let south: LabelSelector = "zone=south".parse().unwrap();

    let broken = launcher.start("broken", &south).await.unwrap();
    let error = launcher
        .wait_until_ready(&broken, WAIT_TIMEOUT)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("no-such-model"), "{error}");

    let worker = launcher.start("large", &south).await.unwrap();
    launcher
        .wait_until_ready(&worker, WAIT_TIMEOUT)
        .await
        .unwrap();
    assert_eq!(worker.launcher.as_str(), "south");
    for (profile, kind) in [
        ("large", RpcErrorKind::Overloaded),
        ("sh -c id", RpcErrorKind::NotFound),
    ] {
        let error = launcher.start(profile, &south).await.unwrap_err();
        assert_eq!(error.rpc_error().unwrap().kind, kind);
    }

    for signal in ["KILL", "STOP"] {
        let pid = worker_pid(&cluster, "south").unwrap();
        send_signal(pid.try_into().unwrap(), signal);
        wait_until("the worker serves again", WAIT_TIMEOUT, async || {
            worker_pid(&cluster, "south").is_some_and(|new| new != pid)
                && status(&front, "b").await == 200
        })
        .await;
        launcher
            .wait_until_ready(&worker, WAIT_TIMEOUT)
            .await
            .unwrap();
    }

    nodes[1].signal("KILL").await;
    let is_gone = async || mesh.snapshot().node(&worker.node).is_none();
    wait_until("the worker dies with its launcher", WAIT_TIMEOUT, is_gone).await;
    mesh.leave().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cli_starts_and_stops_a_worker() {
    let cluster = Cluster::new().await;
    let front = cluster.up("front", &["--role", "router,gateway"]).await;
    let _nodes = idle_nodes(&cluster, &front, &["north", "south"]).await;
    let run = async |command: &str| run_cli(&cluster, command).await;

    assert!(run("workers start larger").await.contains("did you mean"));
    assert!(
        run("workers start large --select zone=south")
            .await
            .contains("south-w0 is ready")
    );
    assert!(run("workers profiles").await.contains("south-w0 (ready)"));
    wait_until("the worker serves", WAIT_TIMEOUT, async || {
        status(&front, "b").await == 200
    })
    .await;

    assert!(run("workers stop south-w0").await.contains("draining"));
    let has_none = async || launched(&cluster, &front).await.is_empty();
    wait_until("the worker exits", WAIT_TIMEOUT, has_none).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_that_never_becomes_ready_gives_up_its_room() {
    let cluster = Cluster::new().await;
    let front = cluster.up("front", &["--role", "router,gateway"]).await;
    let nodes = idle_nodes(&cluster, &front, &["north"]).await;

    let output = run_cli(&cluster, "workers start hung --wait 100").await;
    assert!(output.contains("`start-timeout-secs` (3s)"), "{output}");
    let log = nodes[0].log_tail();
    assert_eq!(log.matches("launched worker exited").count(), 1, "{log}");

    let marker = format!("# {}", cluster.path().display());
    wait_until("the engine exits", WAIT_TIMEOUT, async || {
        let mut processes = std::fs::read_dir("/proc").unwrap().flatten();
        !processes.any(|process| {
            std::fs::read_to_string(process.path().join("cmdline"))
                .is_ok_and(|command| command.contains(&marker))
        })
    })
    .await;

    let output = run_cli(&cluster, "workers start large").await;
    assert!(output.contains("north-w0 is ready"), "{output}");
}
