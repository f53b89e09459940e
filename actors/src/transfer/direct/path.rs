//! A connection to a sender, and the paths over which its slices can be fetched.

use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use starling_cluster::limits::upload_time;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream};
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};
use starling_kv_direct::{ConnectionId, DirectError, Plan, RankPair};
use starling_kv_transport::{EngineCache, HeldBlocks, read_boot_id};
use starling_protocol::disagg::DirectPath;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use tokio::time::timeout;

use super::devices::RunningDevices;
use super::receiver::{InboundTransfer, ReceiveError, TransferStats};
use super::wire::{
    DirectPrefillRequest, DirectRequest, Offer, PathChoice, ProbePurpose, ProbeRequest, encode,
};
use crate::transfer::lease::LeaseOutcome;

/// A healthy sender accepts or rejects a transfer immediately, so a longer wait means it is frozen.
const OPEN_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Covers starting the sender's devices, or mapping its memory.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);
/// A measurement aims to take this long, which hides the cost of its first message.
const MEASUREMENT_TIME: Duration = Duration::from_millis(30);
const MAX_MEASUREMENT_ROUNDS: f64 = 32.0;

/// The endpoint of a sender.
#[derive(Clone)]
pub(super) struct SenderAddress {
    pub(super) mesh: Mesh,
    pub(super) node: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) endpoint: EndpointName,
}

impl SenderAddress {
    async fn open(
        &self,
        context: Context,
        request: &DirectRequest,
        limit: Duration,
    ) -> Result<OpenedStream, ReceiveError> {
        let body = encode(request);
        let limit = limit + upload_time(body.len());
        let opening = self
            .mesh
            .open(&self.node, self.incarnation, &self.endpoint, context, body);
        let opened = timeout(limit, opening).await;
        opened
            .map_err(|_| ReceiveError::Peer(LeaseOutcome::PeerLost))?
            .map_err(|error| {
                tracing::debug!(node = %self.node, %error, "direct KV transfer was refused");
                ReceiveError::Peer(LeaseOutcome::Aborted)
            })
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
        devices: RunningDevices,
    ) -> Result<(Self, impl Future<Output = ()> + Send), ReceiveError> {
        let layout_digest = devices.cache.layout_digest;
        let context = Context::subscription(RequestId::default());
        let mut stream = sender
            .open(
                context,
                &DirectRequest::Connect { layout_digest },
                CONNECT_TIMEOUT,
            )
            .await?;
        // The error is dropped, because it may quote the offer.
        let offer = starling_codec::decode(&stream.reply)
            .map_err(|_| ReceiveError::Peer(LeaseOutcome::Failed))?;

        let local = devices.clone();
        let closed = async move {
            tokio::select! {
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

    /// Returns the `allowed` paths that can lead to this sender.
    pub(super) fn candidates(&self, allowed: &[DirectPath]) -> Vec<DirectPath> {
        let is_local = self.offer.boot_id.is_some() && self.offer.boot_id == read_boot_id();
        let paths = allowed.iter().copied();
        paths
            .filter(|path| is_local || *path != DirectPath::Ipc)
            .collect()
    }

    /// Connects each of `pairs` over `kind`, and checks that a pattern in pages of `page_bytes`
    /// arrives intact. A device must be the target of only one probe at a time.
    pub(super) async fn open_path(
        &self,
        kind: DirectPath,
        pairs: Vec<RankPair>,
        page_bytes: u32,
    ) -> Result<Path, ReceiveError> {
        let path_id = rand::random();
        let path = Path {
            sender: self.sender.clone(),
            devices: self.devices.clone(),
            id: ConnectionId(path_id),
            choice: PathChoice {
                offer_id: self.offer.id,
                path: kind,
                path_id,
            },
            pairs,
            page_bytes,
        };

        let connecting = try_join_all(
            path.pairs
                .iter()
                .map(|pair| self.connect(path.id, kind, *pair)),
        );
        timeout(CONNECT_TIMEOUT, connecting)
            .await
            .map_err(|_| ReceiveError::Stuck)??;
        path.probe(ProbePurpose::Verify).await?;
        Ok(path)
    }

    /// Lets each local device write to the ranks that replicate it under `plan`.
    pub(super) async fn map_replicas(&self, plan: &Arc<Plan>) -> Result<(), ReceiveError> {
        let mapping = try_join_all(self.devices.handles.iter().map(|device| {
            let plan = plan.clone();
            device.run(move |worker| worker.map_replicas(&plan))
        }));
        let mapped = timeout(CONNECT_TIMEOUT, mapping).await;
        mapped.map_err(|_| ReceiveError::Stuck)??;
        Ok(())
    }

    async fn connect(
        &self,
        id: ConnectionId,
        kind: DirectPath,
        pair: RankPair,
    ) -> Result<(), DirectError> {
        let offer = self.offer.ranks.get(pair.source).cloned();
        let offer = offer.ok_or(DirectError::LayoutMismatch)?;

        let connected = self
            .devices
            .get(pair.target)?
            .run(move |worker| match kind {
                DirectPath::Ipc => worker.connect_ipc(id, pair.source, &offer),
                DirectPath::Ucx => worker.connect_ucx(id, pair.source, &offer),
            });
        connected.await
    }
}

/// A tested way to fetch a sender's slices. Dropping it releases its mappings and endpoints.
pub(super) struct Path {
    sender: SenderAddress,
    devices: RunningDevices,
    id: ConnectionId,
    choice: PathChoice,
    pairs: Vec<RankPair>,
    page_bytes: u32,
}

impl Path {
    pub(super) fn kind(&self) -> DirectPath {
        self.choice.path
    }

    pub(super) fn cache(&self) -> &Arc<EngineCache> {
        &self.devices.cache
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
        let request = DirectRequest::Probe(ProbeRequest {
            choice: self.choice,
            pairs: self.pairs.clone(),
            page_bytes: self.page_bytes,
            purpose,
        });
        let context = Context::new(RequestId::default(), PROBE_TIMEOUT);
        let stream = self.sender.open(context, &request, CONNECT_TIMEOUT).await?;

        let plan = Arc::new(Plan::probe(&self.pairs, self.page_bytes));
        let blocks = Plan::probe_blocks(purpose.num_rounds());
        let transfer = InboundTransfer::new(&self.devices, self.id, plan, blocks, None);
        transfer.receive(stream, drop).await
    }

    /// Has the sender compute the prompt of `spec`, and fills `held` with its blocks.
    pub(super) async fn prefill(
        &self,
        plan: &Arc<Plan>,
        spec: &GenerateSpec,
        context: Context,
        held: &Arc<dyn HeldBlocks>,
        on_frame: impl FnMut(GenerateFrame),
    ) -> Result<TransferStats, ReceiveError> {
        // The engine has reconnected since the path was chosen.
        if !Arc::ptr_eq(held.cache(), self.cache()) {
            return Err(DirectError::Stopped.into());
        }

        let blocks = held.blocks();
        let request = DirectRequest::Prefill(Box::new(DirectPrefillRequest {
            choice: self.choice,
            spec: spec.clone(),
            layout: self.cache().layout.clone(),
            wanted: blocks.iter().map(|block| block.position).collect(),
        }));
        let stream = self.sender.open(context, &request, OPEN_TIMEOUT).await?;

        let transfer = InboundTransfer::new(
            &self.devices,
            self.id,
            plan.clone(),
            blocks,
            Some(held.clone()),
        );
        transfer.receive(stream, on_frame).await
    }
}

impl Drop for Path {
    fn drop(&mut self) {
        let id = self.id;
        for device in self.devices.handles.iter() {
            device.thread.submit(move |worker| worker.disconnect(id));
        }
    }
}
