//! Requests submitted to the worker actor, and their outputs.

use std::sync::Arc;

use starling_cluster::transport::stream::{Context, RpcError};
use starling_engine::{DisaggPhase, SubmitError};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::media::MediaItem;
use starling_protocol::model::ModelVersion;
use starling_protocol::pass_through::PassThroughRequest;
use starling_protocol::sampling::{SamplingParams, StopParams};
use starling_protocol::structured_output::StructuredOutput;
use tokio::sync::{mpsc, oneshot};

/// Engine-local request ID, unique until the engine restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct EngineRequestId(pub(crate) u64);

/// An output for a request's response stream.
#[derive(Debug)]
pub(crate) enum RequestOutput {
    /// New tokens or the finish reason of one choice.
    Frame(GenerateFrame),
    /// All choices have finished.
    End,
    /// The request failed.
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
    /// The model version that `hash_seed` belongs to.
    pub(crate) version: Option<ModelVersion>,
    pub(crate) adapter: Option<String>,
    pub(crate) adapter_digest: Option<String>,
    pub(crate) hash_seed: HashSeed,
    /// The unfinished choices.
    pub(crate) choices: Vec<ChoiceInput>,
    /// One per choice of a disaggregated request, and otherwise empty.
    pub(crate) phases: Vec<DisaggPhase>,
    pub(crate) sampling: SamplingParams,
    pub(crate) stop: StopParams,
    pub(crate) logprobs: Option<u8>,
    pub(crate) structured_output: Option<StructuredOutput>,
    pub(crate) priority: i32,
    pub(crate) pass_through: Option<Arc<PassThroughRequest>>,
    pub(crate) media: Vec<MediaItem>,
    pub(crate) trace_parent: Option<String>,
    /// Output channel, sized for the request's maximum output so that the worker actor never
    /// blocks.
    pub(crate) outbox: mpsc::Sender<RequestOutput>,
    /// Reports whether the engine admitted the request; see [`AdmissionReceiver`].
    pub(crate) admission: oneshot::Sender<Result<u64, SubmitError>>,
}

/// Receives the number of requests the engine has admitted, including this one, or the reason for
/// rejection. The router uses the number to determine whether a load report includes the request.
pub(crate) type AdmissionReceiver = oneshot::Receiver<Result<u64, SubmitError>>;

impl EngineRequest {
    /// Creates an engine request with the generation parameters of `spec`.
    pub(crate) fn new(
        key: EngineRequestId,
        hash_seed: HashSeed,
        choices: Vec<ChoiceInput>,
        spec: GenerateSpec,
        context: &Context,
        outbox: mpsc::Sender<RequestOutput>,
    ) -> (Self, AdmissionReceiver) {
        let (admission, admission_rx) = oneshot::channel();
        let engine_request = Self {
            key,
            version: spec.version,
            adapter: spec.adapter,
            adapter_digest: spec.adapter_digest,
            hash_seed,
            choices,
            phases: Vec::new(),
            sampling: spec.sampling,
            stop: spec.stop,
            logprobs: spec.logprobs,
            structured_output: spec.structured_output,
            priority: context.priority,
            pass_through: spec.pass_through,
            media: spec.media,
            trace_parent: context.trace_parent.clone(),
            outbox,
            admission,
        };

        (engine_request, admission_rx)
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
