//! What every engine promises, and the data that crosses that line.

use crate::error::EngineError;
use crate::error::SubmitError;
use crate::error::SequenceFault;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::sampling::FinishReason;
use starling_protocol::sampling::SampledToken;
use starling_protocol::sampling::SamplingParams;
use starling_protocol::sampling::StopParams;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde::Serialize;
use starling_ids::BlockHash;
use starling_ids::TokenId;
use starling_kv::events::KvEvent;
use starling_kv::hash::HashSeed;
use starling_kv::offload::DiskError;
use starling_kv::offload::TierInventory;
use starling_kv::offload::TierOptions;
use starling_kv::offload::TierReader;
use starling_kv::offload::TierStats;

use crate::backend::BlockSlot;
use crate::backend::KvMemory;
use starling_protocol::structured_output::Guide;

/// A sequence inside one engine; the caller chooses it and never uses it twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SequenceId(pub u64);

/// One sequence to complete.
#[derive(Debug, Clone, PartialEq)]
pub struct SequenceRequest {
    /// Chosen by the caller.
    pub id: SequenceId,
    /// The prompt; not empty, every id below the vocabulary's size.
    pub prompt: Arc<[TokenId]>,
    /// So many of the prompt's last tokens are the answer so far, when an answer that broke elsewhere is continued here.
    /// Penalties, `tokens_min` and the draws see them as answer; `tokens_max` counts new ones alone.
    pub answered: u32,
    /// Seed of the block hashes: the card's seed plus adapter and tenant salt. Different seeds never share blocks.
    pub hash_seed: HashSeed,
    /// How to choose.
    pub sampling: SamplingParams,
    /// When to end.
    pub stop: StopParams,
    /// Report log-probabilities: `Some(k)` reports the chosen token's and the k likeliest's (k 0 to 20).
    pub logprobs: Option<u8>,
    /// Lower runs first; equal priorities in order of arrival.
    pub priority: i32,
    /// What the answer must look like. It ends with [`FinishReason::Stop`] when that is complete.
    pub guide: Option<Guide>,
}

/// What one step did for one sequence.
#[derive(Debug, Clone, PartialEq)]
pub struct SequenceDelta {
    /// Whose.
    pub id: SequenceId,
    /// New tokens, in order; often one, empty only when `finish` is an error.
    pub tokens: Vec<SampledToken>,
    /// Prompt tokens taken from the cache; on the sequence's first delta, or on its last where an engine says it only then.
    pub cached_tokens: Option<u32>,
    /// Set once, on the last delta.
    pub finish: Option<FinishReason>,
}

/// A step that was computed in another process, as far as it could be seen from here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Measured {
    /// How long it took.
    pub took: Duration,
    /// Prompt tokens it computed.
    pub prefilled: u64,
    /// Tokens it sampled.
    pub sampled: u64,
}

/// What one step returned.
#[derive(Debug, Default)]
pub struct StepOutput {
    /// Per sequence, in the order of their submission.
    pub deltas: Vec<SequenceDelta>,
    /// Blocks stored and removed by this step, in order.
    pub events: Vec<KvEvent>,
    /// How long the caller must let pass before it delivers this output. Zero for an engine that computes.
    pub takes: Duration,
    /// True when there was nothing to do: the caller waits for a command instead of stepping again.
    pub idle: bool,
    /// Steps of an engine in another process, to learn its speed from; `None` when this call was the step.
    pub measured: Option<Vec<Measured>>,
}




/// Wakes the thread that steps an engine.
pub type Waker = Arc<dyn Fn() + Send + Sync>;


/// One engine: a scheduler, a block pool and something that computes.
///
/// Calls are made by one thread; none blocks except [`Engine::step`], which computes one batch.
pub trait Engine: Send {
    /// Fixed facts.
    fn capabilities(&self) -> &Capabilities;
    /// Queues a sequence, or says why not.
    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError>;
    /// Ends a sequence between steps and gives its blocks back. False when it is not (or no longer) known.
    fn cancel(&mut self, id: SequenceId) -> bool;
    /// Computes one batch. Every sequence either advances, waits, or ends with a reason.
    fn step(&mut self) -> Result<StepOutput, EngineError>;
    /// How busy it is now.
    fn load(&self) -> EngineLoad;
    /// Whether it can be asked now, or why not. An engine in this process always can.
    ///
    /// # Errors
    /// A sentence that says what is missing.
    fn available(&self) -> Result<(), String> {
        Ok(())
    }
    /// Told once, before the first step: what to call when there is news although nobody gave a command.
    fn wake_by(&mut self, _wake: Waker) {}
    /// Why a sequence ended with an error, once, when there is more to say.
    fn fault(&mut self, _id: SequenceId) -> Option<SequenceFault> {
        None
    }
    /// Every block ready for reuse, parents before children: (parent, hash).
    fn inventory(&self) -> Vec<(Option<BlockHash>, BlockHash)>;
    /// The bytes of a ready block in the layout of [`Capabilities::layout_digest`] with its tokens, or `None` when it is gone.
    fn export_block(&self, hash: BlockHash) -> Option<ExportedBlock>;
    /// Takes a block exported elsewhere under the same layout and seed. It becomes ready for reuse.
    fn import_block(&mut self, block: &ExportedBlock) -> Result<Vec<KvEvent>, EngineError>;
    /// The memory its blocks lie in, for transports; `None` when blocks come and go by copies alone. Transports read blocks
    /// that are lent and write blocks that are reserved, without the engine.
    fn memory(&self) -> Option<KvMemory> {
        None
    }
    /// Pins the ready blocks of a chain after its first `from`, which the same borrower has pinned already. `hashes` are
    /// those of the full blocks of `tokens`; both are compared. The pins last until [`Engine::give_back`].
    fn lend(&mut self, _hashes: &[BlockHash], _tokens: &[TokenId], _from: usize) -> Vec<BlockSlot> {
        Vec::new()
    }
    /// Gives lent blocks, or reserved ones that nobody writes to any more, back: each pin and each room once.
    fn give_back(&mut self, _slots: &[BlockSlot]) {}
    /// Room for so many blocks that come from elsewhere: all of it, or `None`. It lasts until it is adopted or given back.
    fn reserve(&mut self, _blocks: usize) -> Option<Vec<BlockSlot>> {
        None
    }
    /// Makes reserved blocks ready for reuse, whose bytes have come and were verified: those of `tokens` from block `first`
    /// on. All of `slots` are given up by the caller, whatever is taken.
    fn adopt(&mut self, _seed: HashSeed, _tokens: &[TokenId], _first: usize, slots: &[BlockSlot]) -> Adoption {
        Adoption { taken: 0, spare: slots.len() }
    }
    /// Pins the full blocks of a live sequence after its first `from`, which the same borrower has pinned already, while it
    /// goes on. `None` when it is not (or no longer) known.
    fn lend_live(&mut self, _id: SequenceId, _from: usize) -> Option<Vec<BlockSlot>> {
        None
    }
    /// Ends a live sequence here, to go on elsewhere: no delta follows. `from` as in [`Engine::lend_live`].
    fn hand_over(&mut self, _id: SequenceId, _from: usize) -> Option<HandedOver> {
        None
    }
    /// Goes on with a sequence that was handed over elsewhere. `request.prompt` is all of its tokens. What is carried is given
    /// up by the caller, whatever becomes of it.
    ///
    /// # Errors
    /// As [`Engine::submit`].
    fn take_over(&mut self, request: SequenceRequest, carried: Carried) -> Result<(), SubmitError> {
        self.give_back(&carried.came);
        self.give_back(&carried.here);
        self.submit(request)
    }
    /// Blocks stored and removed since the last step or call.
    fn take_events(&mut self) -> Vec<KvEvent> {
        Vec::new()
    }
    /// Forgets every block that no sequence pins; returns the events.
    fn clear_cache(&mut self) -> Vec<KvEvent>;
    /// Keeps blocks that leave the device on the tiers that `options` name, and brings them back when that is sooner than
    /// computing them. Called once, before the first sequence. An engine that has no use for tiers ignores it.
    ///
    /// # Errors
    /// Why the disk cannot be used; the engine goes on without it.
    fn open_tiers(&mut self, _options: &TierOptions) -> Result<(), DiskError> {
        Ok(())
    }
    /// What lies on the lower tiers.
    fn tier_inventory(&self) -> Vec<TierInventory> {
        Vec::new()
    }
    /// The lower tiers in numbers; `None` when there is none.
    fn tier_stats(&self) -> Option<TierStats> {
        None
    }
    /// Reads the lower tiers beside the engine, for workers that take blocks from there; `None` when there is none, or when the
    /// bytes of its blocks are not those of [`Engine::memory`].
    fn tier_reader(&self) -> Option<TierReader> {
        None
    }
    /// The end, in order: what is to outlive the engine is written to disk, within `limit`.
    fn close(&mut self, _limit: Duration) {}
}

/// A KV block outside its pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportedBlock {
    /// Its hash.
    pub hash: BlockHash,
    /// The block before it, `None` for a first block.
    pub parent: Option<BlockHash>,
    /// Its tokens, compared before reuse so that a hash collision costs a miss, never a wrong answer.
    pub tokens: Vec<TokenId>,
    /// Digest of the layout the bytes are in.
    pub layout_digest: u64,
    /// Keys and values.
    pub bytes: Vec<u8>,
}

/// What became of blocks that came from elsewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Adoption {
    /// Blocks that are ready for reuse now, from the first one on.
    pub taken: usize,
    /// Room that was given back unused.
    pub spare: usize,
}

/// A sequence that has left.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HandedOver {
    /// Its blocks after those that were lent, pinned; the last one may be filled in part. They are given back like lent ones.
    pub slots: Vec<BlockSlot>,
    /// Prompt, then answer.
    pub tokens: Vec<TokenId>,
    /// So many leading tokens lie in its blocks, those lent before included. Never all of them.
    pub computed: usize,
}

/// The blocks of a sequence that comes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Carried {
    /// Its first blocks, which were here: pinned as [`crate::Engine::lend`] does.
    pub here: Vec<BlockSlot>,
    /// Those after them, reserved as [`crate::Engine::reserve`] does: their bytes have come and were verified.
    pub came: Vec<BlockSlot>,
    /// So many leading tokens lie in them when all have come; the last block may be filled in part.
    pub computed: usize,
}
