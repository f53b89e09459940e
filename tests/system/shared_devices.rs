//! Launched processes whose simulated engines take turns on their devices.

use serde_json::Value;

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, fixed_length_request, wait_until};

async fn answer(front: &Node, model: &str) -> Value {
    let (status, body) = front.chat(&fixed_length_request(model, "Hi", 16)).await;
    assert_eq!(status, 200, "{model}: {body}");
    body["choices"][0]["message"].clone()
}

async fn wait_for_phases(cluster: &Cluster, front: &Node, sorted: &[&str]) {
    wait_until(
        &format!("the workers are {sorted:?}"),
        WAIT_TIMEOUT,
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
