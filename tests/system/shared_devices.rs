//! Simulated engines that take turns on their devices.

use std::time::Duration;

use futures::future::join_all;
use serde_json::Value;

use crate::support::harness::{Cluster, Node, fixed_length_request, wait_until};

const TIMEOUT: Duration = Duration::from_secs(90);
const WAKES: &str = "starling_engine_wake_seconds_count";

async fn join(cluster: &Cluster, front: &Node, name: &str, model: &str, device: &str) -> Node {
    let devices = format!("{}/{device},min-stay-secs=1", cluster.path().display());
    let args = [
        "--served-model-name",
        model,
        "--shared-devices",
        &devices,
        "--http",
        "127.0.0.1:0",
    ];
    cluster.join(name, &[&front.address], &args).await
}

async fn answer(front: &Node, model: &str) -> Value {
    let (status, body) = front.chat(&fixed_length_request(model, "Hi", 16)).await;
    assert_eq!(status, 200, "{model}: {body}");
    body["choices"][0]["message"].clone()
}

async fn wait_for_phases(cluster: &Cluster, front: &Node, sorted: &[&str]) {
    wait_until(
        &format!("the workers are {sorted:?}"),
        TIMEOUT,
        async || {
            let report = cluster.inspect("workers", front).await;
            let rows = report["workers"].as_array().into_iter().flatten();
            let mut phases: Vec<_> = rows.filter_map(|row| row["phase"].as_str()).collect();
            phases.sort_unstable();
            phases == sorted
        },
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_models_alternate_and_survive_the_death_of_the_awake_one() {
    let cluster = Cluster::new().await;
    let front = cluster.up("front", &["--role", "router,gateway"]).await;
    let models = ["a", "b", "c"];
    let nodes = join_all(models.map(|model| join(&cluster, &front, model, model, "gpu"))).await;
    wait_for_phases(&cluster, &front, &["asleep", "asleep", "serving"]).await;

    let client = async |model: &str| {
        let expected = answer(&front, model).await;
        loop {
            assert_eq!(answer(&front, model).await, expected);
        }
    };
    let turns = wait_until("each engine has woken twice", TIMEOUT, async || {
        let wakes = join_all(nodes.iter().map(|node| node.metric(WAKES, ""))).await;
        wakes.iter().all(|count| *count >= 2.0)
    });
    tokio::select! {
        _ = turns => {}
        _ = join_all(models.into_iter().map(client)) => unreachable!("clients loop forever"),
    }

    for model in models {
        answer(&front, model).await;
    }
    nodes[2].signal("KILL").await;
    answer(&front, "a").await;
    answer(&front, "b").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_fails_over_to_a_sleeping_replica() {
    let cluster = Cluster::new().await;
    let front = cluster.up("front", &["--role", "router,gateway"]).await;
    let spare = join(&cluster, &front, "spare", "a", "gpu0").await;
    let _other = join(&cluster, &front, "other", "b", "gpu0").await;
    let awake = join(&cluster, &front, "awake", "a", "gpu1").await;
    wait_for_phases(&cluster, &front, &["asleep", "serving", "serving"]).await;

    let mut stream = front.stream(&fixed_length_request("a", "Hi", 600)).await;
    stream.first_text().await;
    awake.signal("KILL").await;

    let output = stream.read_to_end().await;
    assert!(output.done && output.error.is_none(), "{output:?}");
    assert_eq!(spare.metric(WAKES, "").await, 1.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn planner_puts_idle_models_to_sleep_and_does_not_replace_them() {
    let cluster = Cluster::new().await;
    let profiles = ["a", "b"].map(|model| {
        format!(
            "[profiles.{model}]\nserved-model-name = '{model}'\nengine = 'simulated'\n\
             share-gpus = true\nmin-stay-secs = 2\n"
        )
    });
    let file = cluster.path().join("profiles.toml");
    std::fs::write(&file, format!("gpus = [0]\n{}", profiles.concat())).unwrap();

    let args = "--role router,gateway --planner act --planner-interval-secs 1 --planner-models a,b \
                --planner-min-replicas 0 --planner-idle-timeout-secs 6 --worker-profiles";
    let args = Vec::from_iter(args.split_whitespace().chain(file.to_str()));
    let front = cluster.up("front", &args).await;

    let mut launched = Vec::new();
    for _ in 0..2 {
        answer(&front, "a").await;
        answer(&front, "b").await;
        wait_for_phases(&cluster, &front, &["asleep", "asleep"]).await;
        launched.push(cluster.inspect("workers profiles", &front).await[0]["workers"].clone());
    }
    assert_eq!(launched[0].as_array().unwrap().len(), 2);
    assert_eq!(launched[0], launched[1]);
}
