//! A connection to a sender, and the paths over which its slices can be fetched.

pub(super) mod table;

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use starling_cluster::limits::upload_time;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream};
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};
use starling_kv_direct::{
    ConnectionId, DirectError, Handshake, Plan, RankOffer, RankPair, SliceClient, TcpOffer,
    read_boot_id,
};
use starling_kv_transport::{HeldBlocks, TransportKind};
use starling_protocol::disagg::DirectPath;
use tokio::time::timeout;

use super::devices::{EngineDevices, RunningDevices};
use super::outcome::TransferOutcome;
use super::receiver::{Fetcher, InboundTransfer, ReceiveError, TransferStats};
use super::wire::{
    BlockQuery, BlocksRequest, Offer, PathChoice, ProbePurpose, ProbeRequest, TransferPeer,
    TransferRequest,
};
use crate::transfer::encoding::encode;

/// A healthy sender accepts or rejects a transfer immediately, so a longer wait means it is frozen.
const OPEN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Covers starting the sender's devices, or mapping its memory.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// A measurement aims to take this long, which hides the cost of its first message.
const MEASUREMENT_TIME: Duration = Duration::from_millis(30);
const MAX_MEASUREMENT_ROUNDS: f64 = 32.0;

/// Names a transport between engines.
pub(super) fn direct_path(kind: TransportKind) -> DirectPath {
    match kind {
        TransportKind::Ucx => DirectPath::Ucx,
        _ => DirectPath::Ipc,
    }
}

/// Returns the name of a path to `devices` in metrics and logs.
pub(super) fn path_label(devices: &RunningDevices, kind: TransportKind) -> &'static str {
    if devices.is_pool() {
        kind.name()
    } else {
        direct_path(kind).label()
    }
}

/// The endpoint of a sender.
#[derive(Clone)]
pub(super) struct SenderAddress {
    pub(super) mesh: Mesh,
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) endpoint: EndpointName,
}

impl SenderAddress {
    /// Returns the TLS handshake of data connections, which accepts only the sender's node.
    fn handshake(&self) -> Handshake {
        let tls = self.mesh.tls().clone();
        let node = self.node.clone();
        Handshake::new(move |socket| tls.connect_bulk(socket, &node))
    }

    async fn open(
        &self,
        context: Context,
        request: &TransferRequest,
        limit: Duration,
    ) -> Result<OpenedStream, ReceiveError> {
        let body = encode(request);
        let limit = limit + upload_time(body.len());
        let opening = self
            .mesh
            .open(&self.node, self.incarnation, &self.endpoint, context, body);
        let opened = timeout(limit, opening).await;
        opened
            .map_err(|_| ReceiveError::Peer(TransferOutcome::PeerLost))?
            .map_err(|error| ReceiveError::Refused(error.to_string()))
    }
}

/// A sender's offer, and the local devices that fetch from it.
pub(super) struct Connection {
    sender: SenderAddress,
    pub(super) devices: RunningDevices,
    pub(super) offer: Offer,
}

impl Connection {
    /// Also returns a future that resolves when either side's devices are gone. The caller must then
    /// drop all paths, because a dead engine's GPU memory is not freed while they map it.
    pub(super) async fn open(
        sender: SenderAddress,
        local: &EngineDevices,
    ) -> Result<(Self, impl Future<Output = ()> + Send + use<>), ReceiveError> {
        let devices = local.running().await?;
        let context = Context::subscription(RequestId::default());
        let mut stream = sender
            .open(
                context,
                &TransferRequest::Connect(local.cache.layout_digest),
                CONNECT_TIMEOUT,
            )
            .await?;
        // The error is dropped, because it may quote the offer.
        let offer = starling_codec::decode(&stream.reply)
            .map_err(|_| ReceiveError::Peer(TransferOutcome::Failed))?;

        let local = devices.clone();
        let closed = async move {
            tokio::select! {
                biased;
                _ = stream.rx.recv() => drop(stream),
                () = local.any_stopped() => {}
            }
        };
        Ok((
            Self {
                sender,
                devices,
                offer,
            },
            closed,
        ))
    }

    fn is_on_this_machine(&self) -> bool {
        self.offer.boot_id.is_some() && self.offer.boot_id == read_boot_id()
    }

    /// Returns why one side of a connection between pools has no UCX.
    fn ucx_error(&self) -> Option<String> {
        let local = self.devices.handles.first()?.offer.ucx_error();
        let remote = self.offer.ranks.first()?.ucx_error();
        local
            .map(str::to_owned)
            .or_else(|| Some(format!("on the peer, {}", remote?)))
    }

    /// Returns the `allowed` transports that can lead to this sender.
    pub(super) fn candidates(&self, allowed: &[TransportKind]) -> Vec<TransportKind> {
        let is_this_node = self.sender.node == *self.sender.mesh.node();
        let is_mappable = self.offer.ranks.iter().all(RankOffer::is_mappable);
        let is_encrypted = self.offer.tcp.as_ref().map(TcpOffer::is_encrypted);

        let can_connect = |kind: &TransportKind| match kind {
            TransportKind::Mem => is_mappable && is_this_node,
            TransportKind::Shm => is_mappable && !is_this_node && self.is_on_this_machine(),
            // Between engines, the attempt reports what is missing.
            TransportKind::Ucx => !self.devices.is_pool() || self.ucx_error().is_none(),
            TransportKind::Tcp => is_encrypted == Some(true),
            TransportKind::TcpPlaintext => is_encrypted == Some(false),
            TransportKind::Unknown => false,
        };
        allowed.iter().copied().filter(can_connect).collect()
    }

    /// Says what would be faster than `kind`, and how to get it.
    pub(super) fn faster_alternative(&self, kind: TransportKind) -> Option<String> {
        kind.is_tcp().then(|| match self.ucx_error() {
            _ if self.is_on_this_machine() => {
                "shm, with --kv-transport auto on nodes that share a user and a PID namespace"
                    .to_owned()
            }
            Some(reason) => format!("ucx over RDMA, but {reason}"),
            None => "ucx, which takes over if RDMA connects the two machines".to_owned(),
        })
    }

    /// Connects each of `pairs` over `kind`. Between engines, checks that a pattern in pages of
    /// `page_bytes` arrives intact. A device must be the target of only one probe at a time.
    pub(super) async fn open_path(
        &self,
        kind: TransportKind,
        pairs: Vec<RankPair>,
        page_bytes: u32,
    ) -> Result<Path, ReceiveError> {
        let path_id = rand::random();
        let fetcher = match self.offer.tcp.clone().filter(|_| kind.is_tcp()) {
            Some(offer) => {
                let client = SliceClient::connect(offer, self.sender.handshake()).await?;
                Fetcher::Tcp(Arc::new(client))
            }
            None => Fetcher::Devices(ConnectionId(path_id)),
        };
        let path = Path {
            sender: self.sender.clone(),
            devices: self.devices.clone(),
            fetcher,
            choice: PathChoice {
                offer_id: self.offer.id,
                transport: kind,
                path_id,
            },
            pairs,
            page_bytes,
        };

        if let Fetcher::Devices(id) = path.fetcher {
            try_join_all(path.pairs.iter().map(|pair| self.connect(id, kind, *pair))).await?;
        }
        if !self.devices.is_pool() {
            path.probe(ProbePurpose::Verify).await?;
        }
        Ok(path)
    }

    /// Lets each local device write to the ranks that replicate it under `plan`.
    pub(super) async fn map_replicas(&self, plan: &Arc<Plan>) -> Result<(), ReceiveError> {
        let mapping = try_join_all(self.devices.handles.iter().map(|device| {
            let plan = plan.clone();
            device.run(CONNECT_TIMEOUT, move |worker| worker.map_replicas(&plan))
        }));
        mapping.await?;
        Ok(())
    }

    async fn connect(
        &self,
        id: ConnectionId,
        kind: TransportKind,
        pair: RankPair,
    ) -> Result<(), DirectError> {
        let offer = self.offer.ranks.get(pair.source).cloned();
        let offer = offer.ok_or(DirectError::LayoutMismatch)?;

        let connected =
            self.devices
                .get(pair.target)?
                .run(CONNECT_TIMEOUT, move |worker| match kind {
                    TransportKind::Ucx => worker.connect_ucx(id, pair.source, &offer),
                    _ => worker.connect_ipc(id, pair.source, &offer),
                });
        connected.await
    }
}

/// A tested way to fetch a sender's slices. Dropping it releases its mappings and endpoints.
pub(super) struct Path {
    sender: SenderAddress,
    pub(super) devices: RunningDevices,
    fetcher: Fetcher,
    choice: PathChoice,
    pairs: Vec<RankPair>,
    page_bytes: u32,
}

impl Path {
    pub(super) fn kind(&self) -> TransportKind {
        self.choice.transport
    }

    pub(super) fn label(&self) -> &'static str {
        path_label(&self.devices, self.kind())
    }

    /// Returns the bandwidth from pages to pages, over all ranks together, in bytes per second. A
    /// device must be the target of only one probe at a time.
    pub(super) async fn measure(&self) -> Result<f64, ReceiveError> {
        let first = self.probe(ProbePurpose::Measure { num_rounds: 1 }).await?;
        let num_rounds = MEASUREMENT_TIME.div_duration_f64(first.busy_time);
        let num_rounds = num_rounds.clamp(1.0, MAX_MEASUREMENT_ROUNDS) as u8;

        // Contention can only slow a probe down.
        let second = self.probe(ProbePurpose::Measure { num_rounds }).await?;
        Ok(first.bytes_per_second().max(second.bytes_per_second()))
    }

    async fn probe(&self, purpose: ProbePurpose) -> Result<TransferStats, ReceiveError> {
        let request = TransferRequest::Probe(ProbeRequest {
            choice: self.choice,
            pairs: self.pairs.clone(),
            page_bytes: self.page_bytes,
            purpose,
        });
        let context = Context::new(RequestId::default(), PROBE_TIMEOUT);
        let stream = self.sender.open(context, &request, CONNECT_TIMEOUT).await?;

        let plan = Arc::new(Plan::probe(&self.pairs, self.page_bytes));
        let blocks = Plan::probe_blocks(purpose.num_rounds());
        let mut transfer =
            InboundTransfer::new(&self.devices, self.fetcher.clone(), plan, blocks, None);
        transfer.receive(stream, drop).await?;
        Ok(transfer.stats)
    }

    /// Prepares a transfer that fills `held`.
    pub(super) fn new_transfer(
        &self,
        plan: Arc<Plan>,
        held: Arc<dyn HeldBlocks>,
    ) -> InboundTransfer {
        InboundTransfer::new(
            &self.devices,
            self.fetcher.clone(),
            plan,
            held.blocks(),
            Some(held),
        )
    }

    /// Asks the sender for the blocks of `transfer`.
    pub(super) async fn request_blocks(
        &self,
        transfer: &InboundTransfer,
        receiver: TransferPeer,
        query: BlockQuery,
        context: Context,
    ) -> Result<OpenedStream, ReceiveError> {
        let request = TransferRequest::Blocks(Box::new(BlocksRequest {
            choice: self.choice,
            receiver,
            query,
            layout: self.devices.cache.layout.clone(),
            wanted: transfer.wanted.clone(),
        }));
        self.sender.open(context, &request, OPEN_TIMEOUT).await
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        let Fetcher::Devices(id) = self.fetcher else {
            return;
        };
        for device in self.devices.handles.iter() {
            device.thread.submit(move |worker| worker.disconnect(id));
        }
    }
}
