//! The transfer agent's transports, the local KV pools registered with them, and cached sessions to
//! peers.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use itertools::Itertools;
use ractor::ActorRef;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_kv_direct::has_rdma_device;
use starling_kv_transport::{
    Fabric, FabricConfig, GrantToken, HostId, RegionDescriptor, RegionId, TransferError,
    TransportPreference,
};
use starling_platform::thread::spawn_blocking;
use starling_protocol::endpoints;
use starling_router::catalog::EPOCH_LABEL;
use tokio::sync::watch;
use tokio::time::timeout;

use super::message::{AgentMsg, OpenProducer};
use super::pool_handle::KvPoolHandle;
use super::sessions::{ConnectResult, SessionCache};
use crate::transfer::lease::TransferPeer;

/// Deadline of a connection attempt. Its network waits have shorter ones, but UCX calls and the
/// wait for a blocking thread have none.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct DataPlane {
    mesh: Mesh,
    pub(super) fabric: Arc<Fabric>,
    /// Registered pools. A pool handle lives as long as its worker or any of its leases.
    regions: Vec<(Weak<KvPoolHandle>, RegionId)>,
    /// Peers' read requests that are waiting for a local pool to be registered. Bounded by the
    /// semaphore permit that each holds.
    deferred: Vec<OpenProducer>,
    pub(super) sessions: SessionCache,
}

impl DataPlane {
    pub(super) fn start(
        mesh: &Mesh,
        preference: &TransportPreference,
    ) -> Result<Self, TransferError> {
        Ok(Self {
            mesh: mesh.clone(),
            fabric: Arc::new(start_fabric(mesh, preference)?),
            regions: Vec::new(),
            deferred: Vec::new(),
            sessions: SessionCache::default(),
        })
    }

    /// Returns the ID of a local KV pool, or `None` if the pool is not registered yet.
    pub(super) fn region_id(&self, kv: &Arc<KvPoolHandle>) -> Option<RegionId> {
        let entry = self
            .regions
            .iter()
            .find(|(known, _)| known.as_ptr() == Arc::as_ptr(kv));
        entry.map(|(_, id)| *id)
    }

    /// Defers `open` and registers its pool on a blocking thread. Pinning a large pool for RDMA can
    /// take seconds, during which the agent must keep renewing other leases.
    pub(super) fn start_registration(
        &mut self,
        open: OpenProducer,
        tasks: &TaskSpawner,
        agent: ActorRef<AgentMsg>,
    ) {
        let kv = open.kv.clone();
        let in_progress = self
            .deferred
            .iter()
            .any(|other| Arc::ptr_eq(&other.kv, &kv));

        let fabric = self.fabric.clone();
        let register = async move {
            let pool = kv.pool.memory.region.clone();
            let result = run_blocking(move || fabric.register(&pool)).await;
            agent
                .send_message(AgentMsg::PoolRegistered { kv, result })
                .ok();
        };

        // If the task limit prevents spawning, `open` is dropped with its reply port, so its caller
        // gets an error.
        if in_progress || tasks.spawn(register) {
            self.deferred.push(open);
        }
    }

    /// Records a pool's ID, or `None` if registration failed, and returns the deferred lease
    /// requests.
    pub(super) fn finish_registration(
        &mut self,
        kv: &Arc<KvPoolHandle>,
        id: Option<RegionId>,
    ) -> Vec<OpenProducer> {
        self.regions.extend(id.map(|id| (Arc::downgrade(kv), id)));
        self.deferred
            .extract_if(.., |open| Arc::ptr_eq(&open.kv, kv))
            .collect()
    }

    /// Returns the attempt to connect to `peer`, starting one on a blocking thread if needed.
    pub(super) fn connect(
        &mut self,
        peer: TransferPeer,
        pool: &RegionDescriptor,
        tasks: &TaskSpawner,
    ) -> watch::Receiver<ConnectResult> {
        let worker = peer.worker.clone();
        let start = |attempt: watch::Sender<ConnectResult>| {
            let fabric = self.fabric.clone();
            let pool = pool.clone();
            // A rejected task drops `attempt`, which fails its waiters.
            tasks.spawn(async move {
                let connecting = run_blocking(move || fabric.connect_fastest(&pool));
                let result = timeout(CONNECT_TIMEOUT, connecting).await;
                let result = result.unwrap_or(Err(TransferError::Timeout));

                if let Ok(session) = &result {
                    let transport = session.kind();
                    tracing::info!(%transport, peer = %worker, "opened KV transport session to peer");
                }
                attempt.send_replace(Some(result.map(Arc::new)));
            });
        };

        let epoch = worker_epoch(&self.mesh, &peer);
        self.sessions
            .get_or_connect(Instant::now(), peer, epoch, pool, start)
    }

    /// Releases expired grants, the sessions of idle or dead peers, and the pools of stopped local
    /// workers.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.fabric.grants().remove_expired(now);

        // Comparing with the current membership covers failures, departures and restarts alike,
        // in any order relative to the connection attempt.
        self.sessions.sweep(now, |peer, epoch| {
            let node = self.mesh.check_alive(&peer.worker.node, peer.incarnation);
            node.is_ok() && worker_epoch(&self.mesh, peer) == epoch
        });

        for (_, id) in self
            .regions
            .extract_if(.., |(kv, _)| kv.strong_count() == 0)
        {
            let fabric = self.fabric.clone();
            spawn_blocking(move || fabric.deregister(id));
        }
    }
}

/// Returns the epoch that `peer` advertises, which changes when the worker restarts or is removed.
fn worker_epoch(mesh: &Mesh, peer: &TransferPeer) -> Option<u64> {
    let snapshot = mesh.snapshot();
    let record = &snapshot.node(&peer.worker.node)?.record;
    let instance = record.instance(&endpoints::worker_generate(peer.worker.index))?;
    instance.labels.get(EPOCH_LABEL)?.parse().ok()
}

/// Runs `operation` on a blocking thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    operation: impl FnOnce() -> Result<T, TransferError> + Send + 'static,
) -> Result<T, TransferError> {
    let result = spawn_blocking(operation).await;
    result.unwrap_or(Err(TransferError::Stopped))
}

/// Starts the transports on the mesh address, or on all interfaces if that address cannot be bound.
fn start_fabric(mesh: &Mesh, preference: &TransportPreference) -> Result<Fabric, TransferError> {
    let is_local = mesh.address().ip().is_loopback();
    let config = FabricConfig {
        advertise: Some(mesh.address().ip()),
        transports: preference.kinds(is_local),
        ucx: preference.ucx.clone(),
        ..FabricConfig::new(HostId(rand::random()), GrantToken(rand::random()))
    };

    let start_on = |ip| {
        Fabric::start(FabricConfig {
            listen: Some(SocketAddr::new(ip, preference.port)),
            ..config.clone()
        })
    };
    let fabric =
        start_on(mesh.address().ip()).or_else(|_| start_on(Ipv4Addr::UNSPECIFIED.into()))?;

    let kinds = fabric.kinds();
    tracing::info!(
        transports = %kinds.iter().join(","),
        address = fabric.tcp_address().map(tracing::field::display),
        "started KV transports"
    );
    if let Some(transport) = kinds.iter().find(|kind| kind.is_unencrypted()) {
        tracing::warn!(
            %transport,
            "--allow-unencrypted-kv is set: anyone on the network can read and modify KV blocks"
        );
    }

    match fabric.ucx_version() {
        Ok(version) => tracing::info!(%version, "UCX is available for KV transfer"),
        Err(TransferError::Disabled(_))
            if preference.forced.is_none() && !is_local && has_rdma_device() =>
        {
            tracing::warn!(
                "this machine's RDMA devices are unused because UCX is not encrypted; on a trusted network, pass --allow-unencrypted-kv"
            );
        }
        Err(TransferError::Disabled(_)) => {}
        Err(reason) if preference.forced.is_some() => {
            tracing::warn!(%reason, "UCX is unavailable and no other KV transport is enabled");
        }
        Err(reason) if has_rdma_device() => {
            tracing::warn!(%reason, "this machine's RDMA devices are unused; install UCX with verbs, or correct --ucx-lib and --ucx-tls");
        }
        Err(reason) => {
            tracing::info!(%reason, "UCX is unavailable; falling back to other KV transports");
        }
    }
    Ok(fabric)
}
