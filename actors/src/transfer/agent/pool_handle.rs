//! Handles that connect workers to the transfer agent. They remain valid across agent restarts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ractor::RpcReplyPort;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{ActorUnavailable, Handle, SupervisorHandle};
use starling_cluster::transport::stream::RpcError;
use starling_kv_transport::{RegionDescriptor, Session, TransferError, TransportPreference};
use starling_protocol::disagg::KvTransferRate;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::lease_guards::{ConsumerLease, ProducerLease};
use super::message::{AgentMsg, OpenProducer};
use crate::engine_handle::block_guards::{BlockGuard, KvPoolInfo};
use crate::engine_handle::handle::EngineHandle;
use crate::transfer::inflight_pulls::InflightPulls;
use crate::transfer::lease::TransferPeer;
use crate::transfer::lease::consumer::ConsumerLeaseSpec;
use crate::transfer::lease::producer::LeaseRequest;

/// Assumed bandwidth before the first transfer, in bytes per second: about 10 Gbit/s.
const DEFAULT_BANDWIDTH: f64 = 1e9;

/// TTL of a bandwidth measurement below the default. A low estimate must expire, because it
/// prevents the transfers that would correct it.
const LOW_BANDWIDTH_TTL: Duration = Duration::from_secs(30);

/// Maximum concurrent leases (one per inbound or outbound transfer) per KV pool, including those
/// whose open or close message is still in the agent's mailbox.
const MAX_LEASES: usize = 4_096;

/// Concurrent reads of offloaded prefixes per KV pool.
const MAX_CONCURRENT_ONBOARDS: usize = 8;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

struct BandwidthSample {
    bytes_per_second: f64,
    measured_at: Instant,
}

impl BandwidthSample {
    fn new(bytes_per_second: f64) -> Self {
        Self {
            bytes_per_second,
            measured_at: Instant::now(),
        }
    }

    fn estimate(&self, now: Instant) -> f64 {
        if now < self.measured_at + LOW_BANDWIDTH_TTL {
            self.bytes_per_second
        } else {
            self.bytes_per_second.max(DEFAULT_BANDWIDTH)
        }
    }
}

/// The agent's configuration and address.
pub(crate) struct TransferAgentHandle {
    pub(super) mesh: Mesh,
    pub(crate) transports: TransportPreference,
    /// Supervises the agent, and the transfer actors of the workers' devices.
    pub(crate) supervisor: SupervisorHandle,
    bandwidth: Mutex<BandwidthSample>,
    handle: Handle<AgentMsg>,
}

impl TransferAgentHandle {
    pub(crate) fn new(
        mesh: &Mesh,
        supervisor: &SupervisorHandle,
        transports: TransportPreference,
    ) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            transports,
            supervisor: supervisor.clone(),
            bandwidth: Mutex::new(BandwidthSample::new(DEFAULT_BANDWIDTH)),
            handle: Handle::new(),
        })
    }

    pub(crate) fn handle(&self) -> &Handle<AgentMsg> {
        &self.handle
    }

    /// Records a bandwidth measurement in bytes per second.
    pub(crate) fn record_bandwidth(&self, bandwidth: f64) {
        *self.bandwidth.lock() = BandwidthSample::new(bandwidth);
    }

    /// Returns the session to `peer`'s KV pool, connecting if there is none.
    pub(crate) async fn session(
        &self,
        peer: TransferPeer,
        pool: RegionDescriptor,
    ) -> Result<Arc<Session>, TransferError> {
        let pool = Box::new(pool);
        let attempt = self.call(|reply| AgentMsg::Connect { peer, pool, reply });
        let mut attempt = attempt.await.map_err(|_| TransferError::Stopped)?;

        // The attempt has its own deadline.
        let result = attempt.wait_for(Option::is_some).await;
        let result = result.ok().and_then(|result| result.clone());
        result.unwrap_or(Err(TransferError::Stopped))
    }

    pub(super) fn cast(&self, message: AgentMsg) {
        // A stopped agent has already dropped the state that the message refers to.
        self.handle.cast(message).ok();
    }

    pub(super) async fn call<T: Send + 'static>(
        &self,
        message: impl FnOnce(RpcReplyPort<T>) -> AgentMsg,
    ) -> Result<T, ActorUnavailable> {
        self.handle.call(message, CALL_TIMEOUT).await
    }
}

/// Connects one engine's KV pool to the agent. A restarted worker creates a new handle.
pub(crate) struct KvPoolHandle {
    pub(crate) peer_id: TransferPeer,
    pub(crate) pool: KvPoolInfo,
    /// Limits concurrent reads of offloaded prefixes.
    pub(crate) onboard_permits: Semaphore,
    pub(crate) inflight_pulls: InflightPulls,
    pub(crate) engine: Arc<EngineHandle>,
    pub(crate) agent: Arc<TransferAgentHandle>,
    lease_permits: Arc<Semaphore>,
}

impl KvPoolHandle {
    pub(crate) fn new(
        peer_id: TransferPeer,
        pool: KvPoolInfo,
        engine: Arc<EngineHandle>,
        agent: Arc<TransferAgentHandle>,
    ) -> Self {
        Self {
            peer_id,
            pool,
            inflight_pulls: InflightPulls::default(),
            onboard_permits: Semaphore::new(MAX_CONCURRENT_ONBOARDS),
            engine,
            agent,
            lease_permits: Arc::new(Semaphore::new(MAX_LEASES)),
        }
    }

    /// Returns the expected speed of transfers through this pool into the engine.
    pub(crate) fn link_estimate(&self) -> KvTransferRate {
        let mut bandwidth = self.agent.bandwidth.lock().estimate(Instant::now());

        // A block in a host cache is loaded only after the last has arrived.
        let tiers = self
            .engine
            .tier_stats
            .borrow()
            .filter(|_| self.pool.is_host_cache);
        if let Some(load_bandwidth) = tiers.and_then(|tiers| tiers.host.bytes_per_second) {
            bandwidth = (bandwidth.recip() + load_bandwidth.recip()).recip();
        }

        KvTransferRate {
            block_bytes: self.pool.memory.block_bytes,
            bytes_per_ms: bandwidth / 1e3,
        }
    }

    /// Opens a lease under which a peer reads blocks from this pool.
    pub(crate) async fn open_producer_lease(
        self: &Arc<Self>,
        request: LeaseRequest,
    ) -> Result<ProducerLease, RpcError> {
        let permit = self.lease_permit()?;
        let open = |reply| {
            AgentMsg::OpenProducer(OpenProducer {
                kv: self.clone(),
                request: Box::new(request),
                permit,
                reply,
            })
        };
        self.agent.call(open).await?
    }

    /// Opens a lease for pulling a peer's blocks into this pool. `reserved` must hold the
    /// destination blocks listed in `spec`.
    pub(crate) async fn open_consumer_lease(
        self: &Arc<Self>,
        spec: ConsumerLeaseSpec,
        reserved: BlockGuard,
    ) -> Result<ConsumerLease, RpcError> {
        let permit = self.lease_permit()?;
        let open = |reply| AgentMsg::OpenConsumer {
            kv: self.clone(),
            spec,
            reserved,
            permit,
            reply,
        };
        Ok(self.agent.call(open).await?)
    }

    fn lease_permit(&self) -> Result<OwnedSemaphorePermit, RpcError> {
        let permit = self.lease_permits.clone().try_acquire_owned();
        permit.map_err(|_| RpcError::overloaded("too many open KV transfer leases"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_transfer_does_not_disable_transfers_for_good() {
        let sample = BandwidthSample::new(1.0);
        assert_eq!(sample.estimate(sample.measured_at), 1.0);
        assert_eq!(
            sample.estimate(sample.measured_at + LOW_BANDWIDTH_TTL),
            DEFAULT_BANDWIDTH
        );
    }
}
