//! The transfer agent's transports, the local KV pools registered with them, and cached sessions to
//! peers.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use itertools::Itertools;
use ractor::{ActorRef, RpcReplyPort};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskSpawner;
use starling_kv_transport::{
    Fabric, FabricConfig, GrantToken, HostId, RegionDescriptor, RegionId, Session, TransferError,
    TransportKind, TransportPreference,
};

use super::connector::KvConnector;
use super::message::{AgentMsg, OpenProducer};

/// Size at which the session cache is cleared. Transfers in progress keep their sessions.
const MAX_SESSIONS: usize = 1_024;

/// How long an unused session stays cached. A shared-memory session maps the peer's whole pool, and
/// so keeps the pool allocated after its worker has stopped.
const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(300);

struct CachedSession {
    session: Arc<Session>,
    last_used: Instant,
}

pub(super) struct DataPlane {
    pub(super) fabric: Arc<Fabric>,
    /// Registered pools. A connector lives as long as its worker or any of its leases.
    regions: Vec<(Weak<KvConnector>, RegionId)>,
    /// Peers' read requests that are waiting for a local pool to be registered. Bounded by the
    /// semaphore permit that each holds.
    deferred: Vec<OpenProducer>,
    sessions: HashMap<(HostId, RegionId), CachedSession>,
}

impl DataPlane {
    pub(super) fn start(
        mesh: &Mesh,
        preference: &TransportPreference,
    ) -> Result<Self, TransferError> {
        Ok(Self {
            fabric: Arc::new(start_fabric(mesh, preference)?),
            regions: Vec::new(),
            deferred: Vec::new(),
            sessions: HashMap::new(),
        })
    }

    /// Returns the ID of a local KV pool, or `None` if the pool is not registered yet.
    pub(super) fn region_id(&self, kv: &Arc<KvConnector>) -> Option<RegionId> {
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
            let result = tokio::task::spawn_blocking(move || fabric.register(&pool))
                .await
                .unwrap_or_else(|error| Err(TransferError::Local(error.to_string())));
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
        kv: &Arc<KvConnector>,
        id: Option<RegionId>,
    ) -> Vec<OpenProducer> {
        self.regions.extend(id.map(|id| (Arc::downgrade(kv), id)));
        self.deferred
            .extract_if(.., |open| Arc::ptr_eq(&open.kv, kv))
            .collect()
    }

    /// Replies with a cached session, or connects on a blocking thread and reports the new session
    /// to `agent`.
    pub(super) fn connect(
        &mut self,
        peer: RegionDescriptor,
        reply: RpcReplyPort<Result<Arc<Session>, TransferError>>,
        tasks: &TaskSpawner,
        agent: ActorRef<AgentMsg>,
    ) {
        let region = peer.region;
        if let Some(cached) = self.sessions.get_mut(&(peer.host, region)) {
            cached.last_used = Instant::now();
            reply.send(Ok(cached.session.clone())).ok();
            return;
        }
        let fabric = self.fabric.clone();
        tasks.spawn(async move {
            let connected =
                tokio::task::spawn_blocking(move || fabric.connect_fastest(&peer).map(Arc::new))
                    .await;
            let connected =
                connected.unwrap_or_else(|error| Err(TransferError::Local(error.to_string())));
            if let Ok(session) = &connected {
                tracing::info!(transport = %session.kind(), "opened KV transport session to peer");
                let session = session.clone();
                let message = AgentMsg::Connected { region, session };
                agent.send_message(message).ok();
            }
            reply.send(connected).ok();
        });
    }

    pub(super) fn cache_session(&mut self, region: RegionId, session: Arc<Session>) {
        if self.sessions.len() >= MAX_SESSIONS {
            self.sessions.clear();
        }
        let key = (session.peer(), region);
        let last_used = Instant::now();
        self.sessions
            .insert(key, CachedSession { session, last_used });
    }

    /// Releases expired grants, idle sessions and the pools of stopped workers.
    pub(super) fn sweep(&mut self, now: Instant) {
        self.fabric.grants().remove_expired(now);
        self.sessions
            .retain(|_, cached| now < cached.last_used + SESSION_IDLE_TIMEOUT);
        for (_, id) in self
            .regions
            .extract_if(.., |(kv, _)| kv.strong_count() == 0)
        {
            let fabric = self.fabric.clone();
            tokio::task::spawn_blocking(move || fabric.deregister(id));
        }
    }

    pub(super) fn evict_session(&mut self, host: HostId, region: RegionId) {
        self.sessions.remove(&(host, region));
    }
}

/// Starts the transports on the mesh address, or on all interfaces if that address cannot be bound.
fn start_fabric(mesh: &Mesh, preference: &TransportPreference) -> Result<Fabric, TransferError> {
    let config = FabricConfig {
        epoch: mesh.incarnation().0,
        advertise: Some(mesh.address().ip()),
        transports: preference.kinds(mesh.address().ip().is_loopback()),
        ucx: preference.ucx.clone(),
        ..FabricConfig::new(HostId(rand::random()), GrantToken(rand::random()))
    };
    let ucx_requested = config.transports.contains(&TransportKind::Ucx);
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
        Ok(version) => tracing::info!(version, "UCX is available for KV transfer"),
        Err(reason) if ucx_requested && preference.forced.is_some() => {
            tracing::warn!(
                reason,
                "UCX is unavailable and no other KV transport is enabled"
            )
        }
        Err(reason) if ucx_requested => tracing::info!(
            reason,
            "UCX is unavailable; falling back to other KV transports"
        ),
        Err(_) => {}
    }
    Ok(fabric)
}

#[cfg(test)]
mod tests {
    use starling_kv_transport::PROBE_REGION;

    use super::*;

    #[test]
    fn idle_sessions_are_closed() {
        let mut config = FabricConfig::new(HostId(rand::random()), GrantToken(rand::random()));
        config.transports = vec![TransportKind::Mem];
        let fabric = Arc::new(Fabric::start(config).unwrap());
        let peer = fabric.describe(PROBE_REGION, 0).unwrap();
        let session = Arc::new(fabric.connect_fastest(&peer).unwrap());
        let mut data_plane = DataPlane {
            fabric,
            regions: Vec::new(),
            deferred: Vec::new(),
            sessions: HashMap::new(),
        };
        data_plane.cache_session(peer.region, session.clone());
        data_plane.sweep(Instant::now());
        assert_eq!(Arc::strong_count(&session), 2);
        data_plane.sweep(Instant::now() + SESSION_IDLE_TIMEOUT);
        assert_eq!(Arc::strong_count(&session), 1);
    }
}
