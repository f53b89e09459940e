//! Engines that take turns on their devices.

use futures::future::join_all;
use serde_json::Value;

use super::client::fixed_length_request;
use super::harness::{Cluster, Node, WAIT_TIMEOUT, simulate, wait_until};

const WAKES: &str = "starling_engine_wake_seconds_count";

async fn join(cluster: &Cluster, front: &Node, name: &str, model: &str, device: &str) -> Node {
    let devices = format!("{}/{device},min-stay-secs=1", cluster.path().display());
    let mut args = vec!["--served-model-name", model, "--shared-devices", &devices];
    args.extend(["--fault", "slow=5", "--kv-cache-memory-mib", "128"]);
    cluster.join(name, &[&front.address], &args).await
}

async fn answer(front: &Node, model: &str) -> Value {
    let (status, body) = front.chat(&fixed_length_request(model, "Hi", 8)).await;
    assert_eq!(status, 200, "{model}: {body}");
    body["choices"][0]["message"].clone()
}

async fn wait_for_phases(front: &Node, sorted: &[&str]) {
    let description = format!("the workers are {sorted:?}");
    wait_until(&description, WAIT_TIMEOUT, async || {
        let report = front.inspect("workers").await;
        let rows = report["workers"].as_array().into_iter().flatten();
        let mut phases: Vec<_> = rows.filter_map(|row| row["phase"].as_str()).collect();
        phases.sort_unstable();
        phases == sorted
    })
    .await;
}

#[test]
fn busy_models_alternate_and_survive_the_death_of_the_awake_one() {
    simulate(async |cluster| {
        let front = cluster.up("front", &["--role", "router,gateway"]).await;
        let models = ["a", "b", "c"];
        let nodes = join_all(models.map(|model| join(&cluster, &front, model, model, "gpu"))).await;
        wait_for_phases(&front, &["asleep", "asleep", "serving"]).await;

        let client = async |model: &str| {
            let expected = answer(&front, model).await;
            loop {
                assert_eq!(answer(&front, model).await, expected);
            }
        };
        let turns = wait_until("each engine has woken twice", WAIT_TIMEOUT, async || {
            nodes.iter().all(|node| node.metric(WAKES, "") >= 2.0)
        });
        tokio::select! {
            _ = turns => {}
            _ = join_all(models.into_iter().map(client)) => unreachable!("clients loop forever"),
        }

        for model in models {
            answer(&front, model).await;
        }
        nodes[2].kill().await;
        answer(&front, "a").await;
        answer(&front, "b").await;
    });
}

#[test]
fn stream_fails_over_to_a_sleeping_replica() {
    simulate(async |cluster| {
        let front = cluster.up("front", &["--role", "router,gateway"]).await;
        let spare = join(&cluster, &front, "spare", "a", "gpu0").await;
        let _other = join(&cluster, &front, "other", "b", "gpu0").await;
        let awake = join(&cluster, &front, "awake", "a", "gpu1").await;
        wait_for_phases(&front, &["asleep", "serving", "serving"]).await;

        let mut stream = front.stream(&fixed_length_request("a", "Hi", 40)).await;
        stream.first_text().await;
        awake.kill().await;

        let output = stream.read_to_end().await;
        assert!(output.done && output.error.is_none(), "{output:?}");
        assert_eq!(spare.metric(WAKES, ""), 1.0);
    });
}

#[test]
fn long_stream_yields_the_devices_and_continues_unchanged() {
    simulate(async |cluster| {
        let front = cluster.up("front", &["--role", "router,gateway"]).await;
        let nodes =
            join_all(["a", "b"].map(|model| join(&cluster, &front, model, model, "gpu"))).await;
        wait_for_phases(&front, &["asleep", "serving"]).await;

        let long = fixed_length_request("a", "Hi", 400);
        let (_, expected) = front.chat(&long).await;
        let wakes_before = nodes[0].metric(WAKES, "");

        let mut stream = front.stream(&long).await;
        let first = stream.first_text().await;
        answer(&front, "b").await;
        let output = stream.read_to_end().await;

        assert!(output.done && output.error.is_none(), "{output:?}");
        assert_eq!(
            first + &output.text,
            expected["choices"][0]["message"]["content"]
        );
        assert_eq!(nodes[0].metric(WAKES, ""), wakes_before + 1.0);
    });
}

#[test]
fn request_whose_prefill_outlasts_a_turn_is_not_preempted_at_once() {
    simulate(async |cluster| {
        let front = cluster.up("front", &["--role", "router,gateway"]).await;
        let nodes =
            join_all(["a", "b"].map(|model| join(&cluster, &front, model, model, "gpu"))).await;
        wait_for_phases(&front, &["asleep", "serving"]).await;

        let long = fixed_length_request("a", &"A barge carries salt. ".repeat(1_200), 20);
        let read = async {
            let mut stream = front.stream(&long).await;
            stream.first_text().await;
            let wakes_before = nodes[0].metric(WAKES, "");

            assert!(stream.read_to_end().await.done);
            assert_eq!(nodes[0].metric(WAKES, ""), wakes_before);
        };
        let neighbor = async {
            loop {
                answer(&front, "b").await;
            }
        };
        tokio::select! {
            () = read => {}
            () = neighbor => unreachable!("the neighbor loops forever"),
        }
    });
}
