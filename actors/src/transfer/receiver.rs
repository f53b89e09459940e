//! The receiving side of a transfer: fetches each slice that the sender announces.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use starling_cluster::transport::stream::{OpenedStream, StreamRx, StreamTx};
use starling_kv_direct::{ConnectionId, Destination, DirectError, Plan, ReadySlice, SliceClient};
use starling_kv_transport::{BlockPosition, EngineBlock, HeldBlocks};
use tokio::time::{Instant, MissedTickBehavior};

use super::devices::RunningDevices;
use super::outcome::TransferOutcome;
use super::wire::{HEARTBEAT_INTERVAL, PEER_TIMEOUT, ReceiverMsg, SenderMsg, SequenceEvent};
use crate::transfer::encoding::encode;

/// Exceeds the timeout of a UCX read.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a transfer or a probe failed.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(super) enum ReceiveError {
    /// The sender stopped or gave up. The path itself may be fine.
    #[error("the transfer did not finish ({}); check that the peer is running, and that its GPUs are not stuck", .0.label())]
    Peer(TransferOutcome),
    #[error(transparent)]
    Path(#[from] DirectError),
    #[error("on the peer, {0}")]
    PeerDevice(String),
    #[error("the peer refused: {0}")]
    Refused(String),
}

impl ReceiveError {
    pub(super) fn outcome(&self) -> TransferOutcome {
        match self {
            Self::Peer(outcome) => *outcome,
            Self::Path(DirectError::Corrupt) => TransferOutcome::Corrupt,
            Self::Refused(_) => TransferOutcome::Aborted,
            Self::Path(DirectError::Withdrawn) => TransferOutcome::Expired,
            Self::Path(DirectError::Tcp(_)) => TransferOutcome::PeerLost,
            Self::Path(_) | Self::PeerDevice(_) => TransferOutcome::Failed,
        }
    }

    /// Returns whether the next transfer over the same path is likely to fail too.
    pub(super) fn is_path_failure(&self) -> bool {
        !matches!(
            self,
            Self::Peer(_) | Self::Refused(_) | Self::Path(DirectError::Stopped)
        )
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

/// What fetches the slices of a path.
#[derive(Clone)]
pub(super) enum Fetcher {
    /// The device threads, from a mapping or with UCX.
    Devices(ConnectionId),
    Tcp(Arc<SliceClient>),
}

/// Where the slices of one transfer go.
struct Target {
    devices: RunningDevices,
    fetcher: Fetcher,
    plan: Arc<Plan>,
    destination: Destination,
    /// `None` for a probe.
    held: Option<Arc<dyn HeldBlocks>>,
}

impl Target {
    /// Returns the time that the slice took, without its wait for a turn.
    async fn fetch(self: Arc<Self>, ready: Arc<ReadySlice>) -> Result<Duration, DirectError> {
        let connection = match (&self.fetcher, &self.devices.cache.pool) {
            (Fetcher::Devices(connection), _) => *connection,
            (Fetcher::Tcp(client), Some(pool)) => {
                return client
                    .receive(pool, &self.plan, &ready, &self.destination)
                    .await;
            }
            (Fetcher::Tcp(_), None) => return Err(DirectError::InvalidSlice),
        };

        let device = self
            .devices
            .get(self.plan.pair(&ready.slice)?.target)?
            .clone();
        // The task owns `self`, so the engine cannot reuse the blocks while they are written.
        let fetched = device.run(STUCK_TIMEOUT, move |worker| {
            let started_at = Instant::now();
            worker.receive(connection, &self.plan, &ready, &self.destination)?;
            Ok(started_at.elapsed())
        });
        fetched.await
    }
}

/// The progress of one transfer. It stays valid if [`InboundTransfer::receive`] fails or is dropped.
pub(super) struct InboundTransfer {
    target: Arc<Target>,
    pub(super) wanted: Vec<BlockPosition>,
    /// The parts that have not been verified; see [`Plan::parts`].
    missing: HashSet<(usize, BlockPosition)>,
    pub(super) stats: TransferStats,
}

impl InboundTransfer {
    pub(super) fn new(
        devices: &RunningDevices,
        fetcher: Fetcher,
        plan: Arc<Plan>,
        blocks: Vec<EngineBlock>,
        held: Option<Arc<dyn HeldBlocks>>,
    ) -> Self {
        let wanted: Vec<_> = blocks.iter().map(|block| block.position).collect();
        let missing = wanted.iter().flat_map(|block| plan.parts(*block)).collect();

        let target = Target {
            devices: devices.clone(),
            fetcher,
            plan,
            destination: Destination::new(blocks, held.as_ref().map_or(0, |held| held.step())),
            held,
        };
        Self {
            target: Arc::new(target),
            wanted,
            missing,
            stats: TransferStats::default(),
        }
    }

    /// Counts the leading blocks that have been verified. Nothing writes to them any more.
    pub(super) fn num_verified(&self) -> usize {
        let is_verified = |block: &&BlockPosition| {
            let mut parts = self.target.plan.parts(**block);
            parts.all(|part| !self.missing.contains(&part))
        };
        self.wanted.iter().take_while(is_verified).count()
    }

    /// Succeeds once all announced slices have arrived and the sender has vouched for them. For an
    /// engine, they must cover every block.
    pub(super) async fn receive(
        &mut self,
        stream: OpenedStream,
        mut on_event: impl FnMut(SequenceEvent),
    ) -> Result<(), ReceiveError> {
        let OpenedStream { tx, mut rx, .. } = stream;
        rx.set_inactivity_timeout(Some(PEER_TIMEOUT));

        let is_pool = self.target.devices.is_pool();
        let mut unannounced = self.missing.clone();
        let mut fetching = FuturesUnordered::new();
        let mut last_progress = Instant::now();
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                biased;
                _ = heartbeat.tick() => {
                    self.target.held.iter().for_each(|held| held.keep_alive());
                    send(&tx, ReceiverMsg::Heartbeat).await?;
                }
                Some((id, ready, result)) = fetching.next() => {
                    if result == Err(DirectError::Corrupt) && !is_pool {
                        send(&tx, ReceiverMsg::Fetched(id)).await?;
                        confirm_sender(&mut rx).await?;
                    }

                    // An engine's ranks fetch in parallel, so their times do not add up.
                    let fetch_time = result?;
                    let elapsed = std::mem::replace(&mut last_progress, Instant::now()).elapsed();
                    self.record_slice(Arc::as_ref(&ready), if is_pool { fetch_time } else { elapsed })?;
                    send(&tx, ReceiverMsg::Fetched(id)).await?;
                }
                message = rx.recv() => match decode(message.and_then(Result::ok).as_deref())? {
                    SenderMsg::Ready { id, slice } => {
                        claim_parts(&mut unannounced, &slice)?;
                        if fetching.is_empty() {
                            last_progress = Instant::now();
                        }

                        let ready = Arc::new(slice);
                        let fetched = self.target.clone().fetch(ready.clone());
                        fetching.push(fetched.map(move |result| (id, ready, result)));
                    }
                    SenderMsg::Event(SequenceEvent::CaughtUp) => send(&tx, ReceiverMsg::Cutover).await?,
                    SenderMsg::Event(event) => on_event(event),
                    SenderMsg::Heartbeat => {}
                    SenderMsg::Done if fetching.is_empty() && (is_pool || self.missing.is_empty()) => return Ok(()),
                    SenderMsg::Done => return Err(ReceiveError::Peer(TransferOutcome::Incomplete)),
                    SenderMsg::Failed(reason) => return Err(ReceiveError::PeerDevice(reason)),
                },
            }
        }
    }

    fn record_slice(&mut self, ready: &ReadySlice, busy_time: Duration) -> Result<(), DirectError> {
        self.stats.num_bytes += u64::from(self.target.plan.num_bytes(&ready.slice)?);
        self.stats.busy_time += busy_time;
        claim_parts(&mut self.missing, ready)
    }
}

/// Ignores a closed stream, because the sender's last messages may still be unread.
async fn send(tx: &StreamTx, message: ReceiverMsg) -> Result<(), ReceiveError> {
    let sent = tokio::time::timeout(PEER_TIMEOUT, tx.send(encode(&message))).await;
    sent.map(drop)
        .map_err(|_| ReceiveError::Peer(TransferOutcome::PeerLost))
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
    let message = message.ok_or(ReceiveError::Peer(TransferOutcome::PeerLost))?;
    // A newer release's message could change the meaning of the rest.
    starling_codec::decode(message).map_err(|_| ReceiveError::Peer(TransferOutcome::Failed))
}

/// Fails if `ready` has a part that was not asked for, or has been announced before.
fn claim_parts(
    missing: &mut HashSet<(usize, BlockPosition)>,
    ready: &ReadySlice,
) -> Result<(), DirectError> {
    let is_new = ready.slice.parts().all(|part| missing.remove(&part));
    is_new.then_some(()).ok_or(DirectError::InvalidSlice)
}
