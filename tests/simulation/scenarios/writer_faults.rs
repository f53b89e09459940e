//! Draws an operator's commands among crashes, stale nodes, skewed clocks, full disks and lost writers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use futures::future::join;
use itertools::Itertools;
use rand::seq::SliceRandom;
use rand::{random_bool, random_range};
use serde_json::{Value, json};
use starling_actors::reconciler::UpdateStatus;
use starling_protocol::weights::{UpdateStage, WeightUpdate, Weights};
use tokio::time::sleep;

use super::fleet::ADMIN_KEY;
use super::harness::{Cluster, MODEL, Node, wait_until};
use crate::history::{self, Invariant};
use crate::scenario::{pick, random_ms};

const NODES: [&str; 3] = ["a", "b", "c"];
const ADAPTER: &str = "law";
const NUM_STEPS: usize = 40;
const MAX_SKEW_SECS: i64 = 600;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// The directories that an operator has sent for the adapter, or for the weights.
#[derive(Debug, Default)]
struct Register {
    writes: Vec<Option<PathBuf>>,
    /// The index of the last write that is known to have taken effect.
    acknowledged: usize,
}

impl Register {
    fn record(&mut self, value: Option<PathBuf>, reply: &Result<Value, String>) {
        match reply {
            Ok(_) => self.acknowledged = self.writes.len(),
            Err(error) if error.contains("nothing has changed") => {
                return history::record("writer: save failed", error);
            }
            Err(_) => {}
        }
        self.writes.push(value);
    }

    fn check(&mut self, found: Option<PathBuf>) {
        if !self.writes[self.acknowledged..].contains(&found) {
            let detail = format!("found {found:?} after {self:?}");
            history::violate(Invariant::AcknowledgedChangesHold, detail);
        }
        self.record(found, &Ok(Value::Null));
    }
}

/// A machine, whose node has every role.
struct Host {
    node: Node,
    data_dir: PathBuf,
    /// The last complete version that the node has shown.
    version: u64,
    /// Whether a full disk may have kept the node from saving `version`.
    may_forget: bool,
}

impl Host {
    fn is_running(&self) -> bool {
        !self.node.process.has_exited()
    }

    /// The file through which the node saves its state.
    fn staging_file(&self) -> PathBuf {
        self.data_dir.join("desired-state.new")
    }

    fn fill_disk(&mut self) {
        history::record("writer: disk filled", &self.node.name);
        self.free_disk();
        std::os::unix::fs::symlink("/dev/full", self.staging_file()).unwrap();
        self.may_forget = true;
    }

    fn free_disk(&self) {
        fs::remove_file(self.staging_file()).ok();
    }

    fn read_saved_state(&self) -> Value {
        let bytes = fs::read(self.data_dir.join("desired-state.json")).unwrap_or_default();
        serde_json::from_slice::<Value>(&bytes).unwrap_or_default()["state"].take()
    }

    async fn call(&self, route: &str, body: Value) -> Result<Value, String> {
        let request = self.node.post(&format!("/admin/{route}"), &body);
        let response = request.bearer_auth(ADMIN_KEY).try_send().await;
        let response = response.map_err(|error| error.to_string())?;
        match (response.status, response.json().await) {
            (200, body) if !body.is_string() => Ok(body),
            (status, body) => Err(format!("{status} {body}")),
        }
    }

    async fn read_status(&self) -> Option<UpdateStatus> {
        let status = self.call("weights/status", json!({"model": MODEL})).await;
        Some(serde_json::from_value(status.ok()?).unwrap())
    }

    /// Returns the update and the adapter's source, once every worker has the desired weights.
    async fn read_settled_state(&self) -> Option<(WeightUpdate, Option<PathBuf>)> {
        let status = self.read_status().await.filter(|it| it.is_settled)?;
        let update = status.update?;
        let adapters = self.call("adapters/list", json!({})).await.ok()?;

        let tags = status.workers.iter().map(|worker| worker.tag);
        let is_loaded = tags.eq(NODES.map(|_| Some(update.desired().tag)));
        is_loaded.then(|| (update, adapters[0]["source"].as_str().map(PathBuf::from)))
    }

    /// Returns the version and text of a completion, if the node answers within a second.
    async fn complete(&self) -> Option<(u64, Value)> {
        let body = json!({"model": MODEL, "prompt": "Row on.", "max_tokens": 8, "temperature": 0});
        let request = self
            .node
            .post("/v1/completions", &body)
            .bearer_auth(ADMIN_KEY);
        let response = tokio::time::timeout(Duration::from_secs(1), request.try_send()).await;
        let response = response.ok()?.ok().filter(|it| it.status == 200)?;

        let version = response.header("x-starling-weights-version").unwrap();
        let version = version.parse().unwrap();
        Some((version, response.json().await["choices"][0]["text"].take()))
    }
}

struct WriterTrial {
    cluster: Cluster,
    hosts: Vec<Host>,
    writer: usize,
    adapter: Register,
    checkpoint: Register,
    aborted: BTreeSet<PathBuf>,
    /// The greatest version that any node has shown as complete.
    complete_version: u64,
    /// The output of each version.
    texts: BTreeMap<u64, Value>,
}

impl WriterTrial {
    async fn start(cluster: Cluster) -> Self {
        let mut trial = Self {
            cluster,
            hosts: Vec::new(),
            writer: 0,
            adapter: Register {
                writes: vec![None],
                acknowledged: 0,
            },
            checkpoint: Register::default(),
            aborted: BTreeSet::new(),
            complete_version: 0,
            texts: BTreeMap::new(),
        };
        for name in NODES {
            let node = trial.launch(name).await;
            node.ready().await;
            let data_dir = trial.cluster.path().join(name);
            trial.hosts.push(Host {
                node,
                data_dir,
                version: 0,
                may_forget: false,
            });
        }
        for name in NODES {
            trial.hosts[0].node.wait_for_workers(name, 1).await;
        }

        // The first change selects the writer.
        let path = trial.write_files("");
        let body = json!({"model": MODEL, "checkpoint": path});
        let reply = trial.hosts[0].call("weights/update", body).await.unwrap();
        trial.checkpoint.record(Some(path), &Ok(reply));
        trial
    }

    async fn launch(&self, name: &str) -> Node {
        // A restarted node is its own seed, so it also starts alone.
        let hosts = self.hosts.iter();
        let seeds = hosts.map(|host| host.node.address.as_str()).collect_vec();
        let keys = format!("{ADMIN_KEY} scopes=admin\n");
        let keys = self.cluster.write_file("api-keys", &keys);
        let args = [
            "--role",
            "router,gateway,worker",
            "--workers",
            "1",
            "--api-keys-file",
            &keys,
        ];
        self.cluster.launch(name, &seeds, &args).await
    }

    fn write_files(&self, prefix: &str) -> PathBuf {
        let name = format!("files/{}", rand::random::<u32>());
        for (file, content) in [("config.json", "{}"), ("model.safetensors", &name)] {
            self.cluster
                .write_file(&format!("{name}/{prefix}{file}"), content);
        }
        self.cluster.path().join(name)
    }

    async fn step(&mut self) {
        let index = random_range(0..NODES.len());
        match random_range(0..20) {
            0..5 => self.update().await,
            5..8 => self.change_adapter().await,
            8 => self.abort().await,
            9 | 10 => self.crash(index).await,
            11..14 => self.revive(index).await,
            14 | 15 => self.restart_all().await,
            16 => self.hosts[pick(&[index, self.writer])].fill_disk(),
            17 => self.replace_writer().await,
            _ => self.recover().await,
        }

        sleep(random_ms(0..500)).await;
        self.observe().await;
    }

    /// Sends a command to a random running node, and sometimes crashes a node while it is in flight.
    async fn send(&self, route: &str, body: Value) -> Result<Value, String> {
        let mut hosts = shuffled_indices()
            .into_iter()
            .map(|index| &self.hosts[index]);
        let host = hosts.find(|host| host.is_running()).ok_or("no node runs")?;
        let crash = async {
            if random_bool(0.15) {
                sleep(random_ms(0..200)).await;
                self.crash(random_range(0..NODES.len())).await;
            }
        };

        let (reply, ()) = join(host.call(route, body), crash).await;
        let event = format!("writer: {route}, is_ok={}", reply.is_ok());
        history::record(&event, format!("{}: {}", host.node.name, json!(reply)));
        reply
    }

    async fn update(&mut self) {
        let path = self.write_files("");
        let body = json!({"model": MODEL, "checkpoint": path, "all_at_once": random_bool(0.3)});
        let reply = self.send("weights/update", body).await;
        self.checkpoint.record(Some(path), &reply);

        if random_bool(0.4) {
            sleep(random_ms(0..500)).await;
            // These nodes miss the abort.
            for index in (0..NODES.len()).filter(|&it| it != self.writer && random_bool(0.5)) {
                self.crash(index).await;
            }
            self.abort().await;
        }
    }

    async fn abort(&mut self) {
        let Ok(status) = self.send("weights/abort", json!({"model": MODEL})).await else {
            return;
        };
        let status: UpdateStatus = serde_json::from_value(status).unwrap();
        let path = status.update.unwrap().target.source.path().unwrap();
        history::record("writer: abort acknowledged", path.display());

        // The abort must have reached the latest update.
        self.checkpoint.check(Some(path.clone()));
        self.aborted.insert(path);
    }

    async fn change_adapter(&mut self) {
        let source = random_bool(0.7).then(|| self.write_files("adapter_"));
        let reply = if source.is_some() {
            let body = json!({"name": ADAPTER, "model": MODEL, "source": source});
            self.send("adapters/add", body).await
        } else {
            self.send("adapters/remove", json!({"name": ADAPTER})).await
        };
        self.adapter.record(source, &reply);
    }

    async fn crash(&self, index: usize) {
        history::record("writer: node crashed", NODES[index]);
        self.hosts[index].node.kill().await;
    }

    /// Starts a node that is down, perhaps with another wall clock.
    async fn revive(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        if host.is_running() {
            return;
        }
        if host.may_forget {
            host.version = 0;
            host.may_forget = host.staging_file().exists();
        }
        if random_bool(0.5) {
            let skew = random_range(-MAX_SKEW_SECS..=MAX_SKEW_SECS);
            host.node.machine.clock_skew_secs.set(skew);
            history::record(
                "writer: clock skewed",
                format!("{} by {skew} s", NODES[index]),
            );
        }

        history::record("writer: node started", NODES[index]);
        self.hosts[index].node = self.launch(NODES[index]).await;
    }

    async fn restart_all(&mut self) {
        for index in shuffled_indices() {
            self.crash(index).await;
        }
        for index in shuffled_indices() {
            self.revive(index).await;
            sleep(random_ms(0..2_000)).await;
            self.observe().await;
            if random_bool(0.3) {
                self.change_adapter().await;
            }
        }
        history::record("writer: all nodes restarted", "");
    }

    /// Follows the documented procedure: start all other nodes, and promote one.
    async fn replace_writer(&mut self) {
        let lost = self.writer;
        self.crash(lost).await;
        let others = (0..NODES.len())
            .filter(|&index| index != lost)
            .collect_vec();

        let saved = self.hosts.iter().map(Host::read_saved_state).collect_vec();
        if others.iter().all(|&index| saved[index] != saved[lost]) {
            history::record("writer: lost with the only copy of a change", NODES[lost]);
            self.adapter.acknowledged = 0;
            self.checkpoint.acknowledged = 0;
            self.complete_version = 0;
            self.hosts[lost].version = 0;
            self.texts.clear();
        }

        for &index in &others {
            self.hosts[index].free_disk();
            self.revive(index).await;
        }
        self.writer = pick(&others);
        self.promote(&others).await;

        if random_bool(0.5) {
            history::record("writer: lost with its disk", NODES[lost]);
            fs::remove_dir_all(&self.hosts[lost].data_dir).unwrap();
        } else {
            history::record("writer: returned after a promotion", NODES[lost]);
        }
        self.recover().await;
    }

    async fn promote(&self, members: &[usize]) {
        let successor = &self.hosts[self.writer];
        wait_until("the survivors have met", RECOVERY_TIMEOUT, async || {
            successor.read_status().await.is_some_and(|status| {
                let nodes = status.workers.iter().map(|it| it.worker.node.as_str());
                nodes.eq(members.iter().map(|&index| NODES[index]))
            })
        })
        .await;

        let command = json!({"writer": {"promote": {"node": successor.node.name}}});
        wait_until("the promotion succeeds", RECOVERY_TIMEOUT, async || {
            let reply = successor.node.try_command(&command);
            reply.await.is_ok()
        })
        .await;
    }

    /// Ends all faults but the skew, and checks the state on which the nodes then agree.
    async fn recover(&mut self) {
        for index in shuffled_indices() {
            self.hosts[index].free_disk();
            self.revive(index).await;
        }

        let mut agreed = None;
        wait_until("all nodes serve one state", RECOVERY_TIMEOUT, async || {
            let mut states = Vec::new();
            for host in &self.hosts {
                states.push(host.read_settled_state().await);
            }
            agreed = states.into_iter().all_equal_value().ok().flatten();
            agreed.is_some() && self.hosts[self.writer].complete().await.is_some()
        })
        .await;

        let (update, adapter) = agreed.unwrap();
        self.checkpoint.check(update.target.source.path());
        self.adapter.check(adapter);
        check_version(
            "the cluster",
            update.desired().tag.version,
            self.complete_version,
        );
    }

    /// Checks what each node shows and serves. A stale node may be behind the others.
    async fn observe(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| host.is_running()) {
            let Some(update) = host.read_status().await.and_then(|status| status.update) else {
                continue;
            };
            let name = &host.node.name;
            let Weights { tag, source } = match update.stage {
                UpdateStage::Complete => &update.target,
                UpdateStage::Loading | UpdateStage::Failed => &update.previous,
            };
            if source
                .path()
                .is_some_and(|path| self.aborted.contains(&path))
            {
                history::violate(Invariant::AbortsHold, format!("{name} has {update:?}"));
            }

            check_version(name, tag.version, host.version);
            host.version = tag.version;
            if tag.version < self.complete_version {
                history::record("writer: stale node answered", name);
            }
            self.complete_version = self.complete_version.max(tag.version);

            if let Some((version, text)) = host.complete().await {
                check_version(&format!("a response of {name}"), version, host.version);
                if *self.texts.entry(version).or_insert(text.clone()) != text {
                    let detail = format!("{name} has other weights as version {version}");
                    history::violate(Invariant::AnswersMatch, detail);
                }
            }
        }
    }
}

fn check_version(subject: &str, found: u64, earlier: u64) {
    if found < earlier {
        let detail = format!("{subject} has version {found} after {earlier}");
        history::violate(Invariant::VersionsNeverGoBack, detail);
    }
}

fn shuffled_indices() -> Vec<usize> {
    let mut indices = (0..NODES.len()).collect_vec();
    indices.shuffle(&mut rand::rng());
    indices
}

pub(crate) async fn exercise(cluster: Cluster) {
    let mut trial = Box::pin(WriterTrial::start(cluster)).await;
    for _ in 0..NUM_STEPS {
        Box::pin(trial.step()).await;
    }

    Box::pin(trial.restart_all()).await;
    Box::pin(trial.recover()).await;
    trial.observe().await;
}
