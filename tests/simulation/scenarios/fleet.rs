//! A gateway with workers, and clients for its admin and completion APIs.

use std::cell::Cell;

use futures::future::{join, join_all};
use serde_json::{Value, json};

use super::client::{RequestBuilder, Response};
use super::harness::{Cluster, MODEL, Node, WAIT_TIMEOUT, wait_until};

pub(crate) const USER_KEY: &str = "test-user-key";
pub(crate) const ADMIN_KEY: &str = "test-admin-key";
pub(crate) const OWNER_KEY: &str = "test-owner-key";
const NUM_CLIENTS: usize = 4;

pub(crate) struct Fleet {
    pub(crate) gateway: Node,
    pub(crate) cluster: Cluster,
}

/// A response's text, and the weights that its header names.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Completion {
    pub(crate) version: u64,
    pub(crate) text: String,
}

impl Fleet {
    /// Starts the gateway, and a worker for each name.
    pub(crate) async fn start(cluster: Cluster, names: &[&str]) -> (Self, Vec<Node>) {
        let gateway = start_gateway(&cluster).await;
        let fleet = Self { gateway, cluster };

        let workers = join_all(names.iter().map(|name| fleet.add_worker(name, &[]))).await;
        (fleet, workers)
    }

    /// Kills all nodes, and starts only the gateway again.
    pub(crate) async fn restart(&mut self, workers: Vec<Node>) {
        join_all(workers.iter().chain([&self.gateway]).map(Node::kill)).await;
        self.gateway = start_gateway(&self.cluster).await;
    }

    /// Steps take about 35 ms, so that short responses overlap a change.
    pub(crate) async fn launch_worker(&self, name: &str, flags: &[&str]) -> Node {
        let args = [&["--fault", "slow=5"], flags].concat();
        let seeds = [self.gateway.address.as_str()];
        self.cluster.launch(name, &seeds, &args).await
    }

    pub(crate) async fn add_worker(&self, name: &str, flags: &[&str]) -> Node {
        let worker = self.launch_worker(name, flags).await;
        worker.ready().await;
        self.gateway.wait_for_workers(name, 1).await;
        worker
    }

    /// Writes a configuration and weights whose file names begin with `prefix`. Returns their directory.
    pub(crate) fn write_files(&self, name: &str, prefix: &str, weights: &str) -> String {
        for (file, content) in [("config.json", "{}"), ("model.safetensors", weights)] {
            let path = format!("files/{name}/{prefix}{file}");
            self.cluster.write_file(&path, content);
        }
        format!("{}/files/{name}", self.cluster.path().display())
    }

    pub(crate) async fn try_admin(&self, route: &str, body: Value) -> (u16, Value) {
        let request = self.gateway.post(&format!("/admin/{route}"), &body);
        request.bearer_auth(ADMIN_KEY).reply().await
    }

    pub(crate) async fn admin(&self, route: &str, body: Value) -> Value {
        let (status, response) = self.try_admin(route, body).await;
        assert_eq!(status, 200, "{route}: {response}");
        response
    }

    /// Builds a greedy streaming request for `model`, with `fields` added to its body.
    pub(crate) fn request(&self, model: &str, fields: &Value) -> RequestBuilder {
        let mut body = json!({
            "model": model, "prompt": "A barge carries salt up the river. ".repeat(40),
            "max_tokens": 8, "temperature": 0, "ignore_eos": true, "stream": true,
        });
        for (key, value) in fields.as_object().unwrap() {
            body[key] = value.clone();
        }

        let request = self.gateway.post("/v1/completions", &body);
        request.bearer_auth(USER_KEY)
    }

    pub(crate) async fn complete(&self, model: &str) -> Completion {
        complete(self.request(model, &json!({}))).await
    }

    /// Has the worker of `node` answer for the base model.
    pub(crate) async fn complete_on(&self, node: &str) -> Completion {
        self.gateway.wait_for_workers(node, 1).await;
        let request = self.request(MODEL, &json!({}));
        complete(request.header("x-starling-worker", &format!("{node}/0"))).await
    }

    /// Checks the output of uncached prompts until `decoder` has had one prefilled remotely.
    pub(crate) async fn check_remote_prefill(
        &self,
        decoder: &Node,
        model: &str,
        expected: &Completion,
    ) {
        let labels = r#"kind="remote_prefill",outcome="complete""#;
        let count = || decoder.metric("starling_worker_remote_kv_requests_total", labels);
        let before = count();

        wait_until("a prompt is prefilled remotely", WAIT_TIMEOUT, async || {
            let fields = json!({"cache_salt": rand::random::<u64>().to_string()});
            assert_eq!(complete(self.request(model, &fields)).await, *expected);
            count() > before
        })
        .await;
    }
}

async fn start_gateway(cluster: &Cluster) -> Node {
    join_gateway(cluster, "gateway", &[]).await
}

pub(crate) async fn join_gateway(cluster: &Cluster, name: &str, seeds: &[&str]) -> Node {
    let keys =
        format!("{ADMIN_KEY} scopes=admin\n{USER_KEY} scopes=pin\n{OWNER_KEY} tenant=owner\n");
    let keys = cluster.write_file("api-keys", &keys);
    let args = ["--role", "router,gateway", "--api-keys-file", &keys];
    cluster.join(name, seeds, &args).await
}

pub(crate) async fn complete(request: RequestBuilder) -> Completion {
    read_completion(request.send().await).await
}

/// Reads a stream, which must succeed with the same text in all choices.
pub(crate) async fn read_completion(response: Response) -> Completion {
    let header = response.header("x-starling-weights-version");
    let version = header.map(|version| version.parse().unwrap());

    let mut stream = response.into_stream().await;
    let mut texts: Vec<String> = Vec::new();
    loop {
        let data = stream.next().await.expect("the stream was cut off");
        if data == "[DONE]" {
            break;
        }

        let event: Value = serde_json::from_str(&data).unwrap();
        assert!(event["error"].is_null(), "{event}");
        let choice = &event["choices"][0];
        let index = choice["index"].as_u64().unwrap() as usize;
        texts.resize(texts.len().max(index + 1), String::new());
        texts[index].push_str(choice["text"].as_str().unwrap());
    }

    texts.dedup();
    assert_eq!(texts.len(), 1, "the choices differ: {texts:?}");
    Completion {
        version: version.expect("a response names its weights"),
        text: texts.remove(0),
    }
}

/// Calls `send` with increasing numbers from several clients before, during and after `change`.
pub(crate) async fn under_load<T>(
    send: impl AsyncFn(usize) -> T,
    change: impl Future<Output = ()>,
) -> Vec<T> {
    let num_sent = Cell::new(0_usize);
    let limit = Cell::new(usize::MAX);
    let clients = (0..NUM_CLIENTS).map(async |_| {
        let mut results = Vec::new();
        while num_sent.get() < limit.get() {
            results.push(send(num_sent.replace(num_sent.get() + 1)).await);
        }
        results
    });

    let control = Box::pin(async {
        wait_until("responses arrive", WAIT_TIMEOUT, async || {
            num_sent.get() > NUM_CLIENTS
        })
        .await;
        change.await;
        limit.set(num_sent.get() + NUM_CLIENTS);
    });
    let (results, ()) = join(join_all(clients), control).await;
    results.into_iter().flatten().collect()
}
