//! The generate endpoint: validates and admits requests.
//!
//! The handler stays registered across worker restarts. The actor's mailbox and the engine's
//! waiting queue bound admission.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{Context, IncomingStream, RpcError, RpcErrorKind};
use starling_engine::CacheIsolation;
use starling_engine::interface::native_disagg::NativeDisaggSupport;
use starling_metrics::Metric;
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::{AdmissionAck, MigrationSource, WorkerRequest};
use starling_protocol::pass_through::EngineApi;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::response_stream::{MigrationTrigger, RequestStream, StreamTxGuard, forward_outputs};
use crate::transfer::encoding::encode;
use crate::worker::adapters::AdapterError;
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::disagg::native::NativeDecode;
use crate::worker::disagg::remote_prefill;
use crate::worker::engine_handle::handle::{EngineHandle, RequestOutputs};
use crate::worker::engine_handle::request::{EngineRequest, RequestOutput};
use crate::worker::errors::{
    WEIGHTS_CHANGED, adapter_error, check_admitting, interrupted, invalid, overloaded, restarting,
};
use crate::worker::handlers::inbound_migration;
use crate::worker::handlers::request_spans::RequestSpans;
use crate::worker::handlers::structured_output::compile_grammar;
use crate::worker::kv_pool::KvPoolHandle;
use crate::worker::state::VersionedCapabilities;

const MAX_CHOICES: u32 = 16;

/// How long to wait for the engine, which admits requests only between steps. Must be shorter than
/// the time a client waits for the stream to be accepted.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn serve(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    let mut context = incoming.context;
    let mut spans = RequestSpans::start(&worker.id, &mut context);
    let admitted = match admit(&worker, &context, &incoming.body, &mut spans).await {
        Ok(admitted) => admitted,
        Err(error) => {
            spans.record_error(&error);
            let reason = error.kind.label();
            metrics::counter!(Metric::WorkerRejected.name(), "reason" => reason).increment(1);
            return incoming.acceptor.reject(error);
        }
    };

    // If the client has disconnected, dropping the guards cancels the request.
    let Some((tx, rx)) = incoming.acceptor.accept(encode(&admitted.ack)) else {
        return;
    };

    let stream = forward_outputs(RequestStream {
        outputs: admitted.outputs,
        tx: StreamTxGuard::new(tx),
        rx,
        in_flight: admitted.in_flight,
        deadline: Instant::now().checked_add(context.time_left),
        trigger: admitted
            .allow_migration
            .then(|| MigrationTrigger::new(worker.watch_state())),
        spans,
        weight_versions: admitted.weight_versions,
    });

    // If the worker has stopped, the dropped guards cancel the request and fail the stream.
    admitted.engine.response_streams.push(stream);
}

struct AdmittedRequest {
    engine: Arc<EngineHandle>,
    outputs: RequestOutputs,
    in_flight: InFlightGuard,
    ack: AdmissionAck,
    allow_migration: bool,
    weight_versions: Vec<Option<String>>,
}

/// Obtains a request's KV blocks and submits it, after its stream has been accepted.
type Submission = BoxFuture<'static, Result<(), RpcError>>;

/// Where the KV blocks of a request's prompt come from.
enum AdmissionPlan {
    /// The worker that is running the request.
    Migrate(MigrationSource, Arc<KvPoolHandle>),
    /// A prefill server, from which the engine fetches them itself.
    NativeDecode(KvSource, NativeDisaggSupport),
    /// A worker that has cached the prefix or computes it.
    Pull(KvSource, Arc<KvPoolHandle>),
    /// The local engine.
    Local,
}

impl AdmissionPlan {
    fn select(
        worker: &WorkerContext,
        request: &WorkerRequest,
        kv: Option<Arc<KvPoolHandle>>,
        kv_blocks: u32,
    ) -> Result<Self, RpcError> {
        if let Some(source) = request.migrate_from.clone() {
            let kv =
                kv.ok_or_else(|| RpcError::draining("this worker does not accept migrations"))?;
            return Ok(Self::Migrate(source, kv));
        }

        let is_eligible = || remote_prefill::is_eligible(&*worker.model, &request.spec, kv_blocks);
        let pass_through = request.spec.codec.pass_through();
        match (request.source.clone(), worker.model.native_disagg(), kv) {
            _ if pass_through.is_some_and(|call| call.api.is_tokenization()) => Ok(Self::Local),
            (Some(source), Some(support), _) => Ok(Self::NativeDecode(source, support)),
            _ if worker.is_single_phase() => Err(RpcError::unavailable(
                "no prefill worker is available in this --native-disaggregation group",
            )),
            (Some(source), None, Some(kv)) if is_eligible() => Ok(Self::Pull(source, kv)),
            _ => Ok(Self::Local),
        }
    }

    fn into_submission(
        self,
        worker: Arc<WorkerContext>,
        engine: Arc<EngineHandle>,
        request: EngineRequest,
        is_continuation: bool,
    ) -> Submission {
        match self {
            Self::Migrate(source, kv) => inbound_migration::run(kv, request, source).boxed(),
            Self::NativeDecode(source, support) => {
                let decode = NativeDecode {
                    mesh: worker.mesh.clone(),
                    engine,
                    support,
                    source,
                    is_continuation,
                };
                decode.run(request).boxed()
            }
            Self::Pull(source, kv) => remote_prefill::run(worker, kv, request, source).boxed(),
            Self::Local => {
                async move { engine.submit(request, Vec::new()).map_err(RpcError::from) }.boxed()
            }
        }
    }
}

async fn admit(
    worker: &Arc<WorkerContext>,
    context: &Context,
    body: &[u8],
    spans: &mut RequestSpans,
) -> Result<AdmittedRequest, RpcError> {
    let mut request: WorkerRequest = starling_codec::decode(body).map_err(|error| {
        RpcError::invalid(format!("failed to decode generate request: {error}"))
    })?;
    let (engine, capabilities) = validate_request(worker, &request)?;
    // The actor and the sources of KV blocks check the version again.
    request.spec.version = Some(capabilities.version);
    disable_transfer_for_prompt_logprobs(worker, &mut request)?;
    if request.spec.cache_salt.is_some() {
        let isolation = worker.model.cache_isolation();
        check_cache_isolation(&worker.registration.engine_name, isolation, &context.tenant)?;
        let api = request.spec.codec.pass_through().map(|call| call.api);
        check_audio_isolation(api, !worker.registration.prefix_cache_disabled)?;
    }
    compile_grammar(&worker.model, request.spec.structured_output.as_ref()).await?;

    let mut in_flight = InFlightGuard::new(worker);
    // Check again now that the request counts as in flight, so that a concurrent drain either waits
    // for it or rejects it here.
    check_admitting_or_continuing(worker, &request)?;

    let kv = worker.kv_pool_of(&engine);
    let allow_migration = request.supports_migration
        && kv.is_some()
        && worker.model.transfer_support(&request.spec).blocks;
    let plan = AdmissionPlan::select(worker, &request, kv, capabilities.limits.kv_blocks)?;
    let loading = in_flight.lease_adapter(&request.spec, context.priority);
    let is_moved = matches!(plan, AdmissionPlan::Migrate(..));
    in_flight.record_prompt(&request.spec, is_moved);

    let spec = request.spec;
    let weight_version = worker.state().weight_version(spec.adapter.as_deref());
    let weight_versions = vec![Some(weight_version); spec.choices as usize];
    let seed = spec.hash_seed(capabilities.card.hash_seed);
    let (mut engine_request, mut outputs) = engine.new_request(spec, seed, context.clone());
    engine_request.is_migratable = allow_migration;
    if let AdmissionPlan::Local | AdmissionPlan::Pull(KvSource { compute: false, .. }, _) = plan {
        spans.start_prefill();
    }

    let position = if matches!(plan, AdmissionPlan::Local) && loading.is_none() {
        engine.submit(engine_request, Vec::new())?;
        wait_for_admission(&mut outputs).await?
    } else {
        let outbox = engine_request.outbox.clone();
        let submission = plan.into_submission(
            worker.clone(),
            engine.clone(),
            engine_request,
            request.is_continuation,
        );
        if !engine
            .tasks
            .spawn(run_deferred(loading, submission, outbox))
        {
            return Err(restarting());
        }
        None
    };

    Ok(AdmittedRequest {
        engine,
        outputs,
        in_flight,
        ack: AdmissionAck { position },
        allow_migration,
        weight_versions,
    })
}

/// Keeps a request for prompt logprobs on this worker, because transferred KV blocks have no logits.
fn disable_transfer_for_prompt_logprobs(
    worker: &WorkerContext,
    request: &mut WorkerRequest,
) -> Result<(), RpcError> {
    if request.spec.sampling.prompt_logprobs.is_none() {
        return Ok(());
    }
    if worker.is_single_phase() {
        let message = "`prompt_logprobs` is not supported by a decode-only engine";
        return Err(invalid(message.to_owned(), "prompt_logprobs"));
    }
    request.source = None;
    request.supports_migration = false;
    Ok(())
}

/// Returns the request's [position](AdmissionAck::position).
async fn wait_for_admission(outputs: &mut RequestOutputs) -> Result<Option<u64>, RpcError> {
    match timeout(ADMISSION_TIMEOUT, outputs.recv()).await {
        Ok(Some(RequestOutput::Admitted(position))) => Ok(Some(position)),
        Ok(Some(RequestOutput::Fail(error))) => Err(error),
        Ok(_) => Err(restarting()),
        // The engine is in a long step. Accept now, or the client would count the worker as failed.
        Err(_) => Ok(None),
    }
}

/// Runs `submission` once the request's adapter is loaded, unless the request ends before. The
/// router keeps adding the request to the worker's reported load until a report is expected to
/// include it.
async fn run_deferred(
    loading: Option<impl Future<Output = Result<(), AdapterError>>>,
    submission: Submission,
    outbox: mpsc::Sender<RequestOutput>,
) {
    let submit = async move {
        if let Some(loading) = loading {
            loading.await.map_err(adapter_error)?;
        }
        submission.await
    };

    tokio::select! {
        biased;
        // The guards release all blocks.
        () = outbox.closed() => {}
        result = submit => if let Err(error) = result {
            outbox.try_send(RequestOutput::Fail(error)).ok();
        },
    }
}

/// Checks that this worker can serve the request, and returns its engine with the capabilities
/// that the request was checked against.
pub(super) fn validate_request(
    worker: &WorkerContext,
    request: &WorkerRequest,
) -> Result<(Arc<EngineHandle>, Arc<VersionedCapabilities>), RpcError> {
    let id = &worker.id;
    if request.worker != *id {
        let message = format!(
            "request for worker {} was sent to worker {id}",
            request.worker
        );
        return Err(RpcError::not_found(message));
    }
    if request.incarnation != worker.incarnation {
        metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "worker").increment(1);
        let requested = request.incarnation;
        let current = worker.incarnation;
        let message = format!(
            "request is for node incarnation {requested}, but the current one is {current}"
        );
        return Err(RpcError::new(RpcErrorKind::StaleIncarnation, message));
    }

    let spec = &request.spec;
    if spec.model != worker.model.card().id {
        let message = format!("worker {id} does not serve `{}`", spec.model);
        return Err(RpcError::not_found(message));
    }
    let capabilities = worker
        .capabilities_for(spec)
        .ok_or_else(|| interrupted(WEIGHTS_CHANGED))?;

    let choices = spec.choices;
    if !(1..=MAX_CHOICES).contains(&choices) {
        let message = format!("n is {choices}, but must be between 1 and {MAX_CHOICES}");
        return Err(invalid(message, "n"));
    }

    let num_partial = spec.partial_outputs.len();
    let has_unfinished = spec.unfinished_choices().next().is_some();
    if num_partial > 0 && (num_partial != choices as usize || !has_unfinished) {
        let message = format!(
            "got {num_partial} partial outputs for {choices} choices; expected one per choice and at least one unfinished"
        );
        return Err(invalid(message, "partial_outputs"));
    }

    check_admitting_or_continuing(worker, request)?;
    let engine = worker
        .engine_handle
        .get()
        .filter(|_| !worker.state().is_starting());
    let engine = engine.ok_or_else(restarting)?;
    if engine.load.borrow().load.waiting >= capabilities.limits.max_waiting {
        return Err(overloaded("the queue is full"));
    }
    Ok((engine, capabilities))
}

/// A draining worker may be the last with its weights, so it still continues their responses.
fn check_admitting_or_continuing(
    worker: &WorkerContext,
    request: &WorkerRequest,
) -> Result<(), RpcError> {
    if request.is_continuation && worker.state().admits_continuations() {
        return Ok(());
    }
    check_admitting(worker)
}

/// Rejects a request with a `cache_salt` if the engine cannot keep its prefix cache entries
/// separate.
fn check_cache_isolation(
    engine: &str,
    isolation: CacheIsolation,
    tenant: &str,
) -> Result<(), RpcError> {
    let remedy = match isolation {
        // llama.cpp can honor a salt only by disabling its prefix cache for all requests, which a
        // client without a tenant must not be able to trigger.
        CacheIsolation::DisablesCache | CacheIsolation::Unsupported if tenant.is_empty() => {
            "omit `cache_salt`"
        }
        CacheIsolation::Unsupported => {
            "to share it, set cache-group=public for this key in --api-keys-file and omit `cache_salt`"
        }
        _ => return Ok(()),
    };
    let message = format!("engine {engine} cannot isolate its prefix cache; {remedy}");
    Err(invalid(message, "cache_salt"))
}

/// Rejects a request with a `cache_salt` for an audio endpoint, where no engine takes one, unless the
/// engine caches nothing.
fn check_audio_isolation(api: Option<EngineApi>, has_prefix_cache: bool) -> Result<(), RpcError> {
    if !(has_prefix_cache && api.is_some_and(EngineApi::is_audio)) {
        return Ok(());
    }
    let message = "the engine cannot isolate its prefix cache on audio endpoints; turn its prefix \
                   caching off or, to share the cache, set cache-group=public for this key in \
                   --api-keys-file and omit `cache_salt`";
    Err(invalid(message.to_owned(), "cache_salt"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_audio_needs_an_engine_without_a_prefix_cache() {
        for api in [EngineApi::Transcription, EngineApi::Translation] {
            assert!(check_audio_isolation(Some(api), true).is_err());
            assert!(check_audio_isolation(Some(api), false).is_ok());
        }
        assert!(check_audio_isolation(Some(EngineApi::Chat), true).is_ok());
        assert!(check_audio_isolation(None, true).is_ok());
    }
}
