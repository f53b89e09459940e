//! The connector protocol.
//!
//! The engine sends one byte with [`PROTOCOL_VERSION`] and its memfds attached, then JSON objects,
//! one per line: a [`Hello`] followed by [`EngineMessage`]s. The node sends [`NodeMessage`]s.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use starling_cuda::CudaAllocation;
use starling_ids::TokenId;

/// Part of the layout digest, so blocks saved under another version are never loaded.
pub(super) const PROTOCOL_VERSION: u8 = 2;

#[derive(Debug, Deserialize)]
pub(super) struct Hello {
    /// Random ID of this connection. The connector ignores requests that do not carry it.
    pub(super) session: String,
    pub(super) engine: EngineStatus,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum EngineStatus {
    Cache(CacheDescription),
    /// The reason why the engine cannot share its KV cache.
    Disabled(String),
}

#[derive(Debug, Deserialize)]
pub(super) struct CacheDescription {
    /// Tokens per block.
    pub(super) block_size: u32,
    pub(super) num_blocks: u32,
    /// `None` if the engine cannot tell which weights it has loaded.
    pub(super) weights: Option<WeightSource>,
    /// Opaque description of the settings that affect KV values.
    pub(super) numerics: Value,
    /// One entry per tensor-parallel and pipeline-parallel rank.
    pub(super) ranks: Vec<RankDescription>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum WeightSource {
    /// `ORG/NAME@COMMIT` on the Hugging Face Hub.
    HubCommit(String),
    Path(PathBuf),
}

#[derive(Debug, Deserialize)]
pub(super) struct RankDescription {
    pub(super) memory: MemoryHandle,
    /// The pages that make up this rank's part of a block, typically one per layer.
    pub(super) pages: Vec<PageLayout>,
    /// Opaque description of the bytes within the pages.
    pub(super) page_format: Value,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum MemoryHandle {
    /// The next of the attached file descriptors.
    Memfd,
    Cuda(CudaAllocation),
}

/// Block `b` has a page of `size` bytes at `offset + b * size`.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct PageLayout {
    pub(super) offset: u64,
    pub(super) size: u32,
}

#[derive(Debug, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum EngineMessage {
    /// Copy blocks out of the engine. A sequence's saves are contiguous from block 0.
    Save(JobRequest),
    /// Copy blocks into the engine.
    Load(JobRequest),
    /// No further jobs follow for the sequence.
    Finish { sequence: u64 },
}

#[derive(Debug, Deserialize)]
pub(super) struct JobRequest {
    pub(super) job: u64,
    pub(super) sequence: u64,
    /// Position of `block_ids[0]` in the sequence, in blocks.
    pub(super) first_block: u32,
    /// Block numbers in the engine's cache.
    pub(super) block_ids: Vec<u32>,
    /// The tokens of the saved blocks that are not part of the prompt.
    #[serde(default)]
    pub(super) output_tokens: Vec<TokenId>,
}

#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum NodeMessage<'a> {
    Registered,
    Rejected {
        reason: &'a str,
    },
    /// The node no longer accesses the job's blocks. It has loaded the first `num_loaded`.
    Done {
        job: u64,
        num_loaded: usize,
    },
}

/// Sent to the connector in a request's `kv_transfer_params.starling`.
#[derive(Debug, Serialize)]
pub(super) struct RequestParams<'a> {
    pub(super) session: &'a str,
    pub(super) sequence: u64,
    /// Number of leading blocks that can be loaded. The last may be the prompt's partial block.
    pub(super) blocks: usize,
    /// Whether to also save the prompt's partial block, for a decode worker.
    pub(super) prefill_only: bool,
}
