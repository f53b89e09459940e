//! Changes adapters and weights through the gateways' admin API, and tells the oracle.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use rand::random_bool;
use serde_json::{Value, json};
use starling_actors::reconciler::UpdateStatus;
use starling_fake_server::files;
use starling_protocol::model::hash_fields;
use tokio::time::sleep;

use crate::cluster::{Cluster, Member, eventually};
use crate::history::{self, Invariant};
use crate::http::{self, HttpError};
use crate::oracle::ADAPTERS;
use crate::scenario::{pick, random_ms};

const MODEL: &str = "simulated";
/// Longer than any fault.
const UPDATE_TIMEOUT_SECS: u32 = 60;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UpdateKind {
    Checkpoint,
    BrokenCheckpoint,
    AbortedCheckpoint,
}

/// A new checkpoint or adapter, in a directory that is named after its weights.
struct WeightFiles {
    path: PathBuf,
    weights: u32,
}

impl WeightFiles {
    fn checkpoint(cluster: &Cluster, is_broken: bool) -> Self {
        Self::write(cluster, is_broken, "", files::write_model)
    }

    fn adapter(cluster: &Cluster, is_broken: bool) -> Self {
        Self::write(cluster, is_broken, "adapter_", files::write_adapter)
    }

    /// A server reads the weights from the files. An engine in a node takes the files' hash.
    fn write(
        cluster: &Cluster,
        is_broken: bool,
        prefix: &str,
        write_for_server: fn(&Path, u32, bool),
    ) -> Self {
        let config = "{}";
        let condition = if is_broken { "broken" } else { "intact" };
        let tensors = format!("{condition} {}", rand::random::<u64>());
        let weights = hash_fields([config, tensors.as_str()]) as u32;

        let path = cluster.directory.join(weights.to_string());
        if cluster.scenario.server.is_some() {
            write_for_server(&path, weights, is_broken);
        } else {
            std::fs::create_dir(&path).unwrap();
            std::fs::write(path.join(format!("{prefix}config.json")), config).unwrap();
            std::fs::write(path.join(format!("{prefix}model.safetensors")), tensors).unwrap();
        }
        Self { path, weights }
    }

    fn weights_at(path: &str) -> u32 {
        let name = Path::new(path).file_name().unwrap();
        name.to_string_lossy().parse().unwrap()
    }
}

async fn call(gateway: &Member, route: &str, body: Value) -> Result<Value, HttpError> {
    let request = http::request("POST", &format!("/admin/{route}"), Some(body));
    let response = Box::pin(gateway.http.send(request)).await?;
    Ok(serde_json::from_str(response.body()).unwrap_or_default())
}

pub(crate) async fn call_any(
    cluster: &Cluster,
    route: &str,
    body: Value,
) -> Result<Value, HttpError> {
    call(cluster.pick_gateway().await, route, body).await
}

/// Registers, replaces or removes an adapter, or tries a broken one.
pub(crate) async fn change_adapter(cluster: &Cluster) {
    let name = pick(&ADAPTERS);
    match rand::random_range(0..10) {
        0 => add_broken_adapter(cluster).await,
        1 | 2 => remove_adapter(cluster, name).await,
        _ => add_adapter(cluster, name).await,
    }
}

pub(crate) async fn add_adapter(cluster: &Cluster, name: &str) {
    let adapter = &cluster.oracle.adapters[name];
    let event = match adapter.current() {
        Some(_) => "adapter replaced",
        None => "adapter registered",
    };
    let files = WeightFiles::adapter(cluster, false);
    let body = json!({"name": name, "model": MODEL, "source": files.path});

    adapter.begin_write(Some(files.weights));
    eventually(Invariant::ServiceReturns, async || {
        call_any(cluster, "adapters/add", body.clone())
            .await
            .map(drop)
    })
    .await;
    adapter.acknowledge();
    history::record(event, format!("{name} is {}", files.weights));
}

async fn remove_adapter(cluster: &Cluster, name: &str) {
    let adapter = &cluster.oracle.adapters[name];
    if adapter.current().is_none() {
        return;
    }

    adapter.begin_write(None);
    eventually(Invariant::ServiceReturns, async || {
        match call_any(cluster, "adapters/remove", json!({"name": name})).await {
            Ok(_) | Err(HttpError::Status(404, _)) => Ok(()),
            Err(error) => Err(error),
        }
    })
    .await;
    adapter.acknowledge();
    history::record("adapter removed", name);
}

/// No client asks for this adapter, because it is accepted untried while no worker serves.
async fn add_broken_adapter(cluster: &Cluster) {
    let files = WeightFiles::adapter(cluster, true);
    let body = json!({"name": "broken", "model": MODEL, "source": files.path});
    if let Err(HttpError::Status(400, _)) = call_any(cluster, "adapters/add", body).await {
        history::record("adapter refused", files.weights);
    }
}

/// Runs an update until it has settled.
pub(crate) async fn update_weights(cluster: &Cluster, kind: UpdateKind) {
    let oracle = &cluster.oracle;
    let files = WeightFiles::checkpoint(cluster, kind == UpdateKind::BrokenCheckpoint);
    let version = oracle.add_version(files.weights);
    let previous = oracle.settled_version.get();
    let expected = match kind {
        UpdateKind::Checkpoint => vec![version],
        UpdateKind::BrokenCheckpoint => vec![previous],
        // The abort may come too late.
        UpdateKind::AbortedCheckpoint => vec![previous, version],
    };
    if expected == [version] {
        oracle.next_version.set(Some(version));
    }

    let body = json!({"model": MODEL, "version": version, "timeout_secs": UPDATE_TIMEOUT_SECS});
    if let Err(error) = send_checkpoint(cluster, kind, &files, body).await {
        cluster.record_failure("update command", error);
    }

    eventually(Invariant::DesiredStateConverges, async || {
        let settled = read_settled_version(cluster.pick_gateway().await).await;
        settled.map(|version| oracle.settle(version))
    })
    .await;

    let settled = oracle.settled_version.get();
    if !expected.contains(&settled) {
        cluster.record_failure("update", format!("{kind:?} {version} ended at {settled}"));
    } else if settled == version {
        history::record(&format!("update {kind:?} completed"), version);
    } else {
        history::record(&format!("update {kind:?} rolled back"), version);
    }
}

async fn send_checkpoint(
    cluster: &Cluster,
    kind: UpdateKind,
    files: &WeightFiles,
    mut body: Value,
) -> Result<(), HttpError> {
    let all_at_once = random_bool(0.4);
    body["checkpoint"] = json!(files.path);
    body["all_at_once"] = json!(all_at_once);
    call_any(cluster, "weights/update", body).await?;
    history::record(
        &format!("update began, all_at_once={all_at_once}"),
        files.weights,
    );

    if kind == UpdateKind::AbortedCheckpoint {
        sleep(random_ms(0..8_000)).await;
        call_any(cluster, "weights/abort", json!({"model": MODEL}))
            .await
            .ok();
    }
    Ok(())
}

async fn read_status(gateway: &Member) -> Result<UpdateStatus, String> {
    let status = call(gateway, "weights/status", json!({"model": MODEL})).await;
    let status = status.map_err(|error| error.to_string())?;
    Ok(serde_json::from_value(status).unwrap())
}

async fn read_settled_version(gateway: &Member) -> Result<u64, String> {
    let status = read_status(gateway).await?;
    let Some(update) = &status.update else {
        return Ok(0);
    };
    if !status.is_settled {
        return Err(format!("{} sees {status:?}", gateway.machine.name));
    }
    Ok(update.desired().tag.version)
}

/// Returns the weights of each of [`ADAPTERS`].
async fn read_adapters(gateway: &Member) -> Result<Vec<Option<u32>>, String> {
    let list = call(gateway, "adapters/list", json!({})).await;
    let list = list.map_err(|error| error.to_string())?;
    let find = |name: &str| {
        let entry = list
            .as_array()
            .unwrap()
            .iter()
            .find(|entry| entry["name"] == name);
        entry.map(|entry| WeightFiles::weights_at(entry["source"].as_str().unwrap()))
    };
    Ok(ADAPTERS.map(find).to_vec())
}

/// Checks that all gateways have one desired state, and all workers its weights.
pub(crate) async fn check_convergence(cluster: &Cluster) -> Result<(), String> {
    let mut states = Vec::new();
    for gateway in cluster.with_role("gateway") {
        let version = read_settled_version(gateway).await?;
        for worker in read_status(gateway).await?.workers {
            if worker.tag.map(|tag| tag.version) != Some(version) {
                return Err(format!("{worker:?} lacks version {version}"));
            }
        }
        states.push((version, read_adapters(gateway).await?));
    }
    let Ok((version, adapters)) = states.iter().all_equal_value() else {
        return Err(format!("the gateways disagree: {states:?}"));
    };

    // After a fault, the command that took effect last need not be the one that was sent last.
    if cluster.is_faulty.get() {
        cluster.oracle.settle(*version);
        for (name, weights) in std::iter::zip(ADAPTERS, adapters) {
            let adapter = &cluster.oracle.adapters[name];
            adapter.begin_write(*weights);
            adapter.acknowledge();
        }
    }
    Ok(())
}
