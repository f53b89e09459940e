//! Keeps the best working path from each prefill worker to this one, and its bandwidth.
//!
//! One task per peer tests the candidates in order. A path that fails is logged once and tested
//! again with exponential backoff. Meanwhile blocks take the next path, or are staged.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::Context;
use starling_ids::WorkerId;
use starling_kv_direct::Plan;
use starling_kv_transport::{EngineCache, HeldBlocks};
use starling_metrics::Metric;
use starling_protocol::disagg::{DirectPath, DirectRate, WorkerRole};
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::devices::EngineDevices;
use super::path::{Connection, Path, SenderAddress};
use super::receiver::{ReceiveError, TransferStats};
use crate::catalog::builder::worker_id;
use crate::transfer::lease::{LeaseOutcome, TransferPeer};

/// Blocks from further peers are staged.
const MAX_PEERS: usize = 1_024;
/// Peers that are connected before any request needs them, and whose rates are reported.
const MAX_EAGER_PEERS: usize = 64;
/// How long a request waits for a path to be tested before its blocks are staged.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a peer is connected again, and the first before a failed path is.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// An unused path is measured this often. A low estimate would otherwise prevent the transfers that
/// could correct it.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(30);
/// Smaller transfers measure latency rather than bandwidth.
const MIN_SAMPLE_BYTES: u64 = 32 << 20;
/// Weight of a transfer in the moving average of the bandwidth.
const BANDWIDTH_SMOOTHING: f64 = 0.25;

/// A tested path from one peer's engine to this worker's.
pub(crate) struct DirectRoute {
    path: Path,
    plan: Arc<Plan>,
    /// Bytes per second, and when that was last updated.
    bandwidth: Mutex<(f64, Instant)>,
    failure: watch::Sender<Option<ReceiveError>>,
}

impl DirectRoute {
    /// Returns the cache that the path leads to.
    pub(crate) fn cache(&self) -> &Arc<EngineCache> {
        self.path.cache()
    }

    /// Has the peer compute the prompt of `spec` and fills `held`. Returns the bytes received.
    pub(crate) async fn prefill(
        &self,
        spec: &GenerateSpec,
        context: Context,
        held: Arc<dyn HeldBlocks>,
        on_frame: impl FnMut(GenerateFrame),
    ) -> Result<u64, LeaseOutcome> {
        let result = self
            .path
            .prefill(&self.plan, spec, context, &held, on_frame)
            .await;
        let outcome = result
            .as_ref()
            .map_or_else(ReceiveError::outcome, |_| LeaseOutcome::Complete);
        metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => "consumer", "outcome" => outcome.label())
            .increment(1);

        match result {
            Ok(stats) => {
                held.mark_loaded();
                self.record_transfer(stats);
                Ok(stats.num_bytes)
            }
            Err(error) => {
                if error.is_path_failure() {
                    self.failure.send_replace(Some(error));
                }
                Err(outcome)
            }
        }
    }

    fn record_transfer(&self, stats: TransferStats) {
        let transport = self.path.kind().label();
        metrics::counter!(Metric::TransferBytes.name(), "transport" => transport)
            .increment(stats.num_bytes);
        metrics::histogram!(Metric::TransferDurationSeconds.name(), "transport" => transport)
            .record(stats.busy_time.as_secs_f64());

        if stats.num_bytes >= MIN_SAMPLE_BYTES {
            let (average, _) = *self.bandwidth.lock();
            self.set_bandwidth(
                average + BANDWIDTH_SMOOTHING * (stats.bytes_per_second() - average),
            );
        }
    }

    fn set_bandwidth(&self, bytes_per_second: f64) {
        *self.bandwidth.lock() = (bytes_per_second, Instant::now());
        metrics::gauge!(Metric::TransferBytesPerSecond.name(), "transport" => self.path.kind().label())
            .set(bytes_per_second);
    }
}

#[derive(Clone)]
enum PathStatus {
    /// Since the given time.
    Testing(Instant),
    Direct(Arc<DirectRoute>),
    Staged,
}

/// The paths that lead to one engine.
pub(crate) struct PathTable {
    mesh: Mesh,
    devices: Arc<EngineDevices>,
    allowed: Vec<DirectPath>,
    peers: Mutex<HashMap<TransferPeer, watch::Receiver<PathStatus>>>,
    /// Probes share their destination, and would also distort each other's measurements.
    probe_lock: tokio::sync::Mutex<()>,
    tasks: TaskSpawner,
}

impl PathTable {
    pub(super) fn new(
        mesh: &Mesh,
        devices: &Arc<EngineDevices>,
        allowed: &[DirectPath],
        tasks: TaskSpawner,
    ) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            devices: devices.clone(),
            allowed: allowed.to_vec(),
            peers: Mutex::default(),
            probe_lock: tokio::sync::Mutex::default(),
            tasks,
        })
    }

    /// Returns the path from `peer`, or `None` if its blocks must be staged.
    pub(crate) async fn route_from(
        self: &Arc<Self>,
        peer: TransferPeer,
    ) -> Option<Arc<DirectRoute>> {
        let mut status = self.connect(peer, MAX_PEERS)?;
        let tested = status.wait_for(|status| !matches!(status, PathStatus::Testing(_)));
        match &*timeout(FIRST_CONTACT_TIMEOUT, tested).await.ok()?.ok()? {
            PathStatus::Direct(route) if route.failure.borrow().is_none() => Some(route.clone()),
            _ => None,
        }
    }

    /// Lists the paths that work, for routers.
    pub(crate) fn rates(&self) -> Vec<DirectRate> {
        let rate = |(peer, status): (&TransferPeer, &watch::Receiver<PathStatus>)| {
            let (path, bytes_per_second) = match &*status.borrow() {
                PathStatus::Direct(route) => (route.path.kind(), route.bandwidth.lock().0),
                // So slow a path would not be worth using.
                PathStatus::Testing(since) if since.elapsed() >= FIRST_CONTACT_TIMEOUT => {
                    (*self.allowed.first()?, 0.0)
                }
                PathStatus::Testing(_) | PathStatus::Staged => return None,
            };
            Some(DirectRate {
                source: peer.worker.clone(),
                path,
                bytes_per_ms: bytes_per_second / 1e3,
            })
        };
        self.peers
            .lock()
            .iter()
            .filter_map(rate)
            .take(MAX_EAGER_PEERS)
            .collect()
    }

    /// Connects to the workers that may prefill for `local`, as they appear.
    pub(super) async fn connect_eagerly(self: Arc<Self>, local: WorkerId) {
        let mut directory = self.mesh.watch();
        loop {
            let snapshot = directory.borrow_and_update().clone();
            for peer in prefill_peers(&snapshot, &local, self.devices.cache.layout_digest) {
                self.connect(peer, MAX_EAGER_PEERS);
            }

            // A connection can also end without a change in the directory.
            sleep(MIN_SCAN_INTERVAL).await;
            timeout(MIN_RETRY_DELAY, directory.changed()).await.ok();
        }
    }

    /// Returns the status of `peer`, and starts its task unless there are `max_peers` already.
    fn connect(
        self: &Arc<Self>,
        peer: TransferPeer,
        max_peers: usize,
    ) -> Option<watch::Receiver<PathStatus>> {
        // A process cannot open its own IPC handles.
        if peer.worker.node == *self.mesh.node() || self.allowed.is_empty() {
            return None;
        }

        let mut peers = self.peers.lock();
        if let Some(status) = peers.get(&peer) {
            return Some(status.clone());
        }
        if peers.len() >= max_peers {
            return None;
        }

        let (status, receiver) = watch::channel(PathStatus::Testing(Instant::now()));
        let is_spawned = self
            .tasks
            .spawn(self.clone().run_peer(peer.clone(), status));
        is_spawned.then(|| peers.entry(peer).or_insert(receiver).clone())
    }

    async fn run_peer(self: Arc<Self>, peer: TransferPeer, status: watch::Sender<PathStatus>) {
        let ended = self.maintain(&peer, &status).await;
        status.send_replace(PathStatus::Staged);

        if let Err(error) = ended {
            tracing::debug!(peer = %peer.worker, %error, "no connection for direct KV transfers");
            sleep(MIN_RETRY_DELAY).await;
        }
        self.peers.lock().remove(&peer);
    }

    /// Runs until the connection to `peer` ends.
    async fn maintain(
        &self,
        peer: &TransferPeer,
        status: &watch::Sender<PathStatus>,
    ) -> Result<(), ReceiveError> {
        let sender = SenderAddress {
            mesh: self.mesh.clone(),
            node: peer.worker.node.clone(),
            incarnation: peer.incarnation,
            endpoint: endpoints::worker_direct_kv(peer.worker.index),
        };
        let (connection, closed) = Connection::open(sender, self.devices.running().await?).await?;

        tokio::select! {
            () = closed => Ok(()),
            result = self.select_paths(&peer.worker, &connection, status) => result,
        }
    }

    /// Publishes the first candidate that works, and keeps retesting those before it.
    async fn select_paths(
        &self,
        peer: &WorkerId,
        connection: &Connection,
        status: &watch::Sender<PathStatus>,
    ) -> Result<(), ReceiveError> {
        let plan = Arc::new(Plan::new(
            &connection.offer.layout,
            &connection.devices.cache.layout,
        )?);
        let candidates = connection.candidates(&self.allowed).into_iter();
        let mut candidates: Vec<_> = candidates.map(Candidate::new).collect();
        if candidates.is_empty() {
            tracing::info!(%peer, "staging KV blocks in host memory; direct transfers between machines need RDMA and --allow-unencrypted-kv");
        }

        let mut current: Option<(usize, Arc<DirectRoute>)> = None;
        loop {
            let now = Instant::now();
            let num_better = current
                .as_ref()
                .map_or(candidates.len(), |(index, _)| *index);
            let retries = (0..num_better).map(|index| (candidates[index].retry_at.max(now), index));
            let retry = retries.min();
            if current.is_none() && retry.is_none_or(|(at, _)| at > now) {
                status.send_replace(PathStatus::Staged);
            }

            let failed = current
                .as_ref()
                .map(|(index, route)| async move { (*index, self.monitor(route).await) });
            let due = retry.map(|(at, index)| sleep_until(at).map(move |()| index));
            let event = tokio::select! {
                Some(failure) = OptionFuture::from(failed) => Err(failure),
                Some(index) = OptionFuture::from(due) => Ok(index),
                else => std::future::pending().await,
            };

            let (index, error) = match event {
                Ok(index) => match self
                    .open_route(peer, connection, candidates[index].kind, &plan)
                    .await
                {
                    Ok(route) => {
                        status.send_replace(PathStatus::Direct(route.clone()));
                        current = Some((index, route));
                        continue;
                    }
                    Err(error) => (index, error),
                },
                Err(failure) => {
                    status.send_replace(PathStatus::Testing(Instant::now()));
                    current = None;
                    failure
                }
            };
            if !error.is_path_failure() {
                return Err(error);
            }
            candidates[index].record_failure(peer, error);
        }
    }

    async fn open_route(
        &self,
        peer: &WorkerId,
        connection: &Connection,
        kind: DirectPath,
        plan: &Arc<Plan>,
    ) -> Result<Arc<DirectRoute>, ReceiveError> {
        connection.map_replicas(plan).await?;

        let _probing = self.probe_lock.lock().await;
        let path = connection
            .open_path(kind, plan.pairs(), plan.page_bytes())
            .await?;
        let bytes_per_second = path.measure().await?;

        let route = DirectRoute {
            path,
            plan: plan.clone(),
            bandwidth: Mutex::new((bytes_per_second, Instant::now())),
            failure: watch::Sender::new(None),
        };
        route.set_bandwidth(bytes_per_second);

        let gb_per_second = bytes_per_second / 1e9;
        tracing::info!(%peer, path = %kind, gb_per_second = format_args!("{gb_per_second:.2}"), "opened direct KV path");
        Ok(Arc::new(route))
    }

    /// Measures `route` while it is unused. Returns when it fails.
    async fn monitor(&self, route: &DirectRoute) -> ReceiveError {
        let mut failure = route.failure.subscribe();
        loop {
            if let Some(error) = failure.borrow_and_update().clone() {
                return error;
            }

            let due = route.bandwidth.lock().1 + MEASUREMENT_INTERVAL;
            if Instant::now() < due {
                tokio::time::timeout_at(due, failure.changed()).await.ok();
                continue;
            }

            let _probing = self.probe_lock.lock().await;
            match route.path.measure().await {
                Ok(bytes_per_second) => route.set_bandwidth(bytes_per_second),
                Err(error) => return error,
            }
        }
    }
}

/// A kind of path to one peer, and its failures.
struct Candidate {
    kind: DirectPath,
    retry_at: Instant,
    retry_delay: Duration,
    last_error: Option<ReceiveError>,
}

impl Candidate {
    fn new(kind: DirectPath) -> Self {
        Self {
            kind,
            retry_at: Instant::now(),
            retry_delay: MIN_RETRY_DELAY,
            last_error: None,
        }
    }

    fn record_failure(&mut self, peer: &WorkerId, error: ReceiveError) {
        // The path has worked for long since its last retry.
        if self.retry_at.elapsed() > MAX_RETRY_DELAY {
            *self = Self::new(self.kind);
        }
        self.retry_at = Instant::now() + self.retry_delay;
        self.retry_delay = MAX_RETRY_DELAY.min(2 * self.retry_delay);

        metrics::counter!(Metric::TransferPathFailures.name(), "transport" => self.kind.label())
            .increment(1);
        if self.last_error.as_ref() != Some(&error) {
            tracing::warn!(%peer, path = %self.kind, %error, "direct KV path failed; using the next path or host memory");
        }
        self.last_error = Some(error);
    }
}

/// Lists the workers that a router may ask to prefill for `local`.
fn prefill_peers(snapshot: &Snapshot, local: &WorkerId, layout_digest: u64) -> Vec<TransferPeer> {
    let role = |instance: &Instance| instance.labels.get("role")?.parse::<WorkerRole>().ok();
    let own = snapshot.node(&local.node).and_then(|node| {
        node.record
            .instance(&endpoints::worker_generate(local.index))
    });
    let is_partner = match own.and_then(role) {
        Some(WorkerRole::Decode) => WorkerRole::can_prefill,
        Some(WorkerRole::Both) => |role| role == WorkerRole::Prefill,
        Some(WorkerRole::Prefill) | None => return Vec::new(),
    };

    let workers = snapshot
        .instances(InstanceKind::Worker)
        .filter(|(_, instance)| {
            instance.layout == Some(layout_digest)
                && instance.lifecycle == Lifecycle::Serving
                && role(instance).is_some_and(is_partner)
        });
    let peers = workers.filter_map(|(node, instance)| {
        let worker = worker_id(node, instance)?;
        let incarnation = node.record.incarnation;
        Some(TransferPeer {
            worker,
            incarnation,
        })
    });
    peers.collect()
}
