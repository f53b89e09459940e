//! Generation requests, streamed output frames, migration events and errors.

use crate::disagg::KvSource;
use std::time::Duration;

use crate::model::ModelVersion;
use crate::sampling::FinishReason;
use crate::sampling::SampledToken;
use crate::sampling::SamplingParams;
use crate::sampling::StopParams;
use crate::structured_output::Guide;
use serde::Deserialize;
use serde::Serialize;
use starling_ids::AttemptId;
use starling_ids::Incarnation;
use starling_ids::ModelId;
use starling_ids::TokenId;
use starling_ids::WorkerId;
use starling_kv::hash::HashSeed;
use thiserror::Error;

/// The time left of a request without a total timeout: never reached, yet safe to add to any clock.
pub const NO_DEADLINE: Duration = Duration::from_secs(365 * 86_400);

/// One request after validation: token ids and numbers, no text.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GenerateSpec {
    /// The model, as served.
    pub model: ModelId,
    /// Token ids of the prompt.
    pub prompt: Vec<TokenId>,
    /// Independent answers, 1 to 16. Answer `i` samples with `sampling.seed + i`.
    pub choices: u32,
    /// How tokens are chosen.
    pub sampling: SamplingParams,
    /// When an answer ends.
    pub stop: StopParams,
    /// Log-probabilities, as [`starling_engine::SequenceRequest::logprobs`].
    pub logprobs: Option<u8>,
    /// Cache salt: requests of different salts never share blocks.
    pub cache_salt: Option<String>,
    /// The LoRA adapter to compute with; `None` for the model as it is. Requests of different adapters never share blocks.
    #[serde(default)]
    pub adapter: Option<String>,
    /// What each answer has said, when a request that broke on another worker goes on here; empty for a new one.
    #[serde(default)]
    pub so_far: Vec<SoFar>,
    /// What each answer must look like. A worker that cannot follow it refuses the request and names [`GUIDE`].
    #[serde(default)]
    pub guide: Option<Guide>,
    /// The model version that the prompt was tokenized for; workers of other versions reject the request. With `None`,
    /// [`starling_actors::client::ClusterClient::generate`] selects a version.
    #[serde(default)]
    pub version: Option<ModelVersion>,
}

/// The `param` of a refusal for its guide; whoever asked knows under which name the client gave it.
pub const GUIDE: &str = "guide";

/// An answer whose worker was lost.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SoFar {
    /// Its tokens.
    pub tokens: Vec<TokenId>,
    /// It had ended; nothing more is wanted.
    pub ended: bool,
}

impl GenerateSpec {
    /// Seeds the hashes of its blocks, from the seed of the model's card.
    #[must_use]
    pub fn hash_seed(&self, card: HashSeed) -> HashSeed {
        card.scoped(self.adapter.as_deref(), self.cache_salt.as_deref())
    }

    /// What an answer has said, and whether more of it is wanted.
    #[must_use]
    pub fn begun(&self, choice: u32) -> (&[TokenId], bool) {
        match self.so_far.get(choice as usize) {
            Some(so_far) => (&so_far.tokens, !so_far.ended && so_far.tokens.len() < self.stop.tokens_max as usize),
            None => (&[], true),
        }
    }
}

/// The first body of a stream to a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerRequest {
    /// What to compute.
    pub spec: GenerateSpec,
    /// Who is meant.
    pub worker: WorkerId,
    /// In which life; another one refuses.
    pub incarnation: Incarnation,
    /// Where its first KV blocks are to come from; the worker computes by itself when that fails.
    #[serde(default)]
    pub source: Option<KvSource>,
    /// It runs elsewhere already and shall go on here, with its blocks.
    #[serde(default)]
    pub moves: Option<Moves>,
    /// Its client goes along when it is asked to leave.
    #[serde(default)]
    pub may_move: bool,
}

/// Where a running request comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// Who computes it now.
    pub worker: WorkerId,
    /// In which life.
    pub incarnation: Incarnation,
    /// Which attempt of the request it is there.
    pub attempt: AttemptId,
}

/// What a worker says of a request's way, between its frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WayNote {
    /// The worker asks its client to go on with another one. The answer goes on here until that one has taken over.
    Leave,
    /// Another one has taken over; nothing more comes from here.
    Moved,
    /// The worker has taken over; the answers that go on have said so many tokens.
    From(u32),
}

/// One message of a worker to the client of a request.
#[derive(Debug, Clone, PartialEq)]
pub enum Said {
    /// News of an answer.
    Frame(GenerateFrame),
    /// Of its way.
    Way(WayNote),
}

impl Said {
    /// Reads one.
    ///
    /// # Errors
    /// Bytes that are neither.
    pub fn read(bytes: &[u8]) -> Result<Self, rmp_serde::decode::Error> {
        // A frame is written as an array, a note as a word or a map.
        match bytes.first() {
            Some(0x90..=0x9f | 0xdc | 0xdd) => rmp_serde::from_slice(bytes).map(Self::Frame),
            _ => rmp_serde::from_slice(bytes).map(Self::Way),
        }
    }
}

/// What the worker says when it accepts a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Accepted {
    /// Who computes it.
    pub worker: WorkerId,
    /// In which life.
    pub incarnation: Incarnation,
    /// Its number among the requests that this worker has taken; load reports say up to which number they go.
    #[serde(default)]
    pub number: u64,
}

/// One engine step's news about one answer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GenerateFrame {
    /// Which answer, from 0.
    pub choice: u32,
    /// New tokens, in order.
    pub tokens: Vec<SampledToken>,
    /// Prompt tokens taken from the cache, on the answer's first frame.
    pub cached_tokens: Option<u32>,
    /// Set on the answer's last frame. `Cancelled` and `Error` never travel as a finish: they are errors.
    pub finish: Option<FinishReason>,
}

/// Why a request did not get its answer. Every kind has one HTTP status, in the gateway's table.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum GenerateError {
    /// No worker serves this model.
    #[error("the model `{0}` does not exist or is not served now")]
    UnknownModel(ModelId),
    /// No worker of the model has this adapter.
    #[error("the model `{model}` has no adapter `{adapter}`; {}", others(.known))]
    UnknownAdapter {
        /// The model.
        model: ModelId,
        /// What was asked for.
        adapter: String,
        /// Adapters that it has, sorted.
        known: Vec<String>,
    },
    /// The request is wrong.
    #[error("{message}")]
    Invalid {
        /// What was wrong, what would be right.
        message: String,
        /// The field.
        param: Option<String>,
    },
    /// Prompt and answer do not fit the model's context.
    #[error("this model's context length is {context} tokens; the prompt has {prompt}")]
    ContextLength {
        /// Tokens in the prompt.
        prompt: usize,
        /// The context length.
        context: usize,
    },
    /// No room anywhere.
    #[error("all workers are busy")]
    Overloaded {
        /// When to try again.
        retry_after_ms: u64,
    },
    /// The tenant has used up its part of the queue or its budget; others have not.
    #[error("{reason}")]
    TenantLimit {
        /// Which part, and how large it is.
        reason: String,
        /// When to try again.
        retry_after_ms: u64,
    },
    /// No worker could be reached, or all that could be failed.
    #[error("no worker could take the request: {0}")]
    Unavailable(String),
    /// The worker died or its link broke after the first token.
    #[error("the worker {worker} was lost: {reason}")]
    WorkerLost {
        /// Who.
        worker: WorkerId,
        /// What was seen.
        reason: String,
    },
    /// The request's time is over.
    #[error("the request exceeded its deadline (--request-timeout-secs)")]
    Deadline,
    /// A fault of ours.
    #[error("{0}")]
    Internal(String),
}

/// Describes one call of a request with several prompts or choices. The default is a standalone request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchPart {
    /// Unique among the calls of the request.
    pub index: u32,
    /// Run only on spare capacity: never queue, and fail with [`GenerateError::Overloaded`] when there is none.
    pub best_effort: bool,
    /// The prompt tokens are charged to the rate limit by another call with the same prompt.
    pub prompt_charged: bool,
}

/// Adapters that could have been asked for: as many as a sentence bears.
fn others(known: &[String]) -> String {
    const NAMED: usize = 8;
    match known.len() {
        0 => "it has none".to_owned(),
        count => {
            let more = if count > NAMED { format!(" and {} more", count - NAMED) } else { String::new() };
            format!("it has {}{more}", known[..count.min(NAMED)].join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_and_notes_are_told_apart() {
        let token = SampledToken { id: 7, logprob: None, top: Vec::new() };
        for tokens in [Vec::new(), vec![token; 40]] {
            let frame = GenerateFrame { choice: 3, tokens, cached_tokens: Some(5), finish: None };
            let bytes = rmp_serde::to_vec(&frame).expect("encodes");
            assert_eq!(Said::read(&bytes).expect("reads"), Said::Frame(frame));
        }
        for note in [WayNote::Leave, WayNote::Moved, WayNote::From(0), WayNote::From(100_000)] {
            let bytes = rmp_serde::to_vec(&note).expect("encodes");
            assert_eq!(Said::read(&bytes).expect("reads"), Said::Way(note));
        }
        assert!(Said::read(&[]).is_err() && Said::read(&[0x94, 1]).is_err() && Said::read(&[0xc1]).is_err());
    }
}
