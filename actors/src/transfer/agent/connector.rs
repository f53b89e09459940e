//! Handles that connect workers to the transfer agent. They remain valid across agent restarts.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ractor::RpcReplyPort;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::Handle;
use starling_cluster::supervision::Unavailable;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_engine::backend::KvMemory;
use starling_kv::layout::KvLayout;
use starling_kv::offload::TierReader;
use starling_kv_transport::Descriptor;
use starling_kv_transport::Session;
use starling_kv_transport::TransferError;
use starling_kv_transport::Ways;
use starling_protocol::disagg::KvLink;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;

use crate::engine_handle::blocks::Blocks;
use crate::engine_handle::blocks::Place;
use crate::engine_handle::handle::Port;
use crate::transfer::lease::Party;
use crate::transfer::lease::consumer::Wanted;
use crate::transfer::lease::producer::Asked;
use super::lease_guards::ConsumerLease;
use super::lease_guards::ProducerLease;
use super::message::AgentMsg;

/// Assumed bandwidth before the first transfer, in bytes per second: about 10 Gbit/s.
const RATE_PRIOR: f64 = 1e9;

/// Leases per KV pool, including those whose open or close message is still queued.
const LEASE_PERMITS: usize = 4_096;

/// Concurrent reads of offloaded prefixes per KV pool.
const RAISES: usize = 8;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The agent's configuration and address.
pub(crate) struct AgentShared {
    pub(super) mesh: Mesh,
    pub(super) ways: Ways,
    /// Most recently measured bandwidth in bytes per second, as `f64` bits.
    rate: AtomicU64,
    handle: Handle<AgentMsg>,
}

impl AgentShared {
    pub(crate) fn new(mesh: &Mesh, ways: Ways) -> Arc<Self> {
        Arc::new(Self { mesh: mesh.clone(), ways, rate: AtomicU64::new(RATE_PRIOR.to_bits()), handle: Handle::new() })
    }

    pub(crate) fn handle(&self) -> &Handle<AgentMsg> {
        &self.handle
    }

    /// Records a bandwidth measurement in bytes per second.
    pub(crate) fn learn(&self, rate: f64) {
        self.rate.store(rate.to_bits(), Ordering::Relaxed);
    }

    /// Returns a session to a peer's KV pool.
    pub(crate) async fn session(&self, peer: Descriptor) -> Result<Arc<Session>, TransferError> {
        let connected = self.call(|reply| AgentMsg::Connect { peer: Box::new(peer), reply }).await;
        connected.map_err(|error| TransferError::Local(error.to_string()))?
    }

    pub(super) fn cast(&self, message: AgentMsg) {
        // A stopped agent has already dropped the state that the message refers to.
        self.handle.cast(message).ok();
    }

    pub(super) async fn call<T: Send + 'static>(
        &self,
        message: impl FnOnce(RpcReplyPort<T>) -> AgentMsg,
    ) -> Result<T, Unavailable> {
        self.handle.call(message, CALL_TIMEOUT).await
    }
}

/// Connects one engine's KV pool to the agent. A restarted worker creates a new connector.
pub(crate) struct KvFace {
    pub(crate) party: Party,
    /// As in [`Place`].
    pub(crate) layout: u64,
    pub(crate) shape: Option<KvLayout>,
    pub(crate) numbers: u64,
    pub(crate) memory: KvMemory,
    pub(crate) lower: Option<TierReader>,
    /// Limits concurrent reads of offloaded prefixes.
    pub(crate) raises: Semaphore,
    pub(crate) port: Arc<Port>,
    pub(crate) agent: Arc<AgentShared>,
    lease_permits: Arc<Semaphore>,
}

impl KvFace {
    pub(crate) fn new(party: Party, place: Place, port: Arc<Port>, agent: Arc<AgentShared>) -> Self {
        let Place { layout, shape, numbers, memory, lower } = place;
        let raises = Semaphore::new(RAISES);
        let lease_permits = Arc::new(Semaphore::new(LEASE_PERMITS));
        Self { party, layout, shape, numbers, memory, lower, raises, port, agent, lease_permits }
    }

    /// Returns the expected speed of transfers into this pool.
    pub(crate) fn link(&self) -> KvLink {
        let rate = f64::from_bits(self.agent.rate.load(Ordering::Relaxed));
        KvLink { block_bytes: self.memory.block_bytes, bytes_per_ms: rate / 1e3 }
    }

    /// Opens a producer lease for a peer's request.
    pub(crate) async fn open(self: &Arc<Self>, request: Asked) -> Result<ProducerLease, Fault> {
        let permit = self.lease_permit()?;
        let request = Box::new(request);
        self.agent.call(|reply| AgentMsg::OpenProducer { kv: self.clone(), request, permit, reply }).await?
    }

    /// Opens a consumer lease. `reserved` must hold the slots listed in `wanted`.
    pub(crate) async fn want(self: &Arc<Self>, wanted: Wanted, reserved: Blocks) -> Result<ConsumerLease, Fault> {
        let permit = self.lease_permit()?;
        Ok(self.agent.call(|reply| AgentMsg::OpenConsumer { kv: self.clone(), wanted, reserved, permit, reply }).await?)
    }

    fn lease_permit(&self) -> Result<OwnedSemaphorePermit, Fault> {
        let permit = self.lease_permits.clone().try_acquire_owned();
        permit.map_err(|_| Fault::new(FaultKind::Overloaded, "too many open KV transfer leases"))
    }
}
