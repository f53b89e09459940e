//! The connector protocol.
//!
//! The engine sends one byte with [`PROTOCOL_VERSION`] and its memfds attached, then JSON objects,
//! one per line: a [`Hello`] followed by [`EngineMessage`]s. The node sends [`NodeMessage`]s.

use std::num::{NonZeroU32, NonZeroUsize};

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use starling_ids::TokenId;
use starling_kv::groups::SparseKind;
use starling_kv_transport::{CudaAllocation, Segment, VirtualAllocation};

use crate::session::state_report::StateReport;

/// Part of the layout digest, so blocks saved under another version are never loaded.
pub(crate) const PROTOCOL_VERSION: u8 = 9;

#[derive(Debug, Deserialize)]
pub(crate) struct Hello {
    /// Random ID of this connection. The connector ignores requests that do not carry it.
    pub(crate) session: String,
    /// Random ID of the engine's process.
    pub(crate) process_id: String,
    pub(crate) engine: EngineStatus,
    /// `None` if the connector cannot see changes of weights.
    pub(crate) state: Option<StateReport>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum EngineStatus {
    /// The levels `write-back` and `plain-saves`.
    Cache(CacheDescription),
    /// The reason why the engine offloads to a host tier of its own instead of sharing its cache.
    EngineTier(String),
    /// The reason why the engine does neither.
    NoConnector(String),
}

#[derive(Debug, Deserialize)]
pub(crate) struct CacheDescription {
    /// Size of the engine's block pool, which all groups share.
    pub(crate) num_blocks: u32,
    /// Opaque description of what determines a block's bytes, apart from weights and tokens.
    pub(crate) format: Value,
    /// The KV cache of each tensor-parallel and pipeline-parallel rank.
    pub(crate) ranks: Vec<RankDescription>,
    /// The full-attention group, followed by the sparse groups.
    pub(crate) groups: Vec<GroupDescription>,
    /// Why the connector does only what the self-check proves: it neither writes back nor resumes
    /// output. A connector that steps down ends its session, and reports that in its next hello.
    pub(crate) step_down_reason: Option<String>,
    /// Set for a model with sparse attention.
    pub(crate) indexer: Option<Indexer>,
    /// Whether the connector saves a sequence again before the engine evicts it; see [`SaveKind`].
    #[serde(default)]
    pub(crate) writes_back: bool,
    /// The engine recomputes this many tokens at the end of a hit, and loads only a longer one.
    #[serde(default)]
    pub(crate) num_replayed_tokens: usize,
}

/// The keys by which sparse attention selects tokens. They have no effect on a short prompt.
#[derive(Debug, Clone, Deserialize)]
pub struct Indexer {
    /// An estimate of the longest prefix of which all tokens are selected.
    pub num_dense_tokens: usize,
    /// The offset and size of each of the indexer's pages in a full-attention block.
    pub pages: Vec<(u32, u32)>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct GroupDescription {
    /// `None` for full attention.
    pub(crate) sparse: Option<SparseKind>,
    /// Tokens per block.
    pub(crate) block_size: NonZeroU32,
    /// A block of this group is the concatenation of these.
    pub(crate) segments: Vec<Segment>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RankDescription {
    /// `None` for a cache in host memory, which is the next of the attached file descriptors.
    pub(crate) cuda: Option<GpuMemory>,
    /// Further allocations on the same GPU, through which the offsets of segments continue.
    #[serde(default)]
    pub(crate) extra_allocations: Vec<CudaAllocation>,
    /// `CUipcEventHandle`s in hex; see [`starling_kv_transport::Rank::step_events`].
    #[serde(default)]
    pub(crate) step_events: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub(crate) enum GpuMemory {
    LegacyIpc(CudaAllocation),
    Virtual(VirtualAllocation),
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum EngineMessage {
    /// Copy blocks out of the engine. A sequence's full-attention blocks are saved in order.
    Save(JobRequest),
    /// Copy blocks into the engine, all or none.
    Load(JobRequest),
    /// The sequence has ended, and its blocks stay on the device until a [`SaveKind::WriteBack`].
    Idle { sequence: u64 },
    /// No further jobs follow for the sequence.
    Finish { sequence: u64 },
    /// Weights or an adapter change. The engine runs no step until [`NodeMessage::Acknowledged`],
    /// or until it has ended the session. Also sent after [`NodeMessage::Rejected`].
    State(StateReport),
}

/// A save or a load, as the engine asks for it.
#[derive(Debug, Deserialize)]
pub struct JobRequest {
    pub(crate) job: u64,
    /// The ID that the node gave to the request.
    pub sequence: u64,
    /// Length of the prefix to which the blocks belong. If it ends within a block, that block is
    /// partial.
    pub num_tokens: usize,
    /// The engine step that the GPUs must finish before the blocks are accessed.
    pub(crate) step: u64,
    /// Full-attention blocks come first.
    #[serde(deserialize_with = "expand_runs")]
    pub blocks: Vec<BlockEntry>,
    /// The output tokens of the prefix that no earlier job has carried.
    #[serde(default)]
    pub(crate) output_tokens: Vec<TokenId>,
    #[serde(default)]
    pub(crate) save: SaveKind,
}

/// Why a connector saves blocks.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SaveKind {
    /// The engine has filled them. If the connector writes back, they only take free memory.
    #[default]
    Incremental,
    /// All of the sequence's blocks, in reply to [`NodeMessage::Flush`].
    Flush,
    /// All blocks that an idle sequence still has. The engine evicts them next, and no job follows.
    WriteBack,
}

/// Where the engine keeps one block of a sequence.
#[derive(Debug)]
pub struct BlockEntry {
    /// Index into [`CacheDescription::groups`].
    pub group: usize,
    /// Position in the sequence, in blocks of that group.
    pub index: usize,
    /// One block number for each of the engine's block tables that the group combines.
    pub ids: Vec<u32>,
}

/// Consecutive blocks of one group, which spare the engine's scheduler some work for each block.
/// Sent as an array.
#[derive(Deserialize)]
struct BlockRun {
    group: usize,
    first_index: usize,
    /// The block numbers in the group's first block table, then those in the next, and so on.
    ids: Vec<u32>,
    /// A single block may omit it.
    #[serde(default)]
    num_blocks: Option<NonZeroUsize>,
}

fn expand_runs<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<BlockEntry>, D::Error> {
    let mut blocks = Vec::new();
    for run in Vec::<BlockRun>::deserialize(deserializer)? {
        let count = run.num_blocks.map_or(1, NonZeroUsize::get);
        if count > run.ids.len().max(1) || run.ids.len() % count != 0 {
            return Err(D::Error::custom("a run has too few block numbers"));
        }

        blocks.extend((0..count).map(|offset| BlockEntry {
            group: run.group,
            index: run.first_index.saturating_add(offset),
            ids: run.ids[offset..].iter().step_by(count).copied().collect(),
        }));
    }
    Ok(blocks)
}

#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(crate) enum NodeMessage<'a> {
    Registered,
    Rejected {
        reason: &'a str,
    },
    /// The node has ended the requests that the report with this serial affects.
    Acknowledged {
        serial: u64,
    },
    /// Another worker needs the blocks of this running or idle sequence. A running one then saves
    /// each block as it fills. Until then, a connector that writes back saves its output in batches.
    Flush {
        sequence: u64,
    },
    /// Another worker has the blocks of this idle sequence, so the engine evicts them first, unsaved.
    Discard {
        sequence: u64,
    },
    /// The job waits for another worker. Restarts the engine's timeout for it.
    Pending {
        job: u64,
    },
    /// The node no longer accesses the job's blocks.
    Done {
        job: u64,
        /// For a load, the job's `num_tokens` on success. Otherwise the length of a shorter prefix
        /// that can be loaded instead.
        num_tokens: usize,
    },
}

/// Sent to the connector as `starling` in vLLM's `kv_transfer_params` or SGLang's `custom_params`.
#[derive(Debug, Serialize)]
pub(crate) struct RequestParams<'a> {
    pub(crate) session: &'a str,
    /// The [`StateReport::serial`] of the weights that the sequence's block hashes stand for.
    pub(crate) serial: u64,
    pub(crate) sequence: u64,
    #[serde(flatten)]
    pub(crate) loadable: LoadablePrefix,
    /// Whether to also save the prompt's partial block, for a decode worker.
    pub(crate) prefill_only: bool,
}

/// The leading tokens of a prompt that the engine can load.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct LoadablePrefix {
    /// From the node's tiers or from a prefill worker.
    pub num_tokens: usize,
    /// From another sequence's blocks on the device, once those are flushed or written back.
    pub num_device_tokens: usize,
}
