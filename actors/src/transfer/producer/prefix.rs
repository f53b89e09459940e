//! Grants the blocks of a prefix in order: first from the device pool, then from the offload tiers.

use starling_cluster::transport::stream::{StreamRx, StreamTx};
use starling_ids::BlockHash;
use starling_kv::hash::block_hashes;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval};

use super::onboard::{OnboardedBlocks, start_onboarding};
use super::{
    PrefillRequest, ProducerTask, STALL_THRESHOLD, checksum_and_grant, handle_consumer_message,
    issue_grant, send_to_consumer,
};
use crate::engine_handle::command::{EngineCommand, PinnedBlocks, PrefixWatch};
use crate::transfer::lease::{LeaseLimits, LeaseOutcome};
use crate::transfer::wire::ProducerMsg;

struct PrefixSender<'a> {
    task: &'a ProducerTask,
    hashes: Vec<BlockHash>,
    source: BlockSource,
    num_granted: usize,
}

enum BlockSource {
    Device(mpsc::Receiver<PinnedBlocks>),
    Offload(mpsc::Receiver<OnboardedBlocks>),
    Exhausted,
}

/// The next blocks of a prefix; `None` when their source has closed.
enum BlockBatch {
    Device(Option<PinnedBlocks>),
    Offload(Option<OnboardedBlocks>),
}

impl<'a> PrefixSender<'a> {
    /// Starts pinning the prefix. Returns `None` if the command channel is full or closed.
    fn start(task: &'a ProducerTask, prefill: Option<&PrefillRequest>) -> Option<Self> {
        let mut hashes = block_hashes(task.seed, &task.tokens, task.block_size);
        hashes.truncate(task.request.max_blocks as usize);
        let (sender, pinned_rx) = mpsc::channel(hashes.len() + 2);
        let key = prefill.map(|prefill| prefill.cancel.key);
        let watch = PrefixWatch {
            hashes: hashes.clone(),
            tokens: task.tokens.clone(),
            prefill: key,
            pinned_tx: sender,
            num_pinned: 0,
        };
        task.kv
            .engine
            .commands
            .try_send(EngineCommand::PinPrefix(Box::new(watch)))
            .ok()?;
        Some(Self {
            task,
            hashes,
            source: BlockSource::Device(pinned_rx),
            num_granted: 0,
        })
    }

    /// Never resolves once all sources are exhausted.
    async fn next_batch(&mut self) -> BlockBatch {
        match &mut self.source {
            BlockSource::Device(pinned_rx) => BlockBatch::Device(pinned_rx.recv().await),
            BlockSource::Offload(onboarded_rx) => BlockBatch::Offload(onboarded_rx.recv().await),
            BlockSource::Exhausted => std::future::pending().await,
        }
    }

    /// Grants a batch and returns the messages for the consumer, or `None` on failure.
    async fn grant_batch(&mut self, batch: BlockBatch) -> Option<Vec<ProducerMsg>> {
        let mut messages = Vec::new();
        match batch {
            BlockBatch::Device(next) => {
                let PinnedBlocks { pins, is_last } = next?;
                if !pins.slots().is_empty() {
                    let first = self.num_granted;
                    self.num_granted += pins.slots().len();
                    messages.push(checksum_and_grant(self.task, first, pins).await?);
                }
                if is_last && !self.try_start_onboarding() {
                    self.source = BlockSource::Exhausted;
                    messages.push(ProducerMsg::EndOfBlocks);
                }
            }
            BlockBatch::Offload(Some(OnboardedBlocks { pins, granted })) => {
                messages.push(issue_grant(self.task, pins, granted).await?);
            }
            BlockBatch::Offload(None) => {
                self.source = BlockSource::Exhausted;
                messages.push(ProducerMsg::EndOfBlocks);
            }
        }
        Some(messages)
    }

    /// Switches to the offload tiers if they may hold more blocks. A prefill is served from the
    /// device only.
    fn try_start_onboarding(&mut self) -> bool {
        // Skip blocks that the consumer already has.
        let next = self.num_granted.max(self.task.request.first_block as usize);
        let more = !self.task.request.run_prefill
            && self.task.kv.tier_reader.is_some()
            && next < self.hashes.len();
        if more {
            self.source = BlockSource::Offload(start_onboarding(self.task, &self.hashes, next));
        }
        more
    }
}

/// Serves a lease until it ends.
pub(super) async fn serve(task: &ProducerTask, tx: &StreamTx, rx: &mut StreamRx) -> LeaseOutcome {
    let mut prefill = match task
        .request
        .run_prefill
        .then(|| PrefillRequest::submit(task))
        .transpose()
    {
        Ok(prefill) => prefill,
        Err(_) => return LeaseOutcome::Failed,
    };
    let Some(mut sender) = PrefixSender::start(task, prefill.as_ref()) else {
        return LeaseOutcome::Failed;
    };
    let mut heartbeat = interval(LeaseLimits::default().ttl / 4);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let messages = tokio::select! {
            biased;
            incoming = rx.recv() => match incoming {
                Some(Ok(bytes)) => match handle_consumer_message(task, &bytes).await {
                    Err(outcome) => return outcome,
                    Ok(_) => continue,
                },
                _ => return LeaseOutcome::PeerLost,
            },
            output = PrefillRequest::next_message(&mut prefill) => match output {
                Ok(message) => vec![message],
                Err(outcome) => return outcome,
            },
            batch = sender.next_batch() => match sender.grant_batch(batch).await {
                Some(messages) => messages,
                None => return LeaseOutcome::Failed,
            },
            _ = heartbeat.tick() => {
                if task.kv.engine.watchdog.time_since_progress() >= STALL_THRESHOLD {
                    continue;
                }
                vec![ProducerMsg::Heartbeat]
            },
        };
        if let Err(outcome) = send_to_consumer(tx, messages).await {
            return outcome;
        }
    }
}
