//! Control messages of a KV transfer, sent on one authenticated stream between the sending worker
//! (producer) and the receiving worker (consumer). The producer keeps the blocks pinned under a
//! lease, which both sides keep alive. Block data uses a separate transport.
//!
//! The encoding is MessagePack. New fields must be appended and have a default.

use serde::{Deserialize, Serialize};
use starling_ids::{AttemptId, TokenId};
use starling_kv::layout::KvLayout;
use starling_kv_transport::{GrantToken, RegionDescriptor};
use starling_protocol::generate::{GenerateFrame, GenerateSpec};

use super::lease::producer::{LeaseOp, LeaseRequest};
use super::lease::{GrantedBlock, ProducerLeaseId};

/// The consumer's first message, which opens the stream and requests a lease.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct KvTransferRequest {
    pub(crate) lease_request: LeaseRequest,
    /// The request whose prompt identifies the blocks.
    pub(crate) spec: GenerateSpec,
    /// Whether to prefill, sample the first token and then migrate the sequence, including its
    /// partial last block. Otherwise only cached blocks are granted.
    pub(crate) run_prefill: bool,
    /// Maximum prefix length in blocks. A checkpoint may follow.
    pub(crate) max_blocks: u32,
    pub(crate) priority: i32,
    /// For a migration, identifies which dispatch of the request is running on the producer.
    pub(crate) migrating_attempt: Option<AttemptId>,
    /// Number of leading blocks that the consumer already has.
    pub(crate) first_block: u32,
}

/// The producer's reply when it accepts a lease.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KvTransferAccepted {
    pub(crate) lease_id: ProducerLeaseId,
    /// Address of the producer's KV pool.
    pub(crate) memory: RegionDescriptor,
    /// `None` if the engine does not report its layout.
    pub(crate) kv_layout: Option<KvLayout>,
}

/// A message from producer to consumer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum ProducerMsg {
    /// Grants blocks: the consumer may now pull them using this access token.
    Blocks(GrantToken, Vec<GrantedBlock>),
    /// Prefill output with the first token.
    Frame(GenerateFrame),
    /// All blocks have been granted; for a migration, all that were full when the lease opened.
    EndOfBlocks,
    /// Extends the consumer's lease.
    Heartbeat,
    /// The producer has stopped the sequence so that the consumer can resume it. `tokens` holds its
    /// prompt and output.
    Cutover {
        tokens: Vec<TokenId>,
        num_computed_tokens: u32,
        /// Time from receiving the cutover request to the end of the last step; may be negative.
        cutover_delay_us: Option<i64>,
        /// Time from the end of the last step to this message.
        paused_for_us: u64,
    },
    /// This choice finished before cutover; other choices are still running.
    Finished,
}

/// A message from consumer to producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerMsg {
    pub(crate) lease_id: ProducerLeaseId,
    pub(crate) attempt: AttemptId,
    pub(crate) op: LeaseOp,
}
