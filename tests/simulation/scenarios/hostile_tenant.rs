//! A tenant keeps crashing engines while others use them. Each seed draws another attack.

use std::cell::Cell;
use std::time::Duration;

use futures::future::join_all;
use rand::{random_bool, random_range};
use serde_json::{Value, json};
use starling::admin::{AdminMessage, ClusterStatus, QuarantineResponse};
use starling_protocol::health::Fingerprint;
use tokio::time::{sleep, timeout};

use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, simulate, wait_until};
use super::partial_failures::start_with;
use crate::history::{self, Invariant};
use crate::run::send_load;
use crate::scenario::{pick, random_ms};

/// A tenant's name is also its API key.
const HOSTILE: &str = "tenant-hostile";
const INNOCENT: [&str; 2] = ["tenant-busy", "tenant-light"];
const PATH: &str = "/v1/completions";
const NUM_ROUNDS: usize = 6;

#[derive(Debug)]
struct Attack {
    num_workers: usize,
    /// Whether the tenant runs a healthy request first.
    is_warmed_up: bool,
    burst_size: usize,
    /// How long the tenant's clients stay.
    patience: Duration,
    varies_parameters: bool,
}

/// A prompt of five tokens crashes an engine.
fn completion(prompt_tokens: usize, max_tokens: u32) -> Value {
    let prompt: Vec<u32> = (0..prompt_tokens).map(|_| random_range(0..200)).collect();
    json!({"model": MODEL, "prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true})
}

impl Attack {
    fn draw() -> Self {
        Self {
            num_workers: pick(&[4, 5, 6]),
            is_warmed_up: random_bool(0.5),
            burst_size: pick(&[1, 3, 12]),
            patience: Duration::from_millis(pick(&[400, 20_000, 20_000])),
            varies_parameters: random_bool(0.5),
        }
    }

    async fn run(&self, gateway: &Node) {
        let send = async |body: Value| gateway.post(PATH, &body).bearer_auth(HOSTILE).reply().await;
        if self.is_warmed_up {
            assert_eq!(send(completion(3, 10)).await.0, 200);
        }

        for _ in 0..NUM_ROUNDS {
            let burst = (0..self.burst_size).map(|_| {
                let mut body = completion(5, 10);
                if self.varies_parameters {
                    body[pick(&["logprobs", "min_tokens", "presence_penalty"])] = 1.into();
                }
                timeout(self.patience, send(body))
            });
            join_all(burst).await;
            sleep(random_ms(0..2_000)).await;
        }
    }
}

async fn start(cluster: &Cluster, num_workers: usize) -> (Node, Vec<Node>) {
    let keys = [HOSTILE, INNOCENT[0], INNOCENT[1]].map(|name| format!("{name} tenant={name}\n"));
    let keys = cluster.write_file("api-keys", &keys.concat());
    // Steps take 140 ms, so that short answers overlap the crashes.
    let timing = cluster.write_file("timing.toml", "speedup = 0.05\n");
    let (gateway, workers) = start_with(
        cluster,
        &["--api-keys-file", &keys],
        num_workers,
        &["--fault", "poison=5", "--timing", &timing],
    )
    .await;
    // A node stops when its engine keeps crashing.
    workers.iter().for_each(Node::allow_failure);
    (gateway, workers)
}

async fn expect_service(gateway: &Node, tenant: &str) {
    let body = completion(3, random_range(1..30));
    let (status, body) = gateway.post(PATH, &body).bearer_auth(tenant).reply().await;
    if status != 200 {
        let detail = format!("{tenant} got {status} {body}");
        history::violate(Invariant::OtherTenantsAreServed, detail);
    }
}

pub(crate) async fn exercise(cluster: Cluster) {
    let attack = Attack::draw();
    history::record("hostile tenant", format!("{attack:?}"));

    let (gateway, workers) = start(&cluster, attack.num_workers).await;

    let is_done = Cell::new(false);
    futures::join!(
        send_load(600, &is_done, || expect_service(&gateway, INNOCENT[0])),
        send_load(5_000, &is_done, || expect_service(&gateway, INNOCENT[1])),
        async {
            sleep(random_ms(2_000..6_000)).await;
            attack.run(&gateway).await;
            is_done.set(true);
        },
    );

    let has_crashed = |node: &&Node| {
        node.process.has_exited() || node.metric("starling_actor_restarts_total", "") > 0.0
    };
    let num_crashed = workers.iter().filter(has_crashed).count();
    assert!(num_crashed > 0, "the attack had no effect");
    if num_crashed > workers.len() * 3 / 4 {
        let detail = format!("{num_crashed} of {} engines crashed", workers.len());
        history::violate(Invariant::OtherTenantsAreServed, detail);
    }
}

#[test]
fn operator_sees_and_ends_a_confinement() {
    simulate(async |cluster| {
        let (gateway, _workers) = start(&cluster, 4).await;
        let list = async || -> QuarantineResponse { gateway.admin(AdminMessage::Quarantine).await };
        let poison = gateway.post(PATH, &completion(5, 1)).bearer_auth(HOSTILE);
        assert_ne!(poison.reply().await.0, 200);
        let is_quarantined = async || !list().await.requests.is_empty();
        wait_until("the request is quarantined", WAIT_TIMEOUT, is_quarantined).await;

        let [entry] = list().await.tenants.try_into().unwrap();
        assert_eq!((&*entry.tenant, entry.confined_to.len()), (HOSTILE, 3));
        let status: ClusterStatus = gateway.admin(AdminMessage::Status).await;
        let mut problems = status.problems.iter();
        assert!(problems.any(|it| it.name == HOSTILE && it.state == "confined"));

        let fingerprint: Fingerprint = entry.fingerprint.parse().unwrap();
        let _cleared: QuarantineResponse = gateway
            .admin(|reply| AdminMessage::ClearQuarantine(Some(fingerprint), reply))
            .await;
        sleep(Duration::from_secs(1)).await;
        let remaining = list().await;
        assert_eq!((remaining.requests.len(), remaining.tenants.len()), (1, 0));
    });
}
