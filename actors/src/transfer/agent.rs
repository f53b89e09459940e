//! The transfer agent: one actor per node that admits its outbound transfers, serves the slices of
//! its pools over TCP, and tracks their bandwidth.
//!
//! - **Owns** the node's [open outbound transfers](super::admission) and its TCP server for slices.
//!   The [device actors](super::device_actor) do all other copies.
//! - **Messages:** `Admit`, `Close` and `Measured`. Slices stay on streams.
//! - **Bound:** 1,024 outbound transfers per cache, 128 per peer; 128 handshakes and 4,096
//!   connections.
//! - **A restart loses** the connections and the outbound transfers. Peers connect again.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use itertools::Itertools;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{Handle, SupervisorHandle, TaskOwner};
use starling_cluster::transport::stream::RpcError;
use starling_ids::AttemptId;
use starling_kv_direct::{Handshake, SliceServer, SliceTable, TcpOffer, has_rdma_device};
use starling_kv_transport::{TransportKind, TransportPreference};
use starling_platform::net::TcpListener;
use tokio::sync::watch;

use super::admission::{OpenTransfers, Superseded, TransferKey};

const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// Assumed bandwidth before the first transfer, in bytes per second: about 10 Gbit/s.
const DEFAULT_BANDWIDTH: f64 = 1e9;

/// TTL of a bandwidth measurement below the default. A low estimate must expire, because it
/// prevents the transfers that would correct it.
const LOW_BANDWIDTH_TTL: Duration = Duration::from_secs(30);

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

/// What the workers of a node share for their transfers. It stays valid across agent restarts.
pub(crate) struct TransferAgentHandle {
    pub(crate) actor: Handle<AgentMsg>,
    pub(super) mesh: Mesh,
    pub(super) transports: TransportPreference,
    /// Supervises the agent and the device actors.
    pub(super) supervisor: SupervisorHandle,
    pub(super) slices: Arc<SliceTable>,
    /// `None` unless the agent listens.
    pub(super) tcp_offer: watch::Sender<Option<TcpOffer>>,
    pub(super) num_open_transfers: watch::Sender<usize>,
    bandwidth: watch::Sender<BandwidthSample>,
}

impl TransferAgentHandle {
    pub(crate) fn new(
        mesh: &Mesh,
        supervisor: &SupervisorHandle,
        transports: TransportPreference,
    ) -> Arc<Self> {
        Arc::new(Self {
            actor: Handle::new(),
            mesh: mesh.clone(),
            transports,
            supervisor: supervisor.clone(),
            slices: Arc::default(),
            tcp_offer: watch::Sender::new(None),
            num_open_transfers: watch::Sender::new(0),
            bandwidth: watch::Sender::new(BandwidthSample::new(DEFAULT_BANDWIDTH)),
        })
    }

    /// Lists the transports between pools, in order of preference.
    pub(super) fn pool_transports(&self) -> Vec<TransportKind> {
        self.transports
            .kinds(self.mesh.address().ip().is_loopback())
    }

    /// Lists the transports between engines, in order of preference.
    pub(super) fn direct_transports(&self) -> Vec<TransportKind> {
        // UCX is useful on one machine too, between nodes that cannot see each other's GPUs.
        let mut kinds = self.transports.kinds(false);
        kinds.retain(|kind| match kind {
            TransportKind::Shm => self.transports.forced.is_none(),
            kind => *kind == TransportKind::Ucx,
        });
        kinds
    }

    /// See [`OpenTransfers::admit`].
    pub(super) async fn admit(
        &self,
        key: TransferKey,
        attempt: AttemptId,
    ) -> Result<Admission, RpcError> {
        let build = |reply| AgentMsg::Admit(key, attempt, reply);
        let reply = self.actor.call(build, ADMISSION_TIMEOUT).await;
        reply.map_err(|error| RpcError::unavailable(error.to_string()))?
    }

    /// Records the bandwidth between pools in bytes per second.
    pub(crate) fn record_bandwidth(&self, bandwidth: f64) {
        self.actor.cast(AgentMsg::Measured(bandwidth)).ok();
    }

    pub(crate) fn bandwidth(&self) -> f64 {
        self.bandwidth.borrow().estimate(Instant::now())
    }

    /// Listens on the mesh address, or on all interfaces if that address cannot be bound.
    fn listen(&self) -> io::Result<Option<SliceServer>> {
        let tls = match self.transports.forced {
            None | Some(TransportKind::Tcp) => {
                let tls = self.mesh.tls().clone();
                Some(Handshake::new(move |socket| tls.accept_bulk(socket)))
            }
            Some(TransportKind::TcpPlaintext) => None,
            Some(_) => return Ok(None),
        };

        let ip = self.mesh.address().ip();
        let bind = |ip| TcpListener::bind(SocketAddr::new(ip, self.transports.port));
        let listener = bind(ip).or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into()))?;
        SliceServer::new(listener, ip, tls).map(Some)
    }

    fn log_transports(&self) {
        let kinds = self.pool_transports();
        let address = self.tcp_offer.borrow().as_ref().map(|offer| offer.address);
        tracing::info!(
            transports = %kinds.iter().join(","),
            address = address.map(tracing::field::display),
            "started KV transports"
        );

        let has_remote_peers = !self.mesh.address().ip().is_loopback();
        if let Some(transport) = kinds.iter().find(|kind| kind.is_unencrypted()) {
            tracing::warn!(
                %transport,
                "--allow-unencrypted-kv is set: anyone on the network can read and modify KV blocks"
            );
        } else if self.transports.forced.is_none() && has_remote_peers && has_rdma_device() {
            tracing::warn!(
                "this machine's RDMA devices are unused because UCX is not encrypted; on a trusted network, pass --allow-unencrypted-kv"
            );
        }
    }
}

/// Counts a transfer as open until it is dropped.
pub(crate) struct Admission {
    agent: Handle<AgentMsg>,
    key: TransferKey,
    pub(super) superseded: Superseded,
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.superseded.close();
        self.agent.cast(AgentMsg::Close(self.key.clone())).ok();
    }
}

pub(crate) struct TransferAgent;

pub(crate) enum AgentMsg {
    /// A receiver asks for blocks. The limit on a worker's tasks bounds these.
    Admit(
        TransferKey,
        AttemptId,
        RpcReplyPort<Result<Admission, RpcError>>,
    ),
    /// A transfer has ended or was canceled.
    Close(TransferKey),
    /// A pull has reached this many bytes per second.
    Measured(f64),
}

impl ractor::Message for AgentMsg {}

pub(crate) struct AgentState {
    shared: Arc<TransferAgentHandle>,
    open: OpenTransfers,
    _server: TaskOwner,
}

impl Actor for TransferAgent {
    type Msg = AgentMsg;
    type State = AgentState;
    type Arguments = Arc<TransferAgentHandle>;

    async fn pre_start(
        &self,
        myself: ActorRef<AgentMsg>,
        shared: Arc<TransferAgentHandle>,
    ) -> Result<AgentState, ActorProcessingErr> {
        let server = shared.listen().map_err(|error| {
            let port = shared.transports.port;
            format!("failed to start KV transports (--kv-port {port}): {error}")
        })?;

        let tasks = TaskOwner::new(1, &myself);
        if let Some(server) = server {
            shared.tcp_offer.send_replace(Some(server.offer().clone()));
            tasks.spawner().spawn(server.serve(shared.slices.clone()));
        }

        shared.num_open_transfers.send_replace(0);
        shared.log_transports();
        Ok(AgentState {
            shared,
            open: OpenTransfers::default(),
            _server: tasks,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<AgentMsg>,
        message: AgentMsg,
        state: &mut AgentState,
    ) -> Result<(), ActorProcessingErr> {
        let AgentState { shared, open, .. } = state;
        match message {
            AgentMsg::Admit(key, attempt, reply) => {
                let admission = open
                    .admit(key.clone(), attempt)
                    .map(|superseded| Admission {
                        agent: shared.actor.clone(),
                        key,
                        superseded,
                    });
                // If the caller has left, the dropped guard closes the transfer.
                reply.send(admission).ok();
            }
            AgentMsg::Close(key) => open.close(&key),
            AgentMsg::Measured(bandwidth) => {
                shared
                    .bandwidth
                    .send_replace(BandwidthSample::new(bandwidth));
            }
        }

        shared.num_open_transfers.send_replace(open.len());
        Ok(())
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
