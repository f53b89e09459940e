//! `--engine-group`: engines whose two ranks run on different nodes.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Instant;

use futures::future::join_all;
use itertools::Itertools;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::managed_engine::{FAKE_VLLM, install_connector};
use crate::support::harness::{
    Cluster, Node, SseStream, StartingNode, WAIT_TIMEOUT, client, fixed_length_request, model_path,
    wait_until,
};
use crate::support::ports::free_address;

const MODEL: &str = "m";
const NUM_TOKENS: u32 = 8;

/// A gateway, and the engine groups that join it.
struct Groups {
    gateway: Node,
    cluster: Cluster,
    node_flags: &'static str,
}

impl Groups {
    async fn new() -> Self {
        let cluster = Cluster::new().await;
        symlink(FAKE_VLLM, cluster.path().join("vllm")).unwrap();
        let gateway = cluster.up("gateway", &["--role", "gateway,router"]).await;
        Self {
            gateway,
            cluster,
            node_flags: "",
        }
    }

    /// Starts a node in the group that is named after the first letter of `name`.
    fn launch(&self, name: &str, http: &str, engine_flags: &str) -> StartingNode {
        let args = format!(
            "--engine-group {} --engine-group-size 2 --http {http} --served-model-name {MODEL} \
             {} -- env NODE={name} PYTHONPATH={dir} {dir}/vllm serve {} {engine_flags}",
            &name[..1],
            self.node_flags,
            model_path().display(),
            dir = self.cluster.path().display(),
        );
        let join = ["join", &self.gateway.address];
        self.cluster
            .launch(name, &join, &args.split_whitespace().collect_vec())
    }

    /// Starts the nodes at once and waits until their groups serve.
    async fn start<const N: usize>(&self, names: [&str; N]) -> [Node; N] {
        let starting = names.map(|name| self.launch(name, "127.0.0.1:0", "").ready());
        join_all(starting).await.try_into().unwrap()
    }

    /// Returns the leader, follower and rendezvous port of each engine that has ever formed.
    fn engines(&self) -> Vec<(String, String, String)> {
        let text = fs::read_to_string(self.cluster.path().join("groups")).unwrap_or_default();
        text.split_whitespace()
            .map(str::to_owned)
            .tuples()
            .collect()
    }

    fn rank_pid(&self, node: &Node) -> Pid {
        let record = fs::read(self.cluster.path().join(format!("{}.json", node.name))).unwrap();
        let record: Value = serde_json::from_slice(&record).unwrap();
        Pid::from_raw(record["pids"][0].as_i64().unwrap() as i32).unwrap()
    }

    /// Waits until `total` engines have formed and exactly these nodes have a routable worker.
    async fn wait_for_workers(&self, total: usize, leaders: &[&Node]) {
        let description = format!(
            "{} workers serve after {total} engine starts",
            leaders.len()
        );
        wait_until(&description, WAIT_TIMEOUT, async || {
            let has_formed = self.engines().len() == total;
            let rows = self.cluster.inspect("instances", &self.gateway).await;
            let rows = rows.as_array().unwrap().iter();
            let workers = rows.filter(|row| row["kind"] == "worker" && row["routable"] == "yes");
            let nodes = workers.map(|row| row["node"].as_str().unwrap());
            has_formed && nodes.eq(leaders.iter().map(|node| node.name.as_str()))
        })
        .await;
    }

    /// Opens streams that pause after their first token, until each of `leaders` runs some.
    async fn hold_streams(&self, leaders: &[&Node]) -> Vec<SseStream> {
        wait_for_running(leaders, 0.0).await;
        fs::write(self.cluster.path().join("hold"), "").unwrap();

        let mut streams = Vec::new();
        // The router may still avoid a worker that discovery lists as routable.
        let started = Instant::now();
        while streams.len() < 4 || running(leaders).await.contains(&0.0) {
            assert!(started.elapsed() < WAIT_TIMEOUT, "a group gets no requests");

            let request = fixed_length_request(MODEL, &streams.len().to_string(), NUM_TOKENS);
            let mut stream = self.gateway.stream(&request).await;
            assert_eq!(stream.first_text().await.len(), 1);
            streams.push(stream);
            wait_for_running(leaders, streams.len() as f64).await;
        }
        streams
    }

    /// Releases the streams and checks that each has all its remaining tokens.
    async fn finish(&self, streams: Vec<SseStream>) {
        fs::remove_file(self.cluster.path().join("hold")).unwrap();
        for output in join_all(streams.into_iter().map(SseStream::read_to_end)).await {
            assert_eq!(
                output.finish_reason.as_deref(),
                Some("length"),
                "{output:?}"
            );
            assert_eq!(output.text.len(), NUM_TOKENS as usize - 1, "{output:?}");
        }
    }
}

async fn running(nodes: &[&Node]) -> Vec<f64> {
    join_all(
        nodes
            .iter()
            .map(|node| node.metric("starling_worker_sequences_running", "")),
    )
    .await
}

async fn wait_for_running(nodes: &[&Node], total: f64) {
    wait_until(
        &format!("{total} sequences run"),
        WAIT_TIMEOUT,
        async || running(nodes).await.iter().sum::<f64>() == total,
    )
    .await;
}

async fn wait_for_reason(http: &str, reason: &str) {
    wait_until(
        &format!("/health says {reason:?}"),
        WAIT_TIMEOUT,
        async || {
            let Ok(response) = client().get(format!("http://{http}/health")).send().await else {
                return false;
            };
            response.status() == 503 && response.text().await.unwrap().contains(reason)
        },
    )
    .await;
}

#[tokio::test]
async fn streams_fail_over_and_only_the_group_of_a_dead_rank_restarts() {
    let groups = Groups::new().await;
    let [a0, a1, b0, b1] = groups.start(["a0", "a1", "b0", "b1"]).await;
    groups.wait_for_workers(2, &[&a0, &b0]).await;

    for (victim, total) in [(&a1, 3), (&b0, 4)] {
        let streams = groups.hold_streams(&[&a0, &b0]).await;
        kill_process(groups.rank_pid(victim), Signal::KILL).unwrap();
        groups.finish(streams).await;
        groups.wait_for_workers(total, &[&a0, &b0]).await;
    }

    let streams = groups.hold_streams(&[&a0, &b0]).await;
    a1.signal("KILL").await;
    groups.finish(streams).await;
    wait_for_reason(&a0.http, "waiting for rank 1 of 2").await;

    let engines = groups.engines();
    let pairs = engines
        .iter()
        .map(|(leader, follower, _)| format!("{leader}+{follower}"));
    assert_eq!(
        pairs.sorted().collect_vec(),
        ["a0+a1", "a0+a1", "b0+b1", "b0+b1"]
    );
    assert!(engines.iter().all_unique(), "a rendezvous port was reused");
    assert_eq!(
        b1.metric("starling_actor_restarts_total", "engine-process")
            .await,
        1.0
    );
}

#[tokio::test]
async fn group_rides_out_a_pause_of_either_member() {
    let groups = Groups::new().await;
    let [leader, follower] = groups.start(["a0", "a1"]).await;
    let hears_all = async |node: &Node| {
        let nodes = groups.cluster.inspect("nodes", node).await;
        !nodes.to_string().contains("is silent")
    };

    for (paused, other) in [(&follower, &leader), (&leader, &follower)] {
        paused.signal("STOP").await;
        wait_until("the member is silent", WAIT_TIMEOUT, async || {
            !hears_all(other).await
        })
        .await;
        paused.signal("CONT").await;
        wait_until("the member is back", WAIT_TIMEOUT, || hears_all(other)).await;
        groups.wait_for_workers(1, &[&leader]).await;
    }

    let request = fixed_length_request(MODEL, "Hi", 2);
    wait_until("the group serves", WAIT_TIMEOUT, async || {
        groups.gateway.chat(&request).await.0 == 200
    })
    .await;
    assert_eq!(groups.engines().len(), 1);
}

#[tokio::test]
async fn hung_engine_restarts_its_group() {
    let mut groups = Groups::new().await;
    groups.node_flags = "--engine-stall-timeout-secs 2";
    let [leader, _follower] = groups.start(["a0", "a1"]).await;
    groups.wait_for_workers(1, &[&leader]).await;

    // Only this process hangs, and not its replacement.
    let hold = format!("hold-{}", groups.rank_pid(&leader).as_raw_nonzero());
    fs::write(groups.cluster.path().join(hold), "").unwrap();
    let _stream = groups
        .gateway
        .stream(&fixed_length_request(MODEL, "Hi", 2))
        .await;

    groups.wait_for_workers(2, &[&leader]).await;
}

#[tokio::test]
async fn only_the_member_whose_rank_cannot_start_exits() {
    let groups = Groups::new().await;
    fs::write(groups.cluster.path().join("a1.broken"), "").unwrap();
    let http = free_address().to_string();
    let _healthy = groups.launch("a0", &http, "");

    let broken = groups.launch("a1", "127.0.0.1:0", "");

    let log = groups.cluster.path().join("a1.log");
    for starts in 1..=5 {
        wait_until("the rank starts again", WAIT_TIMEOUT, async || {
            fs::read_to_string(&log)
                .unwrap()
                .matches("engine process started")
                .count()
                >= starts
        })
        .await;
    }
    let (code, log) = broken.try_ready().await.unwrap_err();
    assert_eq!(code, Some(1));
    assert!(log.contains("5 starts in a row failed"), "{log}");
    wait_for_reason(&http, "waiting for rank 1 of 2").await;
}

#[tokio::test]
async fn standby_replaces_a_leader_that_stays_frozen() {
    let mut groups = Groups::new().await;
    groups.node_flags = "--engine-stall-timeout-secs 2";
    let [a1, a2] = groups.start(["a1", "a2"]).await;
    let http = free_address().to_string();
    let standby = groups.launch("a0", &http, "");
    wait_for_reason(&http, "standby").await;

    a1.signal("STOP").await;
    let a0 = standby.ready().await;
    a1.signal("CONT").await;

    wait_for_reason(&a1.http, "standby").await;
    groups.wait_for_workers(2, &[&a0]).await;
    assert_eq!(groups.engines()[1].1, a2.name);
    let (status, body) = groups
        .gateway
        .chat(&fixed_length_request(MODEL, "Hi", 2))
        .await;
    assert_eq!(status, 200, "{body}");
}

#[tokio::test]
async fn stopping_a_follower_drains_the_leader_until_a_replacement_joins() {
    let groups = Groups::new().await;
    let [leader, mut follower] = groups.start(["a1", "a2"]).await;
    groups.wait_for_workers(1, &[&leader]).await;
    let streams = groups.hold_streams(&[&leader]).await;

    follower.signal("TERM").await;
    groups.wait_for_workers(1, &[]).await;
    wait_for_reason(&leader.http, "rank 0 of 2, draining").await;
    groups.finish(streams).await;
    let status = tokio::time::timeout(WAIT_TIMEOUT, follower.child.wait()).await;
    assert!(status.unwrap().unwrap().success());

    let _other_flags = groups.launch("a3", "127.0.0.1:0", "--max-model-len 64");
    let reason = "waiting for rank 1 of 2; node a3 differs in its engine flags";
    wait_for_reason(&leader.http, reason).await;

    let _replacement = groups.start(["a0"]).await;
    groups.wait_for_workers(2, &[&leader]).await;
    let (status, body) = groups
        .gateway
        .chat(&fixed_length_request(MODEL, "Hi", 2))
        .await;
    assert_eq!(status, 200, "{body}");

    let key = groups.cluster.key_path();
    let target = [
        "--node",
        &groups.gateway.address,
        "--key-file",
        key.to_str().unwrap(),
    ];
    let drain = groups
        .cluster
        .run(&[&["workers", "drain", "a0/0"][..], &target].concat())
        .await;
    assert!(drain.status.success(), "{drain:?}");
    groups.wait_for_workers(2, &[]).await;
}

#[tokio::test]
async fn all_ranks_start_without_the_connector_if_a_follower_refuses_it() {
    let groups = Groups::new().await;
    install_connector(&groups.cluster, "0.36.0");
    fs::write(groups.cluster.path().join("starling/__init__.py"), "").unwrap();

    let launch = |name| groups.launch(name, "127.0.0.1:0", "--refuse-connector 1");
    for node in join_all(["a1", "a2"].map(|name| launch(name).ready())).await {
        let record = fs::read(groups.cluster.path().join(format!("{}.json", node.name))).unwrap();
        let record: Value = serde_json::from_slice(&record).unwrap();
        assert!(record["kv_transfer_config"].is_null());
    }
    let log = fs::read_to_string(groups.cluster.path().join("a2.log")).unwrap();
    assert!(log.contains("again without the KV connector"), "{log}");
}
