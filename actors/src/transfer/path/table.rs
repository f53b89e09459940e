//! Keeps the best working path from each peer to one cache.
//!
//! One task per peer tests the candidates in order. A path that fails is logged once and tested
//! again with exponential backoff. Meanwhile blocks take the next path. Without any, an engine's
//! blocks go through the pools, and a pool's are recomputed.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_ids::WorkerId;
use starling_kv_direct::{DirectError, Plan};
use starling_kv_transport::TransportKind;
use starling_metrics::Metric;
use starling_protocol::disagg::{DirectRate, WorkerRole};
use starling_protocol::endpoints;
use starling_protocol::status::WorkerStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Connection, SenderAddress, direct_path, path_label};
use crate::catalog::builder::worker_id;
use crate::transfer::devices::EngineDevices;
use crate::transfer::receiver::ReceiveError;
use crate::transfer::route::Route;
use crate::transfer::wire::TransferPeer;

/// Further peers get no path.
const MAX_PEERS: usize = 1_024;
/// Peers that are connected before any request needs them, and whose rates are reported.
const MAX_EAGER_PEERS: usize = 64;
/// How long a request waits for a path to be tested.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(2);
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// The pause before a peer is connected again, and the first before a failed path is.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// TCP is the last resort, and cheap to test.
const MAX_TCP_RETRY_DELAY: Duration = Duration::from_secs(4);
/// An unused direct path is measured this often. A low estimate would otherwise prevent the transfers that
/// could correct it.
const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(30);
/// An unused connection between pools is closed after this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone)]
enum PathStatus {
    /// Since the given time.
    Testing(Instant),
    Open(Arc<Route>),
    Unavailable,
}

/// The paths that lead to one cache.
pub(crate) struct PathTable {
    mesh: Mesh,
    devices: Arc<EngineDevices>,
    /// The worker that has the cache.
    pub(crate) local: TransferPeer,
    peers: Mutex<HashMap<TransferPeer, watch::Receiver<PathStatus>>>,
    /// Probes share their destination, and would also distort each other's measurements.
    probe_lock: tokio::sync::Mutex<()>,
    tasks: TaskSpawner,
}

impl PathTable {
    pub(in crate::transfer) fn new(
        mesh: &Mesh,
        local: TransferPeer,
        devices: &Arc<EngineDevices>,
        tasks: TaskSpawner,
    ) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            devices: devices.clone(),
            local,
            peers: Mutex::default(),
            probe_lock: tokio::sync::Mutex::default(),
            tasks,
        })
    }

    /// Waits until the local devices have started or failed. Registering a large pool for RDMA takes
    /// seconds.
    pub(crate) async fn wait_for_devices(&self) {
        self.devices.running().await.ok();
    }

    /// Returns the path from `peer`, if one works.
    pub(crate) async fn route_from(self: &Arc<Self>, peer: TransferPeer) -> Option<Arc<Route>> {
        let mut status = self.connect(peer, MAX_PEERS)?;
        let tested = status.wait_for(|status| !matches!(status, PathStatus::Testing(_)));
        match &*timeout(FIRST_CONTACT_TIMEOUT, tested).await.ok()?.ok()? {
            PathStatus::Open(route) if route.health.borrow().failure.is_none() => {
                Some(route.clone())
            }
            _ => None,
        }
    }

    /// Lists the peers whose paths have all failed, for routers.
    pub(crate) fn unreachable(&self) -> Vec<WorkerId> {
        let peers = self.peers.lock();
        let failed = peers
            .iter()
            .filter(|(_, status)| matches!(*status.borrow(), PathStatus::Unavailable));
        failed.map(|(peer, _)| peer.worker.clone()).collect()
    }

    /// Lists the paths that work, for routers.
    pub(crate) fn rates(&self) -> Vec<DirectRate> {
        let rate = |(peer, status): (&TransferPeer, &watch::Receiver<PathStatus>)| {
            let (path, bytes_per_second) = match &*status.borrow() {
                PathStatus::Open(route) => (route.path.kind(), route.bandwidth()?),
                // So slow a path would not be worth using.
                PathStatus::Testing(since) if since.elapsed() >= FIRST_CONTACT_TIMEOUT => {
                    (*self.devices.transports.first()?, 0.0)
                }
                PathStatus::Testing(_) | PathStatus::Unavailable => return None,
            };
            Some(DirectRate {
                source: peer.worker.clone(),
                path: direct_path(path),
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

    /// Connects to the workers that may prefill for this one, as they appear.
    pub(crate) async fn connect_eagerly(self: Arc<Self>) {
        let mut directory = self.mesh.watch();
        loop {
            let snapshot = directory.borrow_and_update().clone();
            for peer in prefill_peers(
                &snapshot,
                &self.local.worker,
                self.devices.cache.layout_digest,
            ) {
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
        // A process cannot open its own CUDA IPC handles.
        let is_own_engine =
            peer.worker.node == *self.mesh.node() && self.devices.cache.pool.is_none();
        if is_own_engine || self.devices.transports.is_empty() {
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
        let is_pool = self.devices.cache.pool.is_some();
        while let Err(error) = self.maintain(&peer, &status).await {
            let previous = status.send_replace(PathStatus::Unavailable);
            // Engines keep connecting while their peer starts, and pools only for a request.
            if is_pool && !matches!(previous, PathStatus::Unavailable) {
                tracing::info!(peer = %peer.worker, %error, "no connection for KV transfers; recomputing locally");
            } else {
                tracing::debug!(peer = %peer.worker, %error, "no connection for KV transfers");
            }
            sleep(MIN_RETRY_DELAY).await;

            // Routers plan no pull from an unreachable pool, so no request would test it again.
            let layout = self.devices.cache.layout_digest;
            if !is_pool || !serves_layout(&self.mesh.snapshot(), &peer, layout) {
                break;
            }
        }

        status.send_replace(PathStatus::Unavailable);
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
            endpoint: match self.devices.cache.pool {
                Some(_) => endpoints::worker_kv(peer.worker.index),
                None => endpoints::worker_direct_kv(peer.worker.index),
            },
        };
        let (connection, closed) = Connection::open(sender, &self.devices).await?;

        tokio::select! {
            biased;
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
        let plan = Arc::new(
            connection
                .devices
                .plan(&connection.offer.layout, &connection.devices.cache.layout)?,
        );
        let candidates = connection.candidates(&self.devices.transports).into_iter();
        let mut candidates: Vec<_> = candidates.map(Candidate::new).collect();
        if candidates.is_empty() && connection.devices.is_pool() {
            tracing::warn!(%peer, "no KV transport in common; give both nodes the same --kv-transport, other than mem");
        } else if candidates.is_empty() {
            tracing::info!(%peer, "staging KV blocks in host memory; direct transfers between machines need RDMA and --allow-unencrypted-kv");
        }

        // A failing test of UCX takes longer than a request waits, so TCP serves meanwhile.
        if let [.., ucx, tcp] = &mut candidates[..]
            && ucx.kind == TransportKind::Ucx
            && tcp.kind.is_tcp()
        {
            ucx.retry_at += MIN_RETRY_DELAY;
        }

        let mut current: Option<(usize, Arc<Route>)> = None;
        loop {
            let now = Instant::now();
            let num_better = current
                .as_ref()
                .map_or(candidates.len(), |(index, _)| *index);
            let retries = (0..num_better).map(|index| (candidates[index].retry_at.max(now), index));
            let retry = retries.min();
            if current.is_none() && retry.is_none_or(|(at, _)| at > now) {
                status.send_replace(PathStatus::Unavailable);
            }

            let failed = current
                .as_ref()
                .map(|(index, route)| async move { (*index, self.monitor(route).await) });
            let due = retry.map(|(at, index)| sleep_until(at).map(move |()| index));
            let event = tokio::select! {
                biased;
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
                        status.send_replace(PathStatus::Open(route.clone()));
                        current = Some((index, route));
                        continue;
                    }
                    Err(error) => (index, error),
                },
                Err((_, None)) => return Ok(()),
                Err((index, Some(error))) => {
                    status.send_replace(PathStatus::Testing(Instant::now()));
                    current = None;
                    (index, error)
                }
            };
            if !error.is_path_failure() {
                return Err(error);
            }
            candidates[index].record_failure(peer, connection, error);
        }
    }

    async fn open_route(
        &self,
        peer: &WorkerId,
        connection: &Connection,
        kind: TransportKind,
        plan: &Arc<Plan>,
    ) -> Result<Arc<Route>, ReceiveError> {
        let open = async {
            let path = connection
                .open_path(kind, plan.pairs(), plan.page_bytes())
                .await;
            path.map(|path| Route::new(path, plan.clone(), self.local.clone()))
        };
        if connection.devices.is_pool() {
            let route = open.await?;
            let faster = connection.faster_alternative(kind);
            tracing::info!(%peer, transport = %kind, faster, "opened KV path");
            return Ok(Arc::new(route));
        }

        connection.map_replicas(plan).await?;
        let _probing = self.probe_lock.lock().await;
        let route = open.await?;
        let bytes_per_second = route.path.measure().await?;
        route.set_bandwidth(bytes_per_second);

        let gb_per_second = bytes_per_second / 1e9;
        tracing::info!(%peer, path = %direct_path(kind), gb_per_second = format_args!("{gb_per_second:.2}"), "opened direct KV path");
        Ok(Arc::new(route))
    }

    /// Returns the error when `route` fails. An unused route is measured if it is direct, and
    /// otherwise ends with `None`.
    async fn monitor(&self, route: &Route) -> Option<ReceiveError> {
        let is_pool = route.path.devices.is_pool();
        let interval = if is_pool {
            IDLE_TIMEOUT
        } else {
            MEASUREMENT_INTERVAL
        };

        let mut health = route.health.subscribe();
        loop {
            if let Some(error) = health.borrow_and_update().failure.clone() {
                return Some(error);
            }

            let due = health.borrow().refreshed_at + interval;
            if Instant::now() < due {
                tokio::time::timeout_at(due, health.changed()).await.ok();
                continue;
            }
            if is_pool {
                return None;
            }

            let _probing = self.probe_lock.lock().await;
            match route.path.measure().await {
                Ok(bytes_per_second) => route.set_bandwidth(bytes_per_second),
                Err(error) => return Some(error),
            }
        }
    }
}

fn serves_layout(snapshot: &Snapshot, peer: &TransferPeer, layout: u64) -> bool {
    let mut workers = snapshot.instances(InstanceKind::Worker);
    workers.any(|(view, instance)| {
        view.record.node == peer.worker.node
            && view.record.incarnation == peer.incarnation
            && instance.layout == Some(layout)
            && instance.lifecycle == Lifecycle::Serving
            && endpoints::worker_index(&instance.endpoint) == Some(peer.worker.index)
    })
}

/// A kind of path to one peer, and its failures.
struct Candidate {
    kind: TransportKind,
    retry_at: Instant,
    retry_delay: Duration,
    last_error: Option<ReceiveError>,
}

impl Candidate {
    fn new(kind: TransportKind) -> Self {
        Self {
            kind,
            retry_at: Instant::now(),
            retry_delay: MIN_RETRY_DELAY,
            last_error: None,
        }
    }

    fn record_failure(&mut self, peer: &WorkerId, connection: &Connection, error: ReceiveError) {
        // The path has worked for long since its last retry.
        if self.retry_at.elapsed() > MAX_RETRY_DELAY {
            *self = Self::new(self.kind);
        }
        self.retry_at = Instant::now() + self.retry_delay;
        let max_delay = if self.kind.is_tcp() {
            MAX_TCP_RETRY_DELAY
        } else {
            MAX_RETRY_DELAY
        };
        self.retry_delay = max_delay.min(2 * self.retry_delay);

        let path = path_label(&connection.devices, self.kind);
        let is_pool = connection.devices.is_pool();
        // This is normal between containers, and the log line of the next path names the remedy.
        if is_pool && matches!(error, ReceiveError::Path(DirectError::Import(_))) {
            return tracing::debug!(%peer, %path, %error, "cannot map a peer's KV pool");
        }

        metrics::counter!(Metric::TransferPathFailures.name(), "transport" => path).increment(1);
        let is_new = self.last_error.as_ref() != Some(&error);
        if is_new && is_pool {
            tracing::warn!(%peer, %path, %error, "KV path failed; using the next path or recomputing");
        } else if is_new {
            tracing::warn!(%peer, %path, %error, "direct KV path failed; using the next path or host memory");
        }
        self.last_error = Some(error);
    }
}

/// Lists the workers that a router may ask to prefill for `local`.
fn prefill_peers(snapshot: &Snapshot, local: &WorkerId, layout_digest: u64) -> Vec<TransferPeer> {
    let role = |instance: &Instance| Some(WorkerStatus::decode(&instance.status).ok()?.role);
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
