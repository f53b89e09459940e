//! A gateway with simulated workers, and clients for its admin and completion APIs.

use std::fs;
use std::process::Output;

use futures::future::join_all;
use reqwest::RequestBuilder;
use serde_json::{Value, json};

use super::harness::{Cluster, Node, SseStream, StartingNode, WAIT_TIMEOUT, client, wait_until};

pub(crate) const MODEL: &str = "base";
pub(crate) const USER_KEY: &str = "test-user-key";
const ADMIN_KEY: &str = "test-admin-key";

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
    pub(crate) async fn start(names: &[&str]) -> (Self, Vec<Node>) {
        let cluster = Cluster::new().await;
        let gateway = start_gateway(&cluster).await;
        let fleet = Self { gateway, cluster };

        let workers = join_all(names.iter().map(|name| fleet.add_worker(name, &[]))).await;
        (fleet, workers)
    }

    /// Kills all nodes, and starts only the gateway again.
    pub(crate) async fn restart(&mut self, workers: Vec<Node>) {
        for mut worker in workers {
            worker.child.kill().await.unwrap();
        }
        self.gateway.child.kill().await.unwrap();
        self.gateway = start_gateway(&self.cluster).await;
    }

    pub(crate) fn launch_worker(&self, name: &str, flags: &[&str]) -> StartingNode {
        let mut args = vec!["--served-model-name", MODEL, "--http", "127.0.0.1:0"];
        args.extend(flags);
        self.cluster
            .launch(name, &["join", &self.gateway.address], &args)
    }

    pub(crate) async fn add_worker(&self, name: &str, flags: &[&str]) -> Node {
        let worker = self.launch_worker(name, flags).ready().await;
        self.wait_until_routable(name).await;
        worker
    }

    pub(crate) async fn wait_until_routable(&self, name: &str) {
        let is_routable = async || self.cluster.serving_workers(name, &self.gateway).await == 1;
        wait_until("the worker is routable", WAIT_TIMEOUT, is_routable).await;
    }

    /// Writes a configuration and weights whose file names begin with `prefix`. Returns their directory.
    pub(crate) fn write_files(&self, name: &str, prefix: &str, weights: &str) -> String {
        let dir = self.cluster.path().join("files").join(name);
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(format!("{prefix}config.json")), "{}").unwrap();
        fs::write(dir.join(format!("{prefix}model.safetensors")), weights).unwrap();
        dir.to_str().unwrap().to_owned()
    }

    pub(crate) async fn try_cli(&self, args: &[&str]) -> Output {
        let key = self.cluster.key_path();
        let mut args = args.to_vec();
        args.extend(["--node", &self.gateway.address]);
        args.extend(["--key-file", key.to_str().unwrap()]);
        self.cluster.run(&args).await
    }

    pub(crate) async fn cli(&self, args: &[&str]) {
        let output = self.try_cli(args).await;
        assert!(output.status.success(), "{args:?}: {output:?}");
    }

    pub(crate) async fn try_admin(&self, route: &str, body: Value) -> (u16, Value) {
        let request = client().post(self.gateway.url(&format!("/admin/{route}")));
        let response = request
            .bearer_auth(ADMIN_KEY)
            .json(&body)
            .send()
            .await
            .unwrap();
        (
            response.status().as_u16(),
            response.json().await.unwrap_or_default(),
        )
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
            "max_tokens": 32, "temperature": 0, "ignore_eos": true, "stream": true,
        });
        for (key, value) in fields.as_object().unwrap() {
            body[key] = value.clone();
        }

        let request = client().post(self.gateway.url("/v1/completions"));
        request.bearer_auth(USER_KEY).json(&body)
    }

    pub(crate) async fn complete(&self, model: &str) -> Completion {
        complete(self.request(model, &json!({}))).await
    }
}

async fn start_gateway(cluster: &Cluster) -> Node {
    let keys = cluster.path().join("api-keys");
    fs::write(
        &keys,
        format!("{ADMIN_KEY} scopes=admin\n{USER_KEY} scopes=pin\n"),
    )
    .unwrap();

    let keys = keys.to_str().unwrap();
    let args = ["--role", "router,gateway", "--api-keys-file", keys];
    cluster.up("gateway", &args).await
}

async fn complete(request: RequestBuilder) -> Completion {
    read_completion(request.send().await.unwrap()).await
}

/// Reads a stream, which must succeed with the same text in all choices.
async fn read_completion(response: reqwest::Response) -> Completion {
    assert_eq!(response.status(), 200, "{}", response.text().await.unwrap());
    let header = &response.headers()["x-starling-weights-version"];
    let version = header.to_str().unwrap().parse().unwrap();

    let mut stream = SseStream::from(response);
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
        version,
        text: texts.remove(0),
    }
}
