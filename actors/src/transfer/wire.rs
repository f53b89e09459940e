//! Control messages of transfers, on authenticated streams that the receiver opens.
//!
//! The encoding is MessagePack. New fields must be appended and have a default.
//! An unknown variant ends its transfer, so a new one needs a field in [`Offer`] that announces it.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{AttemptId, Incarnation, TokenId, WorkerId};
use starling_kv_direct::{RankOffer, RankPair, ReadySlice, TcpOffer};
use starling_kv_transport::{BlockPosition, CacheLayout, TransportKind};
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};

/// How often each side tells its peer and its engine that a transfer is alive.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A peer that is silent for this long is frozen or unreachable, and its transfer ends.
pub(super) const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// A worker and its node's incarnation, which changes when the node restarts.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct TransferPeer {
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
}

impl From<&KvSource> for TransferPeer {
    fn from(source: &KvSource) -> Self {
        Self {
            worker: source.worker.clone(),
            incarnation: source.incarnation,
        }
    }
}

/// Opens a stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum TransferRequest {
    /// Asks for an [`Offer`]. The stream stays open for as long as that is valid.
    /// Carries the receiver's layout digest, which must equal the sender's.
    Connect(u64),
    Probe(ProbeRequest),
    Blocks(Box<BlocksRequest>),
}

/// How to reach the sender's ranks. It grants access to their memory, so it must not be logged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) id: u64,
    /// Tells whether both nodes are on one machine.
    pub(super) boot_id: Option<String>,
    pub(super) layout: CacheLayout,
    pub(super) ranks: Vec<RankOffer>,
    pub(super) tcp: Option<TcpOffer>,
}

/// The offer that the receiver has connected to, and how it fetches.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct PathChoice {
    pub(super) offer_id: u64,
    pub(super) transport: TransportKind,
    /// Random, and the same for all transfers of one receiver over this path.
    pub(super) path_id: u64,
}

/// Asks for a test pattern; see [`starling_kv_direct::Plan::probe`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ProbeRequest {
    pub(super) choice: PathChoice,
    pub(super) pairs: Vec<RankPair>,
    pub(super) page_bytes: u32,
    pub(super) purpose: ProbePurpose,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum ProbePurpose {
    /// Send the pattern once, and compare all of it.
    Verify,
    /// Send the pattern repeatedly, and compare samples.
    Measure { num_rounds: u8 },
}

impl ProbePurpose {
    pub(super) fn num_rounds(self) -> usize {
        match self {
            Self::Verify => 1,
            Self::Measure { num_rounds } => num_rounds.into(),
        }
    }
}

/// Where the sender gets the blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// From its cache and its offload tiers.
    Pull,
    /// By computing the prompt.
    Prefill,
    /// From the request that it runs as this attempt.
    Migration(AttemptId),
    /// Like [`Self::Pull`], for a session that leaves the sender. Once all blocks have arrived, the
    /// sender evicts them first.
    Move,
}

/// Identifies the blocks of one sequence.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct BlockQuery {
    pub(crate) purpose: Purpose,
    pub(crate) spec: GenerateSpec,
    /// Each choice of a request has its own transfer; `None` is for the prompt that they share.
    pub(crate) choice: Option<u32>,
    /// The number of leading blocks in the receiver's pool. Unused between engines.
    pub(crate) first_block: u32,
    /// The longest prefix in blocks, which a checkpoint may follow. Unused between engines.
    pub(crate) max_blocks: u32,
}

/// Starts a transfer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct BlocksRequest {
    pub(super) choice: PathChoice,
    pub(super) receiver: TransferPeer,
    pub(crate) query: BlockQuery,
    /// The receiver's.
    pub(super) layout: CacheLayout,
    /// The blocks that the receiver lacks.
    pub(super) wanted: Vec<BlockPosition>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum SenderMsg {
    /// The receiver answers with [`ReceiverMsg::Fetched`].
    Ready {
        id: u64,
        slice: ReadySlice,
    },
    Event(SequenceEvent),
    Heartbeat,
    /// No slice follows, and each stayed intact until it had been fetched.
    Done,
    /// The sender's device failed.
    Failed(String),
}

/// Progress of the sequence whose blocks are sent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum SequenceEvent {
    /// The output of a prefill.
    Frame(GenerateFrame),
    /// The receiver has fetched the blocks that were full when a migration began. It answers with
    /// [`ReceiverMsg::Cutover`].
    CaughtUp,
    /// The sender has stopped the sequence, so that the receiver can resume it. Its last blocks
    /// follow.
    Cutover {
        /// The prompt and the output.
        tokens: Vec<TokenId>,
        num_computed_tokens: u32,
    },
    /// This choice finished before cutover; other choices are still running.
    Finished,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum ReceiverMsg {
    /// The receiver no longer reads the slice with this ID.
    Fetched(u64),
    Heartbeat,
    /// Asks the sender to stop a migrating sequence.
    Cutover,
}
