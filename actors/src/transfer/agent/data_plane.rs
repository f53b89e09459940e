//! The agent's transports, registered KV pools and cached sessions.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::net::SocketAddr;
use std::sync::Arc;

use ractor::ActorRef;
use ractor::RpcReplyPort;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Tasks;
use starling_engine::backend::KvMemory;
use starling_kv_transport::Descriptor;
use starling_kv_transport::Fabric;
use starling_kv_transport::FabricConfig;
use starling_kv_transport::GrantToken;
use starling_kv_transport::HostId;
use starling_kv_transport::Region;
use starling_kv_transport::RegionId;
use starling_kv_transport::Session;
use starling_kv_transport::TransferError;
use starling_kv_transport::TransportKind;
use starling_kv_transport::Ways;

use super::message::AgentMsg;

/// Size at which the session cache is cleared. Leases keep the sessions that they are using.
const SESSIONS_MAX: usize = 1_024;

pub(super) struct AgentFace {
    pub(super) fabric: Arc<Fabric>,
    regions: Vec<(Region, RegionId)>,
    sessions: HashMap<(HostId, RegionId), Arc<Session>>,
}

impl AgentFace {
    pub(super) fn start(mesh: &Mesh, ways: &Ways) -> Result<Self, TransferError> {
        Ok(Self { fabric: Arc::new(start_fabric(mesh, ways)?), regions: Vec::new(), sessions: HashMap::new() })
    }

    /// Returns the descriptor of a local KV pool, registering the pool on first use.
    pub(super) fn describe(&mut self, memory: &KvMemory, layout: u64) -> Result<Descriptor, TransferError> {
        if let Some((_, id)) = self.regions.iter().find(|(region, _)| region.same(&memory.region)) {
            return self.fabric.describe(*id, layout);
        }
        let id = self.fabric.register(&memory.region)?;
        self.regions.push((memory.region.clone(), id));
        self.fabric.describe(id, layout)
    }

    /// Replies with a cached session, or connects on a blocking thread and reports the new session to `agent`.
    pub(super) fn connect(
        &self,
        peer: Descriptor,
        reply: RpcReplyPort<Result<Arc<Session>, TransferError>>,
        tasks: &Tasks,
        agent: ActorRef<AgentMsg>,
    ) {
        let region = peer.region;
        if let Some(session) = self.sessions.get(&(peer.host, region)) {
            reply.send(Ok(session.clone())).ok();
            return;
        }
        let fabric = self.fabric.clone();
        tasks.spawn(async move {
            let connected = tokio::task::spawn_blocking(move || fabric.choose(&peer).map(Arc::new)).await;
            let connected = connected.unwrap_or_else(|error| Err(TransferError::Local(error.to_string())));
            if let Ok(session) = &connected {
                tracing::info!(transport = %session.kind(), "a way to another worker's memory");
                agent.send_message(AgentMsg::Connected { region, session: session.clone() }).ok();
            }
            reply.send(connected).ok();
        });
    }

    pub(super) fn cache_session(&mut self, region: RegionId, session: Arc<Session>) {
        if self.sessions.len() >= SESSIONS_MAX {
            self.sessions.clear();
        }
        self.sessions.insert((session.peer(), region), session);
    }

    pub(super) fn evict_session(&mut self, host: HostId, region: RegionId) {
        self.sessions.remove(&(host, region));
    }
}

/// The data plane on the address of the mesh, or on all addresses where that one is not this machine's own.
fn start_fabric(mesh: &Mesh, ways: &Ways) -> Result<Fabric, TransferError> {
    let config = FabricConfig {
        epoch: mesh.incarnation().0,
        advertise: Some(mesh.address().ip()),
        transports: ways.kinds(mesh.address().ip().is_loopback()),
        ucx: ways.ucx.clone(),
        ..FabricConfig::new(HostId(rand::random()), GrantToken(rand::random()))
    };
    let listen = SocketAddr::new(mesh.address().ip(), 0);
    let asked = config.transports.contains(&TransportKind::Ucx);
    let fabric = Fabric::start(FabricConfig { listen: Some(listen), ..config.clone() }).or_else(|_| {
        let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        Fabric::start(FabricConfig { listen: Some(any), ..config })
    })?;
    match fabric.ucx() {
        Ok(version) => tracing::info!(version, "KV blocks can move through UCX"),
        Err(reason) if asked && ways.only.is_some() => {
            tracing::warn!(reason, "no UCX here, and nothing else is allowed")
        }
        Err(reason) if asked => tracing::info!(reason, "no UCX here; KV blocks move without it"),
        Err(_) => {}
    }
    Ok(fabric)
}
