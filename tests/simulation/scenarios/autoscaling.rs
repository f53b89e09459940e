//! The planner: switching workers between prefill and decode, scaling, and leader failover.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;
use starling::admin::AdminMessage;
use starling_actors::node_status::update_node_status;
use starling_ids::{ModelId, NodeId};
use starling_protocol::disagg::WorkerRole;
use starling_sdk::{
    Endpoint, LaunchedWorker, LauncherRequest, LauncherStatus, Mesh, ProfileStatus, RpcError,
    ServedEndpoint, WorkerState,
};
use tokio::time::Instant;

use super::client::fixed_length_request;
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};

const PLANNER_ARGS: [&str; 6] = [
    "--role",
    "router,gateway",
    "--planner",
    "act",
    "--planner-interval-secs",
    "1",
];
const SCALE_TO_ZERO_ARGS: [&str; 6] = [
    "--planner-models",
    MODEL,
    "--planner-min-replicas",
    "0",
    "--planner-idle-timeout-secs",
    "5",
];

/// A launcher that only records the planner's requests. The scenario starts and stops the nodes.
struct Launcher {
    status: Arc<Mutex<LauncherStatus>>,
    _endpoint: ServedEndpoint,
    _mesh: Mesh,
}

impl Launcher {
    /// Starts a launcher that already runs the `workers`, and names those that it adds `added`.
    async fn start(cluster: &Cluster, seed: &Node, workers: &[&str]) -> Self {
        let mesh = cluster.join_as_application(seed).await;
        let node = mesh.node().clone();
        let status = Arc::new(Mutex::new(LauncherStatus {
            node: node.clone(),
            labels: Default::default(),
            profiles: vec![ProfileStatus {
                name: "default".to_owned(),
                model: MODEL.to_owned(),
                role: "both".to_owned(),
                available: 8,
            }],
            workers: Vec::new(),
        }));
        let launched = move |name: &str, id| LaunchedWorker {
            id,
            node: NodeId::new(name).unwrap(),
            launcher: node.clone(),
            profile: "default".to_owned(),
            state: WorkerState::Ready,
        };
        status.lock().unwrap().workers = workers.iter().map(|name| launched(name, 0)).collect();
        update_node_status(&mesh, |status| {
            let offer = (ModelId::new(MODEL).unwrap(), WorkerRole::Both);
            status.profiles = [("default".to_owned(), offer)].into();
            let names = workers.iter().chain(&["added"]);
            status.launched = names.map(|name| NodeId::new(name).unwrap()).collect();
        });

        let served = status.clone();
        let handle = move |request| {
            let mut status = served.lock().unwrap();
            match request {
                LauncherRequest::Status => {}
                LauncherRequest::Start { id, .. } => status.workers.push(launched("added", id)),
                LauncherRequest::Stop(node) => {
                    let worker = status.workers.iter_mut().find(|worker| worker.node == node);
                    worker.unwrap().state = WorkerState::Stopping;
                }
            }
            std::future::ready(Ok::<_, RpcError>(status.clone()))
        };
        let endpoint =
            Endpoint::<LauncherRequest, LauncherStatus>::new(&mesh, LauncherRequest::endpoint())
                .serve(handle);

        Self {
            status,
            _endpoint: endpoint.unwrap(),
            _mesh: mesh,
        }
    }

    fn num_workers(&self) -> usize {
        self.status.lock().unwrap().workers.len()
    }

    /// Returns the workers that the planner has asked to stop since the last call.
    fn take_stops(&self) -> Vec<String> {
        let mut stops = Vec::new();
        for worker in &mut self.status.lock().unwrap().workers {
            if std::mem::replace(&mut worker.state, WorkerState::Ready) == WorkerState::Stopping {
                stops.push(worker.node.to_string());
            }
        }
        stops
    }

    async fn wait_for_stops(&self) -> Vec<String> {
        let mut stops = Vec::new();
        wait_until("the planner stops a worker", WAIT_TIMEOUT, async || {
            stops = self.take_stops();
            !stops.is_empty()
        })
        .await;
        stops
    }
}

/// Starts a worker that the launcher lists as its own.
async fn start_launched_worker(cluster: &Cluster, name: &str, seed: &Node) -> Node {
    let args = ["--max-num-seqs", "2", "--fault", "slow=5"];
    let worker = cluster.join(name, &[&seed.address], &args).await;
    seed.wait_for_workers(name, 1).await;
    worker
}

/// Starts the router nodes `one` and `two`.
async fn start_planners(cluster: &Cluster, seed: &Node, args: &[&str]) -> Vec<Node> {
    let args = [&PLANNER_ARGS[..], args].concat();
    let seeds = [seed.address.as_str()];
    join_all(["one", "two"].map(|name| cluster.join(name, &seeds, &args))).await
}

/// Returns the planner status of the only model, or null if no router is running its planner yet.
async fn planner_status(node: &Node) -> Value {
    node.inspect("plan").await["plans"][0].clone()
}

async fn replica_count(node: &Node, role: &str) -> u64 {
    let status = planner_status(node).await;
    status["evaluation"]["current"][role].as_u64().unwrap_or(0)
}

/// Kills the planner's leader, and waits until the other router has taken over.
async fn kill_leader(routers: &[Node]) -> &Node {
    let status = planner_status(&routers[0]).await;
    let leader = routers
        .iter()
        .position(|node| status["leader"] == *node.name);
    let leader = leader.expect("the planner should have a leader");
    routers[leader].kill().await;

    let survivor = &routers[1 - leader];
    wait_until("the other router leads", WAIT_TIMEOUT, async || {
        planner_status(survivor).await["leader"] == *survivor.name
    })
    .await;
    survivor
}

/// Runs closed-loop clients until `condition` holds. No two requests share a prefix.
async fn wait_under_load(
    description: &str,
    node: &Node,
    num_clients: usize,
    body: impl Fn(u32) -> Value,
    condition: impl AsyncFnMut() -> bool,
) {
    let run_client = async |_| {
        loop {
            let (status, response) = node.chat(&body(rand::random())).await;
            assert_eq!(status, 200, "{response}");
        }
    };
    tokio::select! {
        _ = wait_until(description, WAIT_TIMEOUT, condition) => {}
        _ = join_all((0..num_clients).map(run_client)) => unreachable!("clients loop forever"),
    }
}

#[test]
fn planner_rebalances_prefill_and_decode_workers_as_load_shifts() {
    simulate(async |cluster| {
        let targets = ["--planner-ttft-ms", "5000", "--planner-itl-ms", "1000"];
        let args = [&PLANNER_ARGS[..], &targets].concat();
        let frontend = cluster.up("front", &args).await;

        // The workers take 0.7 s per prompt and 0.14 s per token.
        let start_workers = async |role: &str, count: &str| {
            let mut args = vec!["--worker-role", role, "--workers", count];
            args.extend(["--max-num-seqs", "2", "--fault", "slow=20"]);
            cluster.join(role, &[&frontend.address], &args).await
        };
        let _workers =
            join_all([start_workers("prefill", "1"), start_workers("decode", "3")]).await;
        let replicas = async |role: &str| replica_count(&frontend, role).await;
        wait_until("the planner sees all workers", WAIT_TIMEOUT, async || {
            replicas("prefill").await == 1 && replicas("decode").await == 3
        })
        .await;

        let text = "of the sea ".repeat(90);
        wait_under_load(
            "a decode worker switches to prefill",
            &frontend,
            6,
            |id| fixed_length_request(MODEL, &format!("{id} {text}"), 2),
            async || replicas("prefill").await >= 2,
        )
        .await;
        assert!(replicas("decode").await >= 1);

        // The history is newest first, and includes decisions that were only reported.
        let status = planner_status(&frontend).await;
        let history = status["history"].as_array().unwrap();
        let first = history.iter().rfind(|row| row["outcome"] != "advised");
        let first = first.expect("the planner should have applied a decision");
        assert_eq!(first["outcome"], "done", "{first}");
        assert!(
            first["reason"].to_string().contains("prefill needs"),
            "{first}"
        );

        // A prefill worker may become a decode or an aggregated worker.
        let before = replicas("prefill").await;
        wait_under_load(
            "a prefill worker switches back",
            &frontend,
            10,
            |id| fixed_length_request(MODEL, &id.to_string(), 16),
            async || replicas("decode").await + replicas("both").await > 4 - before,
        )
        .await;
    });
}

#[test]
fn planner_scales_with_the_load_and_its_leader_fails_over() {
    simulate(async |cluster| {
        let gateway = cluster.up("gateway", &["--role", "gateway"]).await;
        let launcher = Launcher::start(&cluster, &gateway, &["first"]).await;
        let _first = start_launched_worker(&cluster, "first", &gateway).await;
        let routers = start_planners(&cluster, &gateway, &["--planner-max-replicas", "2"]).await;

        wait_under_load(
            "the planner adds a worker",
            &gateway,
            8,
            |id| fixed_length_request(MODEL, &id.to_string(), 20),
            async || launcher.num_workers() > 1,
        )
        .await;
        let _added = start_launched_worker(&cluster, "added", &gateway).await;
        let idle_since = Instant::now();

        // Demand must stay low for twelve intervals, and the worker is drained before it is stopped.
        let stops = launcher.wait_for_stops().await;
        assert!(idle_since.elapsed() > Duration::from_secs(10));
        assert_eq!((launcher.num_workers(), stops.len()), (2, 1));
        assert_eq!(gateway.serving_workers(&stops[0]).await, 0);

        let survivor = kill_leader(&routers).await;
        wait_until("the new leader sees the worker", WAIT_TIMEOUT, async || {
            replica_count(survivor, "both").await == 1
        })
        .await;
    });
}

#[test]
fn next_leader_removes_the_worker_that_a_dead_leader_drained() {
    simulate(async |cluster| {
        let gateway = cluster.up("gateway", &["--role", "gateway"]).await;
        let names = ["manual", "surplus"];
        let launcher = Launcher::start(&cluster, &gateway, &names).await;
        let _workers =
            join_all(names.map(|name| start_launched_worker(&cluster, name, &gateway))).await;
        gateway
            .admin(|reply| AdminMessage::Drain("manual/0".to_owned(), reply))
            .await;

        // The launcher stops nothing, so the leader dies with its change incomplete.
        let routers = start_planners(&cluster, &gateway, &SCALE_TO_ZERO_ARGS).await;
        assert_eq!(launcher.wait_for_stops().await, ["surplus"]);

        kill_leader(&routers).await;
        assert_eq!(launcher.wait_for_stops().await, ["surplus"]);
    });
}

#[test]
fn held_requests_are_bounded_in_number_and_time() {
    simulate(async |cluster| {
        let limits = [
            "--max-cold-start-requests",
            "2",
            "--queue-timeout-secs",
            "3",
        ];
        let args = [&PLANNER_ARGS[..], &SCALE_TO_ZERO_ARGS, &limits].concat();
        let gateway = cluster.up("gateway", &args).await;
        wait_until("the model is listed", WAIT_TIMEOUT, async || {
            gateway.get("/v1/models").reply().await.1["data"][0]["id"] == MODEL
        })
        .await;

        let send = async |_| {
            let sent_at = Instant::now();
            let (status, body) = gateway.chat(&fixed_length_request(MODEL, "hello", 4)).await;
            assert_eq!(status, 503, "{body}");
            (sent_at.elapsed().as_secs(), body.to_string())
        };
        // The second round finds the queue empty again.
        for _ in 0..2 {
            let errors = join_all((0..3).map(send)).await;
            let count = |secs: u64, flag: &str| {
                let errors = errors.iter().filter(|(held, _)| *held == secs);
                errors.filter(|(_, error)| error.contains(flag)).count()
            };
            assert_eq!(count(3, "--queue-timeout-secs"), 2, "{errors:?}");
            assert_eq!(count(0, "--max-cold-start-requests"), 1, "{errors:?}");
        }

        let other = fixed_length_request("other", "hello", 4);
        assert_eq!(gateway.chat(&other).await.0, 404);
    });
}
