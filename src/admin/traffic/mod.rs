//! Recent traffic of the cluster, for the dashboard's charts.
//!
//! Every node samples its own Prometheus metrics into a bounded history. Samples are taken at
//! multiples of [`SAMPLE_INTERVAL_SECS`] in Unix time, so that those of different nodes can be
//! added up.

mod history;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, RemoteMessage, Reply};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::SupervisorError;
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;

use self::history::{ClusterTraffic, NodeTraffic, SAMPLE_INTERVAL_SECS, TrafficHistory};
use self::snapshot::{MetricsSnapshot, WORKER_WAITING};
use super::queries::fan_out;
use super::responses::NodeFailure;

/// Asks a node for this many of its latest samples.
#[derive(Serialize, Deserialize)]
struct LatestSamples(u32, Reply<NodeTraffic>);

impl RemoteMessage for LatestSamples {
    const ACTOR: &'static str = "traffic";
}

struct TrafficInbox(Arc<Mutex<TrafficHistory>>);

impl Inbox for TrafficInbox {
    type Message = LatestSamples;

    async fn receive(
        &self,
        _from: NodeId,
        message: LatestSamples,
    ) -> Result<EncodedReply, RpcError> {
        let LatestSamples(count, reply) = message;
        let traffic = self.0.lock().latest(count as usize);
        reply.with(&traffic)
    }
}

/// Records this node's traffic history.
#[derive(Debug, Clone)]
pub(crate) struct TrafficRecorder {
    history: Arc<Mutex<TrafficHistory>>,
}

impl TrafficRecorder {
    /// Serves an initially empty history to the other nodes.
    pub(crate) async fn serve(mesh: &Mesh) -> Result<Self, SupervisorError> {
        let history = Arc::new(Mutex::new(TrafficHistory::default()));
        mesh.expose(TrafficInbox(history.clone())).await?;
        Ok(Self { history })
    }

    /// Samples the node's metrics. Returns the time until the next sample is due.
    pub(crate) fn sample(&self, exposition: &str) -> Duration {
        let snapshot = MetricsSnapshot::parse(exposition);
        let now = unix_time();
        self.history.lock().record(now, snapshot);
        history::time_to_next_sample(now)
    }

    /// Measures the next sample against `exposition`. Totals decrease when series are removed,
    /// which would otherwise hide that sample's traffic.
    pub(crate) fn rebase(&self, exposition: &str) {
        let snapshot = MetricsSnapshot::parse(exposition);
        self.history.lock().rebase(snapshot);
    }
}

fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// The body of `/ui/data/traffic/COUNT`.
#[derive(Debug, Serialize)]
pub(super) struct TrafficResponse {
    /// Unix time on the queried node, in seconds.
    now: f64,
    interval_secs: u64,
    #[serde(flatten)]
    traffic: ClusterTraffic,
    missing: Vec<NodeFailure>,
}

/// Returns the waiting sequences of each worker of `nodes` at its latest sample, by `NODE/INDEX`.
pub(super) async fn collect_worker_queues(
    mesh: &Mesh,
    nodes: BTreeSet<NodeId>,
) -> BTreeMap<String, u32> {
    let (rows, _) = fan_out(mesh, nodes, |reply| LatestSamples(0, reply)).await;

    let workers = ClusterTraffic::merge(rows, unix_time()).workers.into_iter();
    workers
        .filter_map(|(worker, values)| Some((worker, *values.get(WORKER_WAITING)? as u32)))
        .collect()
}

/// Adds up the latest `count` samples of every node.
pub(super) async fn collect_traffic(mesh: &Mesh, count: u32) -> TrafficResponse {
    let now = unix_time();
    let snapshot = mesh.snapshot();
    let nodes = snapshot.nodes.iter().map(|view| view.record.node.clone());
    let message = move |reply| LatestSamples(count, reply);
    let (rows, missing) = fan_out(mesh, nodes.collect(), message).await;
    TrafficResponse {
        now: now.as_secs_f64(),
        interval_secs: SAMPLE_INTERVAL_SECS,
        traffic: ClusterTraffic::merge(rows, now),
        missing,
    }
}
