//! Model updates: versions serve side by side and never share KV blocks or streams.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use futures::future::{join, join_all};
use serde_json::{Value, json};
use starling_fake_server::files::write_model;

use crate::support::harness::{
    Cluster, HOLD_REQUESTS, Node, WAIT_TIMEOUT, chat_request, client, endless_request,
    fixed_length_request, model_path, wait_until,
};
use crate::support::ports::free_addresses;
use crate::support::server::Server;

const MODEL: &str = "model";

/// Copies the test model, with or without its weights.
fn copy_model(cluster: &Cluster, name: &str, with_weights: bool) -> PathBuf {
    let directory = cluster.path().join(format!("model-{name}"));
    fs::create_dir(&directory).unwrap();
    for entry in fs::read_dir(model_path()).unwrap().map(Result::unwrap) {
        if entry.path().is_file() && (with_weights || entry.file_name() != "model.safetensors") {
            fs::write(
                directory.join(entry.file_name()),
                fs::read(entry.path()).unwrap(),
            )
            .unwrap();
        }
    }
    directory
}

/// Negates the BF16 value and output projections. The two signs cancel, so the output is unchanged,
/// but the cached values differ: reusing a KV block of the original model produces garbage.
fn negate_value_projections(directory: &Path) {
    let path = directory.join("model.safetensors");
    let mut bytes = fs::read(&path).unwrap();
    let data_start = 8 + u64::from_le_bytes(bytes[..8].try_into().unwrap()) as usize;
    let header: BTreeMap<String, Value> = serde_json::from_slice(&bytes[8..data_start]).unwrap();
    for (_, tensor) in header
        .iter()
        .filter(|(name, _)| name.contains("v_proj") || name.contains("o_proj"))
    {
        let [start, end] = [0, 1]
            .map(|index| data_start + tensor["data_offsets"][index].as_u64().unwrap() as usize);
        for [_, high] in bytes[start..end].as_chunks_mut().0 {
            *high ^= 0x80;
        }
    }
    fs::write(path, bytes).unwrap();
}

fn edit_json(path: &Path, edit: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
    edit(&mut value);
    fs::write(path, value.to_string()).unwrap();
}

/// Appends text to the chat template. Only the end of the rendered prompt changes, so the old and
/// new templates yield the same leading blocks.
fn edit_template(directory: &Path) {
    edit_json(&directory.join("tokenizer_config.json"), |config| {
        config["chat_template"] =
            format!("{}In short,", config["chat_template"].as_str().unwrap()).into();
    });
}

/// A cluster with one gateway and no workers yet.
struct Deployment {
    gateway: Node,
    cluster: Cluster,
}

struct Completion {
    version: String,
    text: String,
    cached_tokens: u64,
}

impl Deployment {
    async fn start() -> Self {
        let cluster = Cluster::new().await;
        Self {
            gateway: cluster.up("gateway", &["--role", "router,gateway"]).await,
            cluster,
        }
    }

    async fn add_worker(&self, name: &str, args: &[&str]) -> Node {
        let args = [
            args,
            &["--served-model-name", MODEL, "--http", "127.0.0.1:0"],
        ]
        .concat();
        let node = self
            .cluster
            .join(name, &[&self.gateway.address], &args)
            .await;
        wait_until("the worker is routable", WAIT_TIMEOUT, async || {
            self.routable_version(name).await.is_some()
        })
        .await;
        node
    }

    async fn add_embedded_worker(&self, name: &str, model: &Path, args: &[&str]) -> Node {
        let disk = self.cluster.path().join("kv");
        let mut all = vec![
            "--engine",
            "embedded",
            "--threads",
            "1",
            "--model",
            model.to_str().unwrap(),
        ];
        all.extend([
            "--kv-cache-memory-mib",
            "16",
            "--kv-disk-dir",
            disk.to_str().unwrap(),
            "--kv-disk-size",
            "128MiB",
        ]);
        all.extend(args);
        self.add_worker(name, &all).await
    }

    async fn stop_worker(&self, mut node: Node) {
        node.signal("TERM").await;
        assert!(
            tokio::time::timeout(WAIT_TIMEOUT, node.child.wait())
                .await
                .unwrap()
                .unwrap()
                .success()
        );
        wait_until("the worker has left", WAIT_TIMEOUT, async || {
            !self
                .cluster
                .lists_instances_of(&node.name, &self.gateway)
                .await
        })
        .await;
    }

    /// Returns the version that `starling instances` shows for a node's routable worker.
    async fn routable_version(&self, node: &str) -> Option<String> {
        let rows = self.cluster.inspect("instances", &self.gateway).await;
        let row = rows
            .as_array()?
            .iter()
            .find(|row| row["node"] == node && row["routable"] == "yes")?;
        row["version"].as_str().map(str::to_owned)
    }

    async fn send(&self, body: &Value) -> reqwest::Response {
        client()
            .post(self.gateway.url("/v1/chat/completions"))
            .json(body)
            .send()
            .await
            .unwrap()
    }

    async fn complete(&self, body: &Value) -> Completion {
        let response = self.send(body).await;
        assert_eq!(response.status(), 200, "{}", response.text().await.unwrap());
        let version = response.headers()["x-starling-model-version"]
            .to_str()
            .unwrap()
            .to_owned();
        let reply: Value = response.json().await.unwrap();
        Completion {
            version,
            text: reply["choices"][0]["message"]["content"]
                .as_str()
                .unwrap()
                .to_owned(),
            cached_tokens: reply["usage"]["prompt_tokens_details"]["cached_tokens"]
                .as_u64()
                .unwrap(),
        }
    }
}

fn story_request(index: usize) -> Value {
    let preamble = "A ferry crosses the cold lake twice a day with mail and bread. ".repeat(4);
    fixed_length_request(
        MODEL,
        &format!("{preamble}Describe passenger number {index}."),
        12,
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_tier_is_reused_only_by_the_same_weights_and_revision() {
    let deployment = Deployment::start().await;
    let directory = copy_model(&deployment.cluster, "in-place", true);
    let run = async |args: &[&str]| {
        let worker = deployment
            .add_embedded_worker("worker", &directory, args)
            .await;
        let completion = deployment.complete(&story_request(0)).await;
        deployment.stop_worker(worker).await;
        completion
    };
    let original = run(&[]).await;
    let restarted = run(&[]).await;
    assert_eq!(restarted.version, original.version);
    assert!(restarted.cached_tokens > 0);

    negate_value_projections(&directory);
    let updated = run(&[]).await;
    assert_eq!(updated.text, original.text);
    let relabeled = run(&["--label", "revision=2"]).await;
    let runs = [original, updated, relabeled];
    assert!(runs.iter().all(|completion| completion.cached_tokens == 0));
    assert_eq!(
        runs.iter()
            .map(|completion| &completion.version)
            .collect::<BTreeSet<_>>()
            .len(),
        runs.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_update_under_load_fails_no_request_and_mixes_no_versions() {
    const PROMPTS: usize = 6;
    const CLIENTS: usize = 4;
    let deployment = Deployment::start().await;
    let updated = copy_model(&deployment.cluster, "updated", true);
    negate_value_projections(&updated);
    edit_template(&updated);

    let mut expected = BTreeMap::new();
    for (name, directory) in [
        ("reference-old", &model_path()),
        ("reference-new", &updated),
    ] {
        let worker = deployment.add_embedded_worker(name, directory, &[]).await;
        for index in 0..PROMPTS {
            let completion = deployment.complete(&story_request(index)).await;
            expected.insert((completion.version, index), completion.text);
        }
        deployment.stop_worker(worker).await;
    }
    assert_eq!(expected.len(), 2 * PROMPTS);

    let workers = join_all(["a", "b", "c"].map(async |name| {
        deployment
            .add_embedded_worker(name, &model_path(), &[])
            .await
    }))
    .await;
    let requests_per_version = RefCell::new(BTreeMap::<String, usize>::new());
    let finished = Cell::new(false);
    let load = join_all((0..CLIENTS).map(async |client| {
        for index in (0..PROMPTS)
            .cycle()
            .skip(client)
            .take_while(|_| !finished.get())
        {
            let completion = deployment.complete(&story_request(index)).await;
            assert_eq!(
                completion.text,
                expected[&(completion.version.clone(), index)]
            );
            *requests_per_version
                .borrow_mut()
                .entry(completion.version)
                .or_default() += 1;
        }
    }));
    let wait_for_traffic = async || {
        let total = || requests_per_version.borrow().values().sum::<usize>();
        let target = total() + 2 * CLIENTS;
        wait_until("more requests complete", WAIT_TIMEOUT, async || {
            total() >= target
        })
        .await;
    };
    let rollout = async {
        let mut replacements = Vec::new();
        wait_for_traffic().await;
        for worker in workers {
            let name = worker.name.clone();
            deployment.stop_worker(worker).await;
            replacements.push(deployment.add_embedded_worker(&name, &updated, &[]).await);
            wait_for_traffic().await;
        }
        finished.set(true);
        replacements
    };
    join(load, rollout).await;
    eprintln!("requests per version: {:?}", requests_per_version.borrow());
    assert_eq!(requests_per_version.borrow().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_with_another_template_and_a_short_context_gets_only_its_share() {
    let deployment = Deployment::start().await;
    let edited = copy_model(&deployment.cluster, "edited", false);
    edit_template(&edited);
    edit_json(&edited.join("config.json"), |config| {
        config["max_position_embeddings"] = json!(128)
    });
    let _stable = deployment
        .add_worker(
            "m",
            &["--workers", "3", "--model", model_path().to_str().unwrap()],
        )
        .await;
    let _canary = deployment
        .add_worker("a", &["--model", edited.to_str().unwrap()])
        .await;
    let canary = deployment.routable_version("a").await.unwrap();

    let mut on_canary = 0;
    for index in 0..100 {
        on_canary += usize::from(
            deployment
                .complete(&chat_request(MODEL, &index.to_string(), 1))
                .await
                .version
                == canary,
        );
        let long = chat_request(MODEL, &format!("{index} {}", "word ".repeat(150)), 1);
        assert_ne!(deployment.complete(&long).await.version, canary);
    }
    assert!((10..=40).contains(&on_canary), "{on_canary} of 100");
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_fails_instead_of_continuing_on_another_version() {
    let deployment = Deployment::start().await;
    let old = deployment
        .add_worker("old", &["--label", "revision=1"])
        .await;
    let mut stream = deployment
        .gateway
        .stream(&endless_request(MODEL, "hello"))
        .await;
    stream.first_text().await;
    let _new = deployment
        .add_worker("new", &["--label", "revision=2"])
        .await;
    old.signal("KILL").await;
    assert_eq!(
        stream.read_to_end().await.error.expect("an error event")["code"],
        "worker_lost"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn last_worker_of_a_version_runs_the_remaining_choices_while_it_drains() {
    let deployment = Deployment::start().await;
    let old = deployment
        .add_worker(
            "old",
            &[
                "--label",
                "revision=1",
                "--max-num-seqs",
                "1",
                HOLD_REQUESTS,
            ],
        )
        .await;

    let mut request = fixed_length_request(MODEL, "hello", 20);
    request["n"] = 10.into();
    let mut stream = deployment.gateway.stream(&request).await;
    stream.first_text().await;

    let _new = deployment
        .add_worker("new", &["--label", "revision=2"])
        .await;
    let release = async {
        let is_draining = async || deployment.routable_version("old").await.is_none();
        wait_until("the old worker is draining", WAIT_TIMEOUT, is_draining).await;
        deployment
            .cluster
            .inject_fault(&deployment.gateway, "old/0", "none")
            .await;
        stream.read_to_end().await
    };
    let (_, ended) = join(deployment.stop_worker(old), release).await;
    assert_eq!(ended.error, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_queued_for_a_draining_version_is_served_by_its_successor() {
    let deployment = Deployment::start().await;
    let old = deployment
        .add_worker("old", &["--label", "revision=1", "--max-num-seqs", "1"])
        .await;

    let long = endless_request(MODEL, "hello");
    let mut running = deployment.gateway.stream(&long).await;
    running.first_text().await;

    let rollout = async {
        let queued = async || {
            deployment
                .gateway
                .metric("starling_router_decisions_total", "queued")
                .await
                > 0.0
        };
        wait_until("a request is queued", WAIT_TIMEOUT, queued).await;

        let new = deployment
            .add_worker("new", &["--label", "revision=2"])
            .await;
        old.signal("TERM").await;
        let drained = async || deployment.routable_version("old").await.is_none();
        wait_until("the old worker is draining", WAIT_TIMEOUT, drained).await;
        drop(running);
        new
    };

    let short = chat_request(MODEL, "hi", 2);
    let (completions, _new) = join(
        join_all((0..6).map(|_| deployment.complete(&short))),
        rollout,
    )
    .await;

    let successor = deployment.routable_version("new").await.unwrap();
    assert!(
        completions
            .iter()
            .any(|completion| completion.version == successor)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn external_engine_with_new_weights_never_serves_as_the_old_version() {
    let deployment = Deployment::start().await;
    let directory = deployment.cluster.path().join("external");
    write_model(&directory, 1, false);
    let addresses = free_addresses();
    let engine = Server::start_at(addresses, directory.clone());
    let args = engine.node_flags();
    let args = args.each_ref().map(String::as_str);
    let worker = deployment.add_worker("worker", &args).await;
    let before = deployment.complete(&chat_request(MODEL, "hello", 2)).await;

    drop(engine);
    wait_until("the engine is down", WAIT_TIMEOUT, async || {
        deployment.routable_version("worker").await.is_none()
    })
    .await;
    write_model(&directory, 2, false);
    let _engine = Server::start_at(addresses, directory);
    wait_until("the change is detected", WAIT_TIMEOUT, async || {
        worker.log_tail().contains("the model files changed")
    })
    .await;
    assert_eq!(
        deployment
            .send(&chat_request(MODEL, "hello", 2))
            .await
            .status(),
        503
    );

    deployment.stop_worker(worker).await;
    let _worker = deployment.add_worker("worker", &args).await;
    assert_ne!(
        deployment
            .complete(&chat_request(MODEL, "hello", 2))
            .await
            .version,
        before.version
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn known_model_or_adapter_without_workers_is_503_with_retry_after() {
    let deployment = Deployment::start().await;
    deployment
        .stop_worker(
            deployment
                .add_worker("worker", &["--adapters", "tuned"])
                .await,
        )
        .await;
    for name in [MODEL, "tuned"] {
        let response = deployment.send(&chat_request(name, "hello", 1)).await;
        assert_eq!(response.status(), 503, "{name}");
        assert!(response.headers().contains_key("retry-after"));
    }
    assert_eq!(
        deployment
            .send(&chat_request("unknown", "hello", 1))
            .await
            .status(),
        404
    );
}
