//! Stored responses while the processes of their gateways are restarted, killed and replaced.

use futures::{StreamExt, stream};
use serde_json::{Value, json};

use crate::support::harness::{Cluster, Node, WAIT_TIMEOUT, client, post, wait_until};

/// More than one message of a repair holds.
const NUM_RESPONSES: usize = 300;
const CONCURRENCY: usize = 32;

/// A worker that never stops, and what its cluster's gateways have acknowledged.
struct Deployment {
    worker: Node,
    cluster: Cluster,
    kept: Vec<Value>,
    deleted: Vec<Value>,
}

impl Deployment {
    async fn start(names: &[&str]) -> (Self, Vec<Node>) {
        let cluster = Cluster::new().await;
        let args = ["--role", "router,worker", "--served-model-name", "m"];
        let mut deployment = Self {
            worker: cluster.up("worker", &args).await,
            cluster,
            kept: Vec::new(),
            deleted: Vec::new(),
        };

        let mut gateways = Vec::new();
        for name in names {
            gateways.push(deployment.start_gateway(name, name).await);
        }
        deployment.store(&gateways).await;
        (deployment, gateways)
    }

    /// Each start has new ports.
    async fn start_gateway(&self, directory: &str, name: &str) -> Node {
        let args = ["--role", "gateway", "--name", name];
        let seeds = [self.worker.address.as_str()];
        let gateway = self.cluster.join(directory, &seeds, &args).await;
        gateway.wait_for_status("/ready", 200).await;
        gateway
    }

    async fn store(&mut self, gateways: &[Node]) {
        let client = &client();
        let create = |number: usize| async move {
            let body =
                json!({"model": "m", "input": format!("hi {number}"), "max_output_tokens": 2});
            let url = gateways[number % gateways.len()].url("/v1/responses");
            let reply = client.post(url).json(&body).send().await.unwrap();
            let response: Value = reply.json().await.unwrap();
            assert_eq!(response["store"], true, "{response}");
            response
        };
        let created = stream::iter(0..NUM_RESPONSES).map(create);
        self.kept = created.buffered(CONCURRENCY).collect().await;
        self.delete_some(&gateways[0]).await;
    }

    async fn delete_some(&mut self, gateway: &Node) {
        for response in self.kept.split_off(self.kept.len() - 5) {
            let delete = async || client().delete(url(gateway, &response)).send().await;
            wait_until("the deletion succeeds", WAIT_TIMEOUT, async || {
                delete().await.unwrap().status() != 503
            })
            .await;
            self.deleted.push(response);
        }
    }

    /// Repeats a read only after 503.
    async fn check(&self, gateway: &Node) {
        let client = &client();
        let read = async |response: &Value| {
            let get = async || client.get(url(gateway, response)).send().await.unwrap();
            let responds = async || get().await.status() != 503;
            wait_until("the response's gateways respond", WAIT_TIMEOUT, responds).await;
            get().await.json::<Value>().await.unwrap()
        };

        stream::iter(&self.kept)
            .for_each_concurrent(CONCURRENCY, async |it| assert_eq!(read(it).await, *it))
            .await;
        for response in &self.deleted {
            assert_eq!(read(response).await["error"]["code"], "not_found");
        }

        let earlier = &self.kept[0]["id"];
        let body = json!({"model": "m", "input": "hi", "max_output_tokens": 2, "previous_response_id": earlier});
        let (status, reply) = post(&gateway.url("/v1/responses"), &body).await;
        assert_eq!(status, 200, "{reply}");
    }
}

fn url(gateway: &Node, response: &Value) -> String {
    let id = response["id"].as_str().unwrap();
    gateway.url(&format!("/v1/responses/{id}"))
}

async fn stop(mut gateway: Node, signal: &str) {
    gateway.signal(signal).await;
    gateway.child.wait().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_gateway_keeps_its_responses_across_a_restart_and_a_crash() {
    let (mut deployment, mut gateways) = Deployment::start(&["a"]).await;
    let mut gateway = gateways.remove(0);

    for (signal, name) in [("TERM", "a"), ("KILL", "renamed")] {
        deployment.delete_some(&gateway).await;
        stop(gateway, signal).await;
        gateway = deployment.start_gateway("a", name).await;
        deployment.check(&gateway).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_survive_a_crash_of_every_gateway() {
    for names in [&["a", "b"][..], &["a", "b", "c"]] {
        let (deployment, gateways) = Deployment::start(names).await;
        for gateway in gateways {
            stop(gateway, "KILL").await;
        }

        let mut restarted = Vec::new();
        for name in names.iter().rev() {
            restarted.push(deployment.start_gateway(name, name).await);
        }
        deployment.check(&restarted[0]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_survive_a_rolling_replacement_without_volumes() {
    for names in [&["a", "b"][..], &["a", "b", "c"]] {
        let (deployment, gateways) = Deployment::start(names).await;

        let mut replacements = Vec::new();
        for gateway in gateways {
            let name = format!("new-{}", gateway.name);
            stop(gateway, "TERM").await;
            replacements.push(deployment.start_gateway(&name, &name).await);
        }
        deployment.check(&replacements[0]).await;
    }
}
