//! The receiving side of a direct transfer: fetches each slice that the sender announces.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use starling_cluster::transport::stream::{OpenedStream, StreamRx};
use starling_kv_direct::{ConnectionId, Destination, DirectError, Plan, ReadySlice};
use starling_kv_transport::{BlockPosition, EngineBlock, HeldBlocks};
use starling_protocol::generate::GenerateFrame;
use tokio::time::{Instant, MissedTickBehavior};

use super::devices::RunningDevices;
use super::sender::{HEARTBEAT_INTERVAL, PROGRESS_TIMEOUT};
use super::wire::{Fetched, SenderMsg, encode};
use crate::transfer::lease::LeaseOutcome;

/// A sender that misses its heartbeats for this long is frozen.
const SENDER_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a transfer or a probe failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(super) enum ReceiveError {
    /// The sender refused, stopped or gave up. The path itself may be fine.
    #[error("the peer ended the transfer ({}); check that it is running, and that its GPUs are not stuck", .0.label())]
    Peer(LeaseOutcome),
    #[error(transparent)]
    Path(#[from] DirectError),
    #[error("on the peer, {0}")]
    PeerDevice(String),
    #[error("a copy is stuck; look for Xid errors in the kernel log")]
    Stuck,
}

impl ReceiveError {
    pub(super) fn outcome(&self) -> LeaseOutcome {
        match self {
            Self::Peer(outcome) => *outcome,
            Self::Path(DirectError::Corrupt) => LeaseOutcome::Corrupt,
            Self::Path(_) | Self::PeerDevice(_) | Self::Stuck => LeaseOutcome::Failed,
        }
    }

    /// Returns whether the next transfer over the same path is likely to fail too.
    pub(super) fn is_path_failure(&self) -> bool {
        !matches!(self, Self::Peer(_) | Self::Path(DirectError::Stopped))
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct TransferStats {
    pub(super) num_bytes: u64,
    /// The time during which slices were being fetched, without that spent waiting for the prefill.
    pub(super) busy_time: Duration,
}

impl TransferStats {
    pub(super) fn bytes_per_second(&self) -> f64 {
        self.num_bytes as f64 / self.busy_time.as_secs_f64().max(1e-6)
    }
}

/// Where the slices of one transfer go.
pub(super) struct InboundTransfer {
    devices: RunningDevices,
    connection: ConnectionId,
    plan: Arc<Plan>,
    destination: Destination,
    /// All that must arrive; see [`Plan::parts`].
    parts: HashSet<(usize, BlockPosition)>,
    /// `None` for a probe.
    held: Option<Arc<dyn HeldBlocks>>,
}

impl InboundTransfer {
    pub(super) fn new(
        devices: &RunningDevices,
        connection: ConnectionId,
        plan: Arc<Plan>,
        blocks: Vec<EngineBlock>,
        held: Option<Arc<dyn HeldBlocks>>,
    ) -> Arc<Self> {
        let parts = blocks.iter().flat_map(|block| plan.parts(block.position));
        let parts = parts.collect();
        let destination = Destination::new(blocks, held.as_ref().map_or(0, |held| held.step()));

        Arc::new(Self {
            devices: devices.clone(),
            connection,
            plan,
            destination,
            parts,
            held,
        })
    }

    /// Succeeds once every byte of every block has arrived and the sender has vouched for them.
    pub(super) async fn receive(
        self: Arc<Self>,
        stream: OpenedStream,
        mut on_frame: impl FnMut(GenerateFrame),
    ) -> Result<TransferStats, ReceiveError> {
        let OpenedStream { tx, mut rx, .. } = stream;
        rx.set_inactivity_timeout(Some(SENDER_TIMEOUT));

        let mut missing = self.parts.clone();
        let mut fetching = FuturesUnordered::new();
        let mut stats = TransferStats::default();
        let mut last_progress = Instant::now();
        // Counted in ticks, so that a pause of this process does not look like a stuck copy.
        let mut num_stalled_ticks = 0;
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                _ = heartbeat.tick() => {
                    self.held.iter().for_each(|held| held.keep_alive());
                    num_stalled_ticks += u32::from(!fetching.is_empty());
                    if num_stalled_ticks * HEARTBEAT_INTERVAL >= PROGRESS_TIMEOUT / 2 {
                        return Err(ReceiveError::Stuck);
                    }
                }
                Some((fetched, result)) = fetching.next() => {
                    if matches!(result, Ok(_) | Err(DirectError::Corrupt)) {
                        tx.try_send(encode(&fetched)).map_err(|_| ReceiveError::Peer(LeaseOutcome::PeerLost))?;
                    }
                    if result == Err(DirectError::Corrupt) {
                        confirm_sender(&mut rx).await?;
                    }

                    stats.num_bytes += u64::from(result?);
                    stats.busy_time += std::mem::replace(&mut last_progress, Instant::now()).elapsed();
                    num_stalled_ticks = 0;
                }
                message = rx.recv() => match decode(message.and_then(Result::ok).as_deref())? {
                    SenderMsg::Ready { id, slice } => {
                        claim_parts(&mut missing, &slice)?;
                        if fetching.is_empty() {
                            last_progress = Instant::now();
                        }
                        fetching.push(self.clone().fetch(slice).map(move |result| (Fetched { id }, result)));
                    }
                    SenderMsg::Frame(frame) => on_frame(frame),
                    SenderMsg::Heartbeat => {}
                    SenderMsg::Done if missing.is_empty() && fetching.is_empty() => return Ok(stats),
                    SenderMsg::Done => return Err(ReceiveError::Peer(LeaseOutcome::Incomplete)),
                    SenderMsg::Failed(reason) => return Err(ReceiveError::PeerDevice(reason)),
                },
            }
        }
    }

    /// Returns the size of the slice.
    async fn fetch(self: Arc<Self>, ready: ReadySlice) -> Result<u32, DirectError> {
        let num_bytes = self.plan.num_bytes(&ready.slice)?;
        let device = self
            .devices
            .get(self.plan.pair(&ready.slice)?.target)?
            .clone();

        // The task owns `self`, so the engine cannot reuse the blocks while they are written.
        let fetched = device.run(move |worker| {
            worker.receive(self.connection, &self.plan, &ready, &self.destination)
        });
        fetched.await?;
        Ok(num_bytes)
    }
}

/// Fails if the sender has given up. It then reuses its blocks, so wrong bytes are no fault of the path.
async fn confirm_sender(rx: &mut StreamRx) -> Result<(), ReceiveError> {
    // The first may have been sent before the sender saw the acknowledgement.
    let mut num_heartbeats = 0;
    while num_heartbeats < 2 {
        match decode(rx.recv().await.and_then(Result::ok).as_deref())? {
            SenderMsg::Heartbeat => num_heartbeats += 1,
            SenderMsg::Done => break,
            _ => {}
        }
    }
    Ok(())
}

fn decode(message: Option<&[u8]>) -> Result<SenderMsg, ReceiveError> {
    let message = message.ok_or(ReceiveError::Peer(LeaseOutcome::PeerLost))?;
    // A newer release's message could change the meaning of the rest.
    starling_codec::decode(message).map_err(|_| ReceiveError::Peer(LeaseOutcome::Failed))
}

/// Fails if `ready` has a part that was not asked for, or has been announced before.
fn claim_parts(
    missing: &mut HashSet<(usize, BlockPosition)>,
    ready: &ReadySlice,
) -> Result<(), DirectError> {
    let is_new = ready.slice.parts().all(|part| missing.remove(&part));
    is_new.then_some(()).ok_or(DirectError::InvalidSlice)
}
