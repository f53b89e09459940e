//! Messages on the stream between a client and a router shard.
//!
//! The client sends a [`RouteRequest`], receives a [`RouteReply`] and reports progress with [`RouteNote`]s. The open
//! stream reserves capacity on the selected worker; closing it releases the reservation.

use crate::constraints::Wishes;
use crate::decision::Outcome;
use crate::decision::Receipt;
use crate::disagg::KvSource;
use crate::model::VersionedModel;
use serde::Deserialize;
use serde::Serialize;
use starling_ids::BlockHash;
use starling_ids::Incarnation;
use starling_ids::RequestId;
use starling_ids::WorkerId;

/// What the router shard is asked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRequest {
    /// The request, for the receipt.
    pub request: RequestId,
    /// The model version whose workers are candidates.
    pub model: VersionedModel,
    /// Hashes of the prompt's full blocks, in order.
    pub hashes: Vec<BlockHash>,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// Most tokens of the answer, all choices together.
    pub answer_tokens_max: u32,
    /// Workers that refused or failed this request already.
    pub exclude: Vec<WorkerId>,
    /// Those of them that failed rather than refused: broken, unreachable, silent.
    #[serde(default)]
    pub failed: Vec<WorkerId>,
    /// Independent answers; 0 is read as 1.
    #[serde(default)]
    pub choices: u32,
    /// What keeps requests together, when the client says so.
    #[serde(default)]
    pub session: Option<String>,
    /// The asker can wait for a worker with room: an accept with an empty body means that it does, and the reply comes as
    /// the stream's first frame that is not empty. Empty ones say that its place is kept.
    #[serde(default)]
    pub may_wait: bool,
    /// The answer has begun and its worker was lost: it goes before all others.
    #[serde(default)]
    pub begun: bool,
    /// Its tenant's part beside other tenants, 1 to 1,000; 0 is read as 1.
    #[serde(default)]
    pub weight: u32,
    /// What the client asks of the choice itself.
    #[serde(default)]
    pub wishes: Wishes,
    /// The worker that it runs at and is to leave; never chosen, though nothing is held against it. Fields are told apart by their
    /// place on the wire: new ones come last.
    #[serde(default)]
    pub leaves: Option<WorkerId>,
    /// See [`crate::generate::BatchPart::best_effort`].
    #[serde(default)]
    pub best_effort: bool,
}

/// The `param` of a refusal as overloaded that is the tenant's own: others may still come in.
pub const TENANT: &str = "tenant";

/// Names the client's own wishes as what leaves nobody.
pub const WISHES: &str = "wishes";

/// What the holder of a reservation tells the shard over its stream, in this order; each may be missing.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum RouteNote {
    /// The worker took the request; it is its so-manieth.
    Admitted(u64),
    /// Its first token came.
    Prefilled,
    /// It ended well.
    Ended(Outcome),
    /// The worker failed it before its first token, in a way that is no fault of the request.
    Failed,
}

/// What the shard decided. The stream it came on is the reservation: while it is open, the shard counts the
/// request as running there; its end, cancel or break gives the reservation back.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteReply {
    /// The worker.
    pub worker: WorkerId,
    /// Its life; the worker refuses another.
    pub incarnation: Incarnation,
    /// Prefix blocks expected in its cache.
    pub hit_blocks: u32,
    /// Where its first KV blocks are to come from.
    #[serde(default)]
    pub source: Option<KvSource>,
    /// How it was decided, when the request wishes to know.
    #[serde(default)]
    pub receipt: Option<Receipt>,
}
