//! Generation requests, streamed output frames, migration events and errors.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{AttemptId, Incarnation, ModelId, TokenId, WorkerId};
use starling_kv::hash::HashSeed;
use thiserror::Error;

use crate::codec::Codec;
use crate::disagg::KvSource;
use crate::media::MediaItem;
use crate::model::ModelVersion;
use crate::pass_through::ParsedOutput;
use crate::routed_experts::RoutedExperts;
use crate::sampling::{FinishReason, SampledToken, SamplingParams, StopParams};
use crate::structured_output::StructuredOutput;

/// Timeout for requests without a deadline: never reached, but safe to add to any clock.
pub const NO_DEADLINE: Duration = Duration::from_secs(365 * 86_400);

/// A validated, tokenized generation request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GenerateSpec {
    /// Served model name.
    pub model: ModelId,
    /// Token ids of the prompt.
    #[serde(with = "crate::packed")]
    pub prompt: Vec<TokenId>,
    /// Number of independent outputs, 1 to 16. Choice `i` samples with `sampling.seed + i`.
    pub choices: u32,
    /// Sampling parameters shared by all choices.
    pub sampling: SamplingParams,
    /// Stop conditions for each choice.
    pub stop: StopParams,
    /// Number of top log-probabilities to return per token; `None` disables log-probabilities.
    pub logprobs: Option<u8>,
    /// Requests with different salts never share KV blocks.
    pub cache_salt: Option<String>,
    /// LoRA adapter, or `None` for the base model. Requests with different adapters never share KV
    /// blocks.
    pub adapter: Option<String>,
    /// Identifies the weights of `adapter`; workers with other weights under that name reject the
    /// request. Set by the client.
    pub adapter_digest: Option<String>,
    /// Output already generated for each choice of a resumed request; empty for a new request.
    pub partial_outputs: Vec<PartialOutput>,
    /// Constraint on each output. A worker that cannot enforce it rejects the request with
    /// [`STRUCTURED_OUTPUT_PARAM`].
    pub structured_output: Option<StructuredOutput>,
    /// The model version that the prompt was tokenized for; workers of other versions reject the
    /// request. With `None`, the client selects a version.
    pub version: Option<ModelVersion>,
    /// Renders the request and parses its output.
    pub codec: Codec,
    /// The [media](crate::media) in `prompt`, in order.
    pub media: Vec<MediaItem>,
}

/// Error `param` for a rejected structured output constraint. The gateway maps it to the API field
/// that the client used.
pub const STRUCTURED_OUTPUT_PARAM: &str = "structured_output";

/// The output of one choice before a failover or migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialOutput {
    /// Tokens generated so far.
    pub tokens: Vec<TokenId>,
    /// Whether the choice has already finished.
    pub finished: bool,
}

impl GenerateSpec {
    /// Describes a request for one greedy token from the base model.
    pub fn new(model: ModelId, prompt: Vec<TokenId>) -> Self {
        Self {
            model,
            prompt,
            choices: 1,
            sampling: SamplingParams::greedy(),
            stop: StopParams {
                max_tokens: 1,
                min_tokens: 0,
                token_ids: Vec::new(),
                ignore_eos: false,
            },
            logprobs: None,
            cache_salt: None,
            adapter: None,
            adapter_digest: None,
            partial_outputs: Vec::new(),
            structured_output: None,
            version: None,
            codec: Codec::Gateway,
            media: Vec::new(),
        }
    }

    /// Derives the block hash seed from the model's seed, the adapter and the cache salt.
    pub fn hash_seed(&self, model_seed: HashSeed) -> HashSeed {
        model_seed
            .scoped(self.adapter_digest.as_deref(), None)
            .scoped(self.adapter.as_deref(), self.cache_salt.as_deref())
    }

    /// Returns a request that only identifies the KV blocks of the first `num_tokens` prompt tokens.
    #[must_use]
    pub fn to_prefix(&self, num_tokens: usize) -> Self {
        let prompt = self.prompt[..num_tokens.min(self.prompt.len())].to_vec();
        Self {
            cache_salt: self.cache_salt.clone(),
            adapter: self.adapter.clone(),
            adapter_digest: self.adapter_digest.clone(),
            version: self.version,
            ..Self::new(self.model.clone(), prompt)
        }
    }

    /// Returns the prompt length, which is an estimate for a pass-through request.
    pub fn num_prompt_tokens(&self) -> usize {
        match self.codec.pass_through() {
            Some(request) => request.estimated_prompt_tokens as usize,
            None => self.prompt.len(),
        }
    }

    /// Returns the index and the output so far of each choice that needs more tokens.
    pub fn unfinished_choices(&self) -> impl Iterator<Item = (u32, &[TokenId])> + Clone {
        (0..self.choices).filter_map(|choice| {
            let Some(output) = self.partial_outputs.get(choice as usize) else {
                return Some((choice, &[][..]));
            };
            let has_room = output.tokens.len() < self.stop.max_tokens as usize;
            (has_room && !output.finished).then_some((choice, &output.tokens[..]))
        })
    }
}

/// The opening message of a generate stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkerRequest {
    /// Prompt and generation parameters.
    pub spec: GenerateSpec,
    /// Target worker.
    pub worker: WorkerId,
    /// Expected incarnation (restart identifier) of the worker's node. A node that has restarted
    /// since rejects the request.
    pub incarnation: Incarnation,
    /// Remote source of prefix blocks. The worker falls back to local prefill if the transfer
    /// fails.
    pub source: Option<KvSource>,
    /// Set to migrate a running request and its KV blocks from another worker.
    pub migrate_from: Option<MigrationSource>,
    /// Whether the client handles [`MigrationEvent::Requested`].
    pub supports_migration: bool,
    /// Whether the response has already begun on these weights, so that a draining worker admits it.
    pub is_continuation: bool,
}

/// Identifies a running request on the worker that it migrates from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSource {
    /// Source worker.
    pub worker: WorkerId,
    /// Incarnation of the source's node.
    pub incarnation: Incarnation,
    /// Identifies the dispatch of the request that is running on the source worker.
    pub attempt: AttemptId,
}

/// Migration progress, interleaved with a worker's output frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationEvent {
    /// The current worker asks the client to find another worker for the request. It keeps
    /// generating until that worker takes over.
    Requested,
    /// The target worker has taken over, and the source worker sends nothing further.
    Completed,
    /// The target has resumed after this many output tokens, summed over unfinished choices.
    ResumedAt(u32),
    /// The worker is about to sleep or to load weights. It keeps generating until the client
    /// cancels the stream, so that one that cannot resume is not cut off.
    Preempted,
}

/// A message on a worker's response stream.
#[derive(Debug, Clone, PartialEq)]
pub enum WorkerMessage {
    /// New output for one choice.
    Frame(GenerateFrame),
    /// A change in migration state.
    Migration(MigrationEvent),
}

impl WorkerMessage {
    /// Decodes a MessagePack message.
    ///
    /// # Errors
    /// Fails if `bytes` is neither an output frame nor a migration event.
    pub fn decode(bytes: &[u8]) -> Result<Self, starling_codec::DecodeError> {
        // Frames are encoded as arrays, migration events as strings or maps.
        match bytes.first() {
            Some(0x90..=0x9f | 0xdc | 0xdd) => {
                starling_codec::decode_strict_first(bytes).map(Self::Frame)
            }
            _ => starling_codec::decode(bytes).map(Self::Migration),
        }
    }
}

/// A worker's acknowledgment that it has accepted a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmissionAck {
    /// The worker's count of admitted requests, including this one. Routers compare it with the
    /// count in a load report to determine whether the report includes the request. `None` while
    /// the request waits for KV blocks, its adapter or the end of a long step.
    pub position: Option<u64>,
}

/// The output of one engine step for one choice.
///
/// Stored responses contain it, so a field that earlier ones lack needs a serde default.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct GenerateFrame {
    /// Zero-based choice index.
    pub choice: u32,
    /// New tokens, in order.
    pub tokens: Vec<SampledToken>,
    /// Prompt tokens served from the prefix cache; set on the choice's first or last frame. If
    /// both have a count, the first is an estimate and the last replaces it.
    pub cached_tokens: Option<u32>,
    /// Set on the choice's last frame. `Cancelled` and `Error` are sent as stream errors instead.
    pub finish: Option<FinishReason>,
    /// One entry per prompt token, if requested; the first has no log-probability. Sent in the same
    /// frame as the first output token, so that a failover neither repeats nor loses them.
    pub prompt_logprobs: Vec<SampledToken>,
    /// The output as the engine has parsed it. A pass-through request has no `tokens`.
    pub parsed: Option<Box<ParsedOutput>>,
    /// Names the weights of this frame's tokens and the choice's later ones. Set on each worker's
    /// first frame of a choice.
    #[serde(default)]
    pub weight_version: Option<String>,
    /// The routed experts of the whole sequence, if requested. The choice's last frame has the last
    /// part, so that a failover cannot lose any.
    #[serde(default)]
    pub routed_experts: Option<Box<RoutedExperts>>,
    /// How long the worker had the request before its engine began to run it, or before it was sent
    /// to a server. Set on a worker's first frame, and removed by the client.
    #[serde(default)]
    pub worker_wait_ms: Option<f64>,
    /// Set by the client if the choice starts again with this frame, to the number of tokens that it
    /// had. See [`BatchPart::is_buffered`].
    #[serde(skip)]
    pub discarded_tokens: Option<u32>,
}

impl GenerateFrame {
    /// Moves a part of the routed experts into a frame that must be sent first, unless they fit.
    pub fn split_part(&mut self) -> Option<Self> {
        let part = self.routed_experts.as_mut()?.split_part()?;
        Some(Self {
            choice: self.choice,
            routed_experts: Some(Box::new(part)),
            ..Self::default()
        })
    }

    /// Returns whether the frame carries tokens or parsed output.
    pub fn has_output(&self) -> bool {
        !self.tokens.is_empty() || self.parsed.is_some()
    }

    /// Returns the change in the number of output tokens; see [`ParsedOutput::new_tokens`].
    pub fn num_new_tokens(&self) -> i32 {
        let counted = self.parsed.as_ref().map_or(0, |output| output.new_tokens);
        let added = counted.saturating_add(i32::try_from(self.tokens.len()).unwrap_or(i32::MAX));
        added.saturating_sub_unsigned(self.discarded_tokens.unwrap_or(0))
    }
}

/// Why a generation request failed. The gateway maps each variant to an HTTP status.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum GenerateError {
    /// No worker serves this model.
    #[error("the model `{0}` does not exist or is not currently served")]
    UnknownModel(ModelId),
    /// No worker of the model has this adapter.
    #[error("the model `{model}` has no adapter `{adapter}`; {}", describe_adapters(.available))]
    UnknownAdapter {
        /// Served model name.
        model: ModelId,
        /// Requested adapter.
        adapter: String,
        /// The model's adapters, sorted by name.
        available: Vec<String>,
    },
    /// The request failed validation.
    #[error("{message}")]
    Invalid {
        /// User-facing description of the problem.
        message: String,
        /// The offending request field, if known.
        param: Option<String>,
    },
    /// The prompt and output exceed the model's context length.
    #[error("prompt is too long: {prompt} tokens, but the context length is {context}")]
    ContextLength {
        /// Tokens in the prompt.
        prompt: usize,
        /// The context length.
        context: usize,
    },
    /// No worker has capacity.
    #[error("{reason}")]
    Overloaded {
        /// Why the request could not wait. Clients see it, so it names no worker.
        reason: String,
        /// Suggested delay before retrying.
        retry_after_ms: u64,
    },
    /// The tenant exceeded its queue share or rate limit.
    #[error("{reason}")]
    TenantLimit {
        /// The exceeded limit and its value.
        reason: String,
        /// Suggested delay before retrying.
        retry_after_ms: u64,
    },
    /// Every candidate worker was unreachable or failed.
    #[error("no worker could take the request: {0}")]
    Unavailable(String),
    /// The worker died or the connection to it broke after the first token. The message is shown to
    /// clients, so it omits the fields.
    #[error("the worker was lost, and no other could continue the request; retry")]
    WorkerLost {
        /// The failed worker.
        worker: WorkerId,
        /// The underlying stream error.
        reason: String,
    },
    /// The request has crashed engines and must not be retried.
    #[error("{0}")]
    Quarantined(String),
    /// The request's deadline passed.
    #[error("the request exceeded its deadline (--request-timeout-secs or x-starling-timeout-ms)")]
    Deadline,
    /// An unexpected server-side error.
    #[error("{0}")]
    Internal(String),
}

/// One sub-request of an API request with several prompts or `n > 1`. The default is a standalone
/// request.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BatchPart {
    /// Unique among the sub-requests of one API request.
    pub index: u32,
    /// Run only on spare capacity: never queue, and fail with [`GenerateError::Overloaded`] when
    /// there is none.
    pub best_effort: bool,
    /// Whether another sub-request with the same prompt already counts the prompt tokens against
    /// the rate limit.
    pub prompt_charged: bool,
    /// Whether the caller holds back the output until it is complete, so that it can start again.
    pub is_buffered: bool,
    /// Whether more choices of the same prompt are sent once this sub-request is accepted.
    pub precedes_choices: bool,
}

/// Formats a truncated list of adapters for an error message.
fn describe_adapters(available: &[String]) -> String {
    const MAX_LISTED: usize = 8;
    let listed = available[..available.len().min(MAX_LISTED)].join(", ");
    match available.len() {
        0 => "no adapters are available".to_owned(),
        1..=MAX_LISTED => format!("available adapters: {listed}"),
        len => format!("available adapters: {listed} and {} more", len - MAX_LISTED),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_prompt_logprobs_fit_in_a_frame() {
        let token = SampledToken {
            id: u32::MAX,
            logprob: Some(-1.0),
            top: Vec::new(),
        };
        let bytes = rmp_serde::to_vec(&token).expect("encodes").len();
        assert!(bytes * crate::sampling::MAX_PROMPT_LOGPROBS < 7 << 20);
    }

    #[test]
    fn decode_distinguishes_frames_from_migration_events() {
        let token = SampledToken {
            id: 7,
            logprob: None,
            top: Vec::new(),
        };
        for tokens in [Vec::new(), vec![token; 40]] {
            let frame = GenerateFrame {
                choice: 3,
                tokens,
                cached_tokens: Some(5),
                finish: None,
                parsed: None,
                prompt_logprobs: Vec::new(),
                weight_version: None,
                routed_experts: None,
                worker_wait_ms: None,
                discarded_tokens: None,
            };
            let bytes = rmp_serde::to_vec(&frame).expect("encodes");
            assert_eq!(
                WorkerMessage::decode(&bytes).expect("message decodes"),
                WorkerMessage::Frame(frame)
            );
        }

        for event in [
            MigrationEvent::Requested,
            MigrationEvent::Completed,
            MigrationEvent::ResumedAt(0),
            MigrationEvent::ResumedAt(100_000),
        ] {
            let bytes = rmp_serde::to_vec(&event).expect("encodes");
            assert_eq!(
                WorkerMessage::decode(&bytes).expect("message decodes"),
                WorkerMessage::Migration(event)
            );
        }

        assert!(
            WorkerMessage::decode(&[]).is_err()
                && WorkerMessage::decode(&[0x94, 1]).is_err()
                && WorkerMessage::decode(&[0xc1]).is_err()
        );
    }

    #[test]
    fn frame_with_the_fields_of_a_newer_release_is_decoded() {
        let sample = starling_golden::json!([0, [[7, null, []]], null, null, [], null]);
        let known = rmp_serde::to_vec(&sample).expect("encodes");
        let frame: GenerateFrame = starling_codec::decode(&known).expect("decodes");
        let mut newer = rmp_serde::to_vec(&frame).expect("encodes");
        // The low bits of the first byte are the array's length.
        newer[0] += 1;
        newer.extend(rmp_serde::to_vec("added").expect("encodes"));
        let decoded = WorkerMessage::decode(&newer).expect("decodes");
        assert_eq!(decoded, WorkerMessage::Frame(frame));
    }
}
