//! Registered LoRA adapters, which engines load into two slots each.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join, join_all};
use serde_json::{Value, json};
use starling::admin::AdminMessage;
use starling_protocol::disagg::WorkerRole;
use tokio::time::sleep;

use super::fleet::{Fleet, OWNER_KEY, USER_KEY, complete, read_completion, under_load};
use super::harness::{MODEL, WAIT_TIMEOUT, simulate, wait_until};

pub(super) async fn register(fleet: &Fleet, name: &str, weights: &str) -> Value {
    let source = fleet.write_files(weights, "adapter_", weights);
    let body = json!({"name": name, "model": MODEL, "source": source});
    fleet.admin("adapters/add", body).await
}

async fn status_of(fleet: &Fleet, model: &str) -> u16 {
    fleet.request(model, &json!({})).send().await.status
}

#[test]
fn twelve_adapters_share_four_slots_through_a_replacement_and_a_kill() {
    simulate(async |cluster| {
        let (fleet, workers) = Fleet::start(cluster, &["a", "b"]).await;
        let names: Vec<_> = (0..12).map(|index| format!("lora-{index}")).collect();
        let mut expected = Vec::new();
        for name in &names {
            register(&fleet, name, name).await;
            expected.push(fleet.complete(name).await.text);
        }
        assert_eq!(BTreeSet::from_iter(&expected).len(), names.len());

        let is_replaced = Cell::new(false);
        let num_completed = Cell::new(0_usize);
        let send = async |number: usize| {
            let index = number % names.len();
            let must_be_new = is_replaced.get();
            let completion = complete(fleet.request(&names[index], &json!({"n": 2}))).await;
            num_completed.set(num_completed.get() + 1);
            (index, must_be_new, completion.text)
        };
        let change = async {
            register(&fleet, &names[0], "retrained").await;
            is_replaced.set(true);
            workers[0].kill().await;

            let target = num_completed.get() + names.len();
            wait_until("the other worker takes over", WAIT_TIMEOUT, async || {
                num_completed.get() >= target
            })
            .await;
        };
        let responses = Box::pin(under_load(send, change)).await;

        let retrained = fleet.complete(&names[0]).await.text;
        assert_ne!(retrained, expected[0]);
        for (index, must_be_new, text) in responses {
            if index == 0 && (must_be_new || text != expected[0]) {
                assert_eq!(text, retrained);
            } else {
                assert_eq!(text, expected[index], "{}", names[index]);
            }
        }
    });
}

#[test]
fn removed_adapter_finishes_its_streams_and_takes_no_more() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        let adapter = register(&fleet, "law", "good").await;
        let expected = fleet.complete("law").await;

        let request = fleet.request("law", &json!({"max_tokens": 40, "n": 2}));
        let running = request.send().await;
        fleet.admin("adapters/remove", json!({"name": "law"})).await;

        let versioned = format!("law@{}", adapter["digest"].as_str().unwrap());
        assert_eq!(status_of(&fleet, "law").await, 404);
        assert_eq!(status_of(&fleet, &versioned).await, 404);
        assert!(
            read_completion(running)
                .await
                .text
                .starts_with(&expected.text)
        );
    });
}

#[test]
fn prefill_worker_loads_the_adapter_too() {
    simulate(async |cluster| {
        let (fleet, workers) = Fleet::start(cluster, &["a"]).await;
        let names = ["art", "law", "tax"];
        for name in names {
            register(&fleet, name, name).await;
        }
        let expected = join_all(names.map(|name| fleet.complete(name))).await;

        let _prefill = fleet.add_worker("b", &["--worker-role", "prefill"]).await;
        let _previous: WorkerRole = fleet
            .gateway
            .admin(|reply| AdminMessage::SetRole("a/0".to_owned(), WorkerRole::Decode, reply))
            .await;
        for (name, expected) in names.into_iter().zip(&expected) {
            fleet
                .check_remote_prefill(&workers[0], name, expected)
                .await;
        }
    });
}

#[test]
fn private_adapter_does_not_exist_for_other_tenants() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        let source = fleet.write_files("law", "adapter_", "good");
        let body = json!({"name": "law", "model": MODEL, "source": source, "tenants": ["owner"]});
        fleet.admin("adapters/add", body).await;
        let adapter = register(&fleet, "law", "a replacement without tenants").await;
        let versioned = format!("law@{}", adapter["digest"].as_str().unwrap());

        let gateway = &fleet.gateway;
        let request = |model: &str| {
            let body = json!({"model": model, "prompt": "Row on.", "max_tokens": 1});
            gateway.post("/v1/completions", &body)
        };
        let with_header = |name| request(MODEL).header("x-starling-adapter", name);

        for (key, expected) in [(OWNER_KEY, 200), (USER_KEY, 404)] {
            for request in [
                request("law"),
                with_header("law"),
                gateway.get("/v1/models/law"),
            ] {
                let (status, response) = request.bearer_auth(key).reply().await;
                assert_eq!(status, expected, "{key}: {response}");
            }
            assert_eq!(
                with_header(&versioned).bearer_auth(key).reply().await.0,
                404
            );

            for listing in [gateway.get("/v1/models"), with_header("absent")] {
                let (_, response) = listing.bearer_auth(key).reply().await;
                assert_eq!(
                    response.to_string().contains("law"),
                    key == OWNER_KEY,
                    "{response}"
                );
            }
        }
    });
}

#[test]
fn urgent_request_takes_a_slot_from_batch_work_which_then_resumes() {
    simulate(async |cluster| {
        let (fleet, _workers) = Fleet::start(cluster, &["a"]).await;
        for name in ["art", "law", "tax"] {
            register(&fleet, name, name).await;
        }

        let fields = json!({"max_tokens": 600, "priority": 10});
        let num_finished = Cell::new(0);
        let run_batch = async |name| {
            let completion = complete(fleet.request(name, &fields)).await;
            num_finished.set(num_finished.get() + 1);
            completion
        };
        let expected = join_all(["art", "law"].map(run_batch)).await;
        num_finished.set(0);

        let urgent = async {
            sleep(Duration::from_secs(3)).await;
            fleet.complete("tax").await;
            num_finished.get()
        };
        let (batch, num_before) = join(join_all(["art", "law"].map(run_batch)), urgent).await;
        assert_eq!(
            num_before, 0,
            "the urgent request waited for a batch request"
        );
        assert_eq!(batch, expected);
    });
}
