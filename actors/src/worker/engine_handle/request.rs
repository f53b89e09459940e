//! Requests submitted to the worker actor, and their outputs.

use std::sync::Arc;
use std::time::Instant;

use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::codec::Codec;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::pass_through::{
    DOCUMENT_CHUNK_BYTES, MAX_DOCUMENT_BYTES, MAX_TRANSCRIPT_CHUNKS,
};
use tokio::sync::mpsc;

/// Engine-local request ID, unique until the engine restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EngineRequestId(pub(crate) u64);

/// An output for a request's response stream.
#[derive(Debug)]
pub(crate) enum RequestOutput {
    /// The engine has admitted this many requests, including this one.
    Admitted(u64),
    /// New tokens or the finish reason of one choice.
    Frame(GenerateFrame),
    /// All choices have finished.
    End,
    /// The request was rejected or has failed.
    Fail(RpcError),
    /// The request migrated to another worker; no further output follows.
    MigratedOut,
    /// The request migrated to this worker after generating this many output tokens.
    MigratedIn(u32),
}

/// A request submitted to the worker actor.
#[derive(Debug)]
pub(crate) struct EngineRequest {
    pub(crate) key: EngineRequestId,
    pub(crate) spec: GenerateSpec,
    /// Belongs to the model version in `spec`.
    pub(crate) hash_seed: HashSeed,
    pub(crate) context: Context,
    /// The unfinished choices.
    pub(crate) choices: Vec<ChoiceInput>,
    /// Whether another worker may take over the request by naming its attempt.
    pub(crate) is_migratable: bool,
    /// When the worker received the request.
    pub(crate) received_at: Instant,
    /// Output channel, sized for the request's maximum output so that the worker actor never
    /// blocks.
    pub(crate) outbox: mpsc::Sender<RequestOutput>,
}

impl EngineRequest {
    /// Also returns the other end of the outbox.
    pub(super) fn new(
        key: EngineRequestId,
        spec: GenerateSpec,
        hash_seed: HashSeed,
        context: Context,
    ) -> (Self, mpsc::Receiver<RequestOutput>) {
        let (outbox, outputs) = mpsc::channel(outbox_capacity(&spec));
        let request = Self {
            key,
            choices: choice_inputs(&spec),
            spec,
            hash_seed,
            context,
            is_migratable: false,
            received_at: Instant::now(),
            outbox,
        };
        (request, outputs)
    }
}

/// Initial state of one choice of a request.
#[derive(Debug)]
pub(crate) struct ChoiceInput {
    /// Choice index.
    pub(crate) choice: u32,
    /// The prompt followed by any output generated on other workers.
    pub(crate) tokens: Arc<[TokenId]>,
    /// Number of trailing `tokens` that are output.
    pub(crate) num_output_tokens: u32,
}

/// Returns the unfinished choices with their previous output.
fn choice_inputs(spec: &GenerateSpec) -> Vec<ChoiceInput> {
    let prompt: Arc<[TokenId]> = spec.prompt.as_slice().into();
    let start = |(choice, output): (u32, &[TokenId])| {
        let num_output_tokens = u32::try_from(output.len()).unwrap_or(u32::MAX);
        let tokens = if output.is_empty() {
            prompt.clone()
        } else {
            [&spec.prompt, output].concat().into()
        };
        ChoiceInput {
            choice,
            tokens,
            num_output_tokens,
        }
    };
    spec.unfinished_choices().map(start).collect()
}

/// Returns an upper bound on a request's outputs: one per token, plus a finish frame per choice.
fn outbox_capacity(spec: &GenerateSpec) -> usize {
    // The context length is no bound, because a remote engine may restart with a longer one. Unused
    // capacity is never allocated.
    let mut tokens = spec.stop.max_tokens as usize;
    if spec.codec != Codec::Gateway {
        // An engine may split a token into reasoning, content, a function name and arguments.
        tokens *= 4;
    }
    if let Some(request) = spec.codec.pass_through() {
        tokens += MAX_DOCUMENT_BYTES / DOCUMENT_CHUNK_BYTES;
        if request.api.is_audio() {
            tokens += MAX_TRANSCRIPT_CHUNKS;
        }
    }
    // The extra slots cover admission, migration and end-of-stream messages.
    spec.choices as usize * (tokens + 2) + 4
}
