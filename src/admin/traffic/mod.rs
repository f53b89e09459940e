//! Recent traffic of the cluster, for the dashboard's charts.
//!
//! Every node samples its own Prometheus metrics into a bounded history. Samples are taken at
//! multiples of [`SAMPLE_INTERVAL_SECS`] in Unix time, so that those of different nodes can be
//! added up.

mod history;
mod snapshot;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use itertools::Itertools;
use metrics_exporter_prometheus::PrometheusHandle;
use parking_lot::Mutex;
use serde::Serialize;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;

use self::history::{ClusterTraffic, NodeTraffic, SAMPLE_INTERVAL_SECS, TrafficHistory};
use self::snapshot::{MetricsSnapshot, ROUTER_QUEUED};
use super::handlers::{encode, fan_out, nodes_hosting, register};
use super::responses::NodeFailure;

/// Takes a `u32` number of samples and returns the queried node's [`NodeTraffic`] as a single row.
const OP_TRAFFIC_LOCAL: &str = "node/traffic-local";

/// Records this node's traffic history.
#[derive(Debug)]
pub(crate) struct TrafficRecorder {
    history: Arc<Mutex<TrafficHistory>>,
}

impl TrafficRecorder {
    /// Serves an initially empty history to the other nodes.
    pub(crate) fn serve(mesh: &Mesh) -> Self {
        let history = Arc::new(Mutex::new(TrafficHistory::default()));
        let served = history.clone();
        register(mesh, OP_TRAFFIC_LOCAL, move |_, body| {
            let response = starling_codec::decode::<usize>(&body)
                .map_err(|_| RpcError::invalid("the body must be a number of samples"))
                .map(|count| served.lock().latest(count))
                .and_then(|traffic| encode(&[traffic]));
            std::future::ready(response)
        });
        Self { history }
    }

    /// Samples `metrics` until the future is dropped. Rendering also aggregates the histograms'
    /// samples, which would otherwise accumulate between scrapes.
    pub(crate) fn run(&self, metrics: &PrometheusHandle) -> impl Future<Output = ()> + use<> {
        let history = self.history.clone();
        let metrics = metrics.clone();
        async move {
            loop {
                let snapshot = MetricsSnapshot::parse(&metrics.render());
                let now = unix_time();
                history.lock().record(now, snapshot);
                tokio::time::sleep(history::time_to_next_sample(now)).await;
            }
        }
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

/// Adds up the routers' queue depths at their latest samples. `None` if no router responds.
pub(super) async fn collect_router_queue(mesh: &Mesh) -> Result<Option<u64>, RpcError> {
    let routers = nodes_hosting(mesh, InstanceKind::Router);
    let (rows, _) = fan_out::<NodeTraffic>(mesh, routers, OP_TRAFFIC_LOCAL, encode(&1)?).await;

    let depths = rows
        .iter()
        .map(|(_, row)| row.latest_value(ROUTER_QUEUED) as u64);
    Ok(depths.sum1())
}

/// Adds up the latest `count` samples of every node.
pub(super) async fn collect_traffic(mesh: &Mesh, count: u32) -> Result<TrafficResponse, RpcError> {
    let now = unix_time();
    let snapshot = mesh.snapshot();
    let nodes = snapshot.nodes.iter().map(|view| view.record.node.clone());
    let (rows, missing) =
        fan_out::<NodeTraffic>(mesh, nodes.collect(), OP_TRAFFIC_LOCAL, encode(&count)?).await;
    Ok(TrafficResponse {
        now: now.as_secs_f64(),
        interval_secs: SAMPLE_INTERVAL_SECS,
        traffic: ClusterTraffic::merge(rows, now),
        missing,
    })
}
