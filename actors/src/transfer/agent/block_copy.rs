//! Copies KV blocks from another worker's pool into locally reserved blocks.
//!
//! The transfer task and its batches share an [`InflightTransfer`], which reports the result when
//! the last reference is dropped. An aborted task therefore releases no block that a transport is
//! still writing.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_kv_transport::{Batch, Page, PeerRejection, TransferError};
use starling_metrics::Metric;
use tokio::sync::watch;

use super::data_plane::run_blocking;
use super::layout_conversion::LayoutConversion;
use super::message::{AgentMsg, ConsumerOp, TableId, TransferRoute};
use super::pool_handle::KvPoolHandle;
use crate::engine_handle::block_guards::BlockGuard;
use crate::transfer::lease::consumer::BlockCopy;
use crate::transfer::lease::{ConsumerLeaseId, LeaseOutcome};

/// A batch times out after this period plus its transfer time at 64 MiB/s.
const BASE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The remote pool to read from.
#[derive(Debug, Clone)]
pub(super) struct TransferSource {
    pub(super) route: TransferRoute,
    /// Set to cancel the transfers.
    pub(super) cancel: watch::Sender<bool>,
}

/// Keeps the destination blocks reserved, and reports the result to the agent when dropped.
pub(super) struct InflightTransfer {
    kv: Arc<KvPoolHandle>,
    table: TableId,
    lease_id: ConsumerLeaseId,
    copies: Vec<BlockCopy>,
    reserved: Option<Arc<BlockGuard>>,
    /// Unset if the task was aborted.
    result: OnceLock<Result<(), LeaseOutcome>>,
}

impl InflightTransfer {
    pub(super) fn new(
        kv: &Arc<KvPoolHandle>,
        table: TableId,
        lease_id: ConsumerLeaseId,
        copies: Vec<BlockCopy>,
        reserved: Arc<BlockGuard>,
    ) -> Arc<Self> {
        Arc::new(Self {
            kv: kv.clone(),
            table,
            lease_id,
            copies,
            reserved: Some(reserved),
            result: OnceLock::new(),
        })
    }
}

impl Drop for InflightTransfer {
    fn drop(&mut self) {
        // Drop this reference first: the agent needs sole ownership to deliver or release the
        // blocks.
        drop(self.reserved.take());
        let result = self.result.take().unwrap_or(Err(LeaseOutcome::Failed));
        let op = ConsumerOp::TransferFinished {
            copies: std::mem::take(&mut self.copies),
            result,
        };
        self.kv.agent.cast(AgentMsg::Consumer {
            table: self.table,
            lease_id: self.lease_id,
            op,
        });
    }
}

/// Copies the blocks, converts their layout if needed and records the result.
pub(super) async fn run_transfer(inflight: Arc<InflightTransfer>, source: TransferSource) {
    let mut outcome = copy_blocks(&inflight, &source).await;
    if let (Ok(()), Some(conversion)) = (&outcome, source.route.conversion) {
        outcome = convert_layout(&inflight, conversion).await;
    }

    let result = outcome.map_err(|error| {
        tracing::debug!(lease_id = ?inflight.lease_id, %error, "KV block transfer failed");
        let outcome = outcome_for_error(&error);
        if outcome == LeaseOutcome::PeerLost || matches!(error, TransferError::Timeout) {
            let session = source.route.session.clone();
            inflight.kv.agent.cast(AgentMsg::SessionFailed(session));
        }
        outcome
    });
    inflight.result.get_or_init(|| result);
}

async fn copy_blocks(
    inflight: &Arc<InflightTransfer>,
    source: &TransferSource,
) -> Result<(), TransferError> {
    let transport = source.route.session.kind().name();
    for batch in build_batches(inflight, source) {
        let bytes = batch.bytes();
        let transfer = source.route.session.submit(batch);

        let mut cancel = source.cancel.subscribe();
        let outcome = tokio::select! {
            biased;
            _ = cancel.wait_for(|cancel| *cancel) => Err(TransferError::Cancelled),
            outcome = transfer => outcome,
        };
        let completion = outcome?;

        metrics::counter!(Metric::TransferBytes.name(), "transport" => transport).increment(bytes);
        metrics::histogram!(Metric::TransferDurationSeconds.name(), "transport" => transport)
            .record(completion.elapsed.as_secs_f64());
        if let Some(rate) = source.route.session.bandwidth() {
            metrics::gauge!(Metric::TransferBytesPerSecond.name(), "transport" => transport)
                .set(rate);
            inflight.kv.agent.record_bandwidth(rate);
        }
    }

    Ok(())
}

/// Converts verified blocks to the local layout on a blocking thread. The transfer has exclusive
/// access to them until it is dropped.
async fn convert_layout(
    inflight: &Arc<InflightTransfer>,
    conversion: LayoutConversion,
) -> Result<(), TransferError> {
    let inflight = inflight.clone();
    let convert = move || {
        let block_ids = inflight.copies.iter().map(|copy| copy.destination);
        conversion.apply(&inflight.kv.pool.memory, block_ids)?;
        metrics::counter!(Metric::TransferConvertedBlocks.name())
            .increment(inflight.copies.len() as u64);
        Ok(())
    };
    run_blocking(convert).await
}

/// Groups the copies into one transport batch per grant, because a batch carries a single access
/// token.
fn build_batches(inflight: &Arc<InflightTransfer>, source: &TransferSource) -> Vec<Batch> {
    let len = inflight.kv.pool.memory.block_bytes;
    let page = |copy: &BlockCopy| Page {
        local: u64::from(copy.destination.0) * len,
        remote: u64::from(copy.granted.block_id.0) * len,
        len: u32::try_from(len).unwrap_or(u32::MAX),
    };

    let batch = |copies: &[BlockCopy]| {
        let bytes = len * copies.len() as u64;
        let timeout = BASE_TIMEOUT + Duration::from_millis(bytes.saturating_mul(1_000) >> 26);
        let local = &inflight.kv.pool.memory.region;
        let pages = copies.iter().map(page).collect();
        let batch = Batch::new(local, source.route.region, pages, copies[0].grant)
            .with_timeout(timeout)
            .with_guard(inflight.clone());

        match copies.iter().map(|copy| copy.granted.checksum).collect() {
            Some(checksums) => batch.with_checksums(checksums),
            None => batch,
        }
    };
    inflight
        .copies
        .chunk_by(|a, b| a.grant == b.grant)
        .map(batch)
        .collect()
}

fn outcome_for_error(error: &TransferError) -> LeaseOutcome {
    match error {
        TransferError::Checksum { .. } => LeaseOutcome::Corrupt,
        TransferError::Rejected(PeerRejection::Expired) => LeaseOutcome::Expired,
        TransferError::PeerDisconnected | TransferError::Unreachable(_) => LeaseOutcome::PeerLost,
        TransferError::Cancelled => LeaseOutcome::Aborted,
        _ => LeaseOutcome::Failed,
    }
}
