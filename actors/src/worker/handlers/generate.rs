//! The generate endpoint: validates and admits requests.
//!
//! The handler stays registered across worker restarts. The command channel and the engine's
//! waiting queue bound admission.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{
    Context, IncomingStream, RpcError, RpcErrorKind, StreamHandler,
};
use starling_engine::CacheIsolation;
use starling_engine::native_disagg::NativeDisaggSupport;
use starling_ids::TokenId;
use starling_metrics::Metric;
use starling_protocol::disagg::KvSource;
use starling_protocol::generate::{
    Admission, AdmissionAck, GenerateSpec, MigrationSource, WorkerRequest,
};
use starling_protocol::pass_through::{
    DOCUMENT_CHUNK_BYTES, MAX_DOCUMENT_BYTES, MAX_TRANSCRIPT_CHUNKS,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::response_stream::{MigrationTrigger, RequestStream, StreamTxGuard, forward_outputs};
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::handle::{CancelGuard, EngineHandle};
use crate::engine_handle::mailbox::MailboxError;
use crate::engine_handle::request::{AdmissionReceiver, ChoiceInput, EngineRequest, RequestOutput};
use crate::transfer::KvPoolHandle;
use crate::worker::adapters::AdapterError;
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::disagg::native::NativeDecode;
use crate::worker::disagg::remote_prefill;
use crate::worker::errors::{
    WEIGHTS_CHANGED, adapter_error, admission_error, check_admitting, interrupted, invalid,
    overloaded, restarting,
};
use crate::worker::migration::inbound;
use crate::worker::remote_kv::RemoteKvRequest;
use crate::worker::request_spans::RequestSpans;
use crate::worker::state::VersionedCapabilities;
use crate::worker::structured_output::compile_grammar;

const MAX_CHOICES: u32 = 16;

/// How long to wait for the engine, which admits requests only between steps. Must be shorter than
/// the time a client waits for the stream to be accepted.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct GenerateHandler(pub(crate) Arc<WorkerContext>);

impl StreamHandler for GenerateHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        serve(self.0.clone(), incoming).boxed()
    }
}

async fn serve(worker: Arc<WorkerContext>, incoming: IncomingStream) {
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
    let Some((tx, rx)) = incoming.acceptor.accept(admitted.reply) else {
        return;
    };

    let cancel = admitted.cancel;
    let engine = cancel.engine.clone();
    let migration = admitted.allow_migration.then(|| {
        let active_requests = &cancel.engine.active_requests;
        let registration = active_requests.register(context.request, context.attempt, cancel.key);
        (MigrationTrigger::new(&worker), registration)
    });

    let stream = forward_outputs(RequestStream {
        outbox: admitted.outbox,
        tx: StreamTxGuard::new(tx),
        rx,
        cancel,
        in_flight: admitted.in_flight,
        deadline: Instant::now().checked_add(context.time_left),
        migration,
        spans,
    });

    // If the worker has stopped, the dropped guards cancel the request and fail the stream.
    engine.response_streams.push(stream.boxed());
}

struct AdmittedRequest {
    outbox: mpsc::Receiver<RequestOutput>,
    cancel: CancelGuard,
    in_flight: InFlightGuard,
    reply: Bytes,
    allow_migration: bool,
}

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
    ) -> Result<Self, RpcError> {
        if let Some(source) = request.migrate_from.clone() {
            let kv =
                kv.ok_or_else(|| RpcError::draining("this worker does not accept migrations"))?;
            return Ok(Self::Migrate(source, kv));
        }

        let is_eligible = |kv: &KvPoolHandle| {
            let kv_blocks = kv.engine.limits.get().map_or(0, |limits| limits.kv_blocks);
            remote_prefill::is_eligible(&*worker.model, &request.spec, kv_blocks)
        };
        match (request.source.clone(), worker.model.native_disagg(), kv) {
            (Some(source), Some(support), _) => Ok(Self::NativeDecode(source, support)),
            _ if worker.is_single_phase() => Err(RpcError::unavailable(
                "no prefill worker is available in this --native-disaggregation group",
            )),
            (Some(source), None, Some(kv)) if is_eligible(&kv) => Ok(Self::Pull(source, kv)),
            _ => Ok(Self::Local),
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
        check_cache_isolation(&worker.engine_name, isolation, &context.tenant)?;
    }
    compile_grammar(worker, request.spec.structured_output.as_ref()).await?;

    let mut in_flight = InFlightGuard::new(worker);
    // Check again now that the request counts as in flight, so that a concurrent drain either waits
    // for it or rejects it here.
    check_admitting_or_continuing(worker, &request)?;

    let kv = worker.kv_pool_of(&engine);
    let allow_migration = request.supports_migration
        && kv.is_some()
        && worker.model.transfer_support(&request.spec).blocks;
    let plan = AdmissionPlan::select(worker, &request, kv)?;
    let loading = in_flight.lease_adapter(&request.spec);
    let is_moved = matches!(plan, AdmissionPlan::Migrate(..));
    in_flight.record_prompt(&request.spec, is_moved);

    let key = engine.allocate_request_id();
    let (sender, outbox) = mpsc::channel(outbox_capacity(&request.spec));
    let cancel = CancelGuard::new(&engine, key);

    let spec = request.spec;
    let seed = spec.hash_seed(capabilities.card.hash_seed);

    let remote = |kv, spec| RemoteKvRequest {
        worker: worker.clone(),
        kv,
        spec,
        context: context.clone(),
        seed,
        key,
        outbox: sender.clone(),
    };

    let failures = sender.clone();
    let must_wait = loading.is_some();
    let defer = |task| {
        defer_admission(
            &engine,
            match loading {
                Some(loading) => run_with_adapter(loading, task, failures).boxed(),
                None => task,
            },
        )
    };

    let admission = match plan {
        AdmissionPlan::Migrate(source, kv) => {
            defer(inbound::run(remote(kv, spec), source).boxed())?
        }
        AdmissionPlan::NativeDecode(source, support) => {
            let decode = NativeDecode {
                worker: worker.clone(),
                engine: engine.clone(),
                support,
                source,
                spec: spec.clone(),
                context: context.clone(),
                is_continuation: request.is_continuation,
            };
            let (engine_request, admission) =
                EngineRequest::new(key, seed, choice_inputs(&spec), spec, context, sender);
            defer(decode.run(engine_request, admission).boxed())?
        }
        AdmissionPlan::Pull(source, kv) => {
            if !source.compute {
                spans.start_prefill();
            }
            let task = remote_prefill::run(remote(kv, spec), source);
            defer(task.boxed())?
        }
        AdmissionPlan::Local => {
            spans.start_prefill();
            let choices = choice_inputs(&spec);
            let (engine_request, admission) =
                EngineRequest::new(key, seed, choices, spec, context, sender);
            if must_wait {
                defer(submit_accepted(engine.clone(), engine_request, admission).boxed())?
            } else {
                submit(&engine, engine_request, admission).await?
            }
        }
    };

    Ok(AdmittedRequest {
        outbox,
        cancel,
        in_flight,
        reply: encode_accepted(worker, admission)?,
        allow_migration,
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

/// Submits a request for local prefill.
async fn submit(
    engine: &EngineHandle,
    engine_request: EngineRequest,
    mut admission: AdmissionReceiver,
) -> Result<Admission, RpcError> {
    let outbox = engine_request.outbox.clone();
    let command = EngineCommand::Submit(Box::new(engine_request));
    let sent = engine.mailbox.try_send(command);
    sent.map_err(|error| match error {
        MailboxError::Full => overloaded("engine command queue is full"),
        MailboxError::Stopped => restarting(),
    })?;

    match timeout(ADMISSION_TIMEOUT, &mut admission).await {
        Ok(Ok(Ok(position))) => Ok(Admission::At(position)),
        Ok(Ok(Err(error))) => Err(admission_error(&error)),
        Ok(Err(_)) => Err(restarting()),
        // The engine is in a long step. Accept now, or the client would count the worker as failed.
        Err(_) => defer_admission(engine, forward_late_rejection(admission, outbox).boxed()),
    }
}

/// Like [`submit`], for a request whose stream has been accepted.
async fn submit_accepted(
    engine: Arc<EngineHandle>,
    request: EngineRequest,
    admission: AdmissionReceiver,
) {
    let outbox = request.outbox.clone();
    if let Err(error) = submit(&engine, request, admission).await {
        outbox.try_send(RequestOutput::Fail(error)).ok();
    }
}

/// Runs `task` once the request's adapter is loaded, unless the request ends before.
async fn run_with_adapter(
    loading: impl Future<Output = Result<(), AdapterError>>,
    task: BoxFuture<'static, ()>,
    outbox: mpsc::Sender<RequestOutput>,
) {
    let loaded = tokio::select! {
        biased;
        () = outbox.closed() => return,
        loaded = loading => loaded,
    };
    match loaded {
        Ok(()) => task.await,
        Err(error) => drop(outbox.try_send(RequestOutput::Fail(adapter_error(error)))),
    }
}

/// Spawns a task that completes admission after the stream is accepted. The router keeps adding
/// the request to the worker's reported load until a report is expected to include it.
fn defer_admission(
    engine: &EngineHandle,
    task: BoxFuture<'static, ()>,
) -> Result<Admission, RpcError> {
    let is_spawned = engine.tasks.spawn(task);
    is_spawned
        .then_some(Admission::Pending)
        .ok_or_else(restarting)
}

/// Fails an already accepted stream if the engine rejects its request.
async fn forward_late_rejection(admission: AdmissionReceiver, outbox: mpsc::Sender<RequestOutput>) {
    tokio::select! {
        admission = admission => if let Ok(Err(error)) = admission {
            // Fails only if the client has disconnected.
            outbox.try_send(RequestOutput::Fail(admission_error(&error))).ok();
        },
        () = outbox.closed() => {}
    }
}

fn encode_accepted(worker: &WorkerContext, admission: Admission) -> Result<Bytes, RpcError> {
    let accepted = AdmissionAck {
        worker: worker.id.clone(),
        incarnation: worker.incarnation,
        admission,
    };
    let reply = rmp_serde::to_vec(&accepted)
        .map_err(|error| RpcError::internal(format!("failed to encode reply: {error}")))?;
    Ok(reply.into())
}

/// Returns the unfinished choices with their previous output.
pub(crate) fn choice_inputs(spec: &GenerateSpec) -> Vec<ChoiceInput> {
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
    let engine = worker.engine_handle.get().ok_or_else(restarting)?;
    let limits = engine.limits.get().ok_or_else(restarting)?;
    if engine.load.borrow().load.waiting >= limits.max_waiting {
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

/// Returns an upper bound on a request's outputs: one per token, plus a finish frame per choice.
pub(super) fn outbox_capacity(spec: &GenerateSpec) -> usize {
    // The context length is no bound, because a remote engine may restart with a longer one. Unused
    // capacity is never allocated.
    let mut tokens = spec.stop.max_tokens as usize;
    if let Some(request) = &spec.pass_through {
        // An engine may split a token into reasoning, content, a function name and arguments.
        tokens = 4 * tokens + MAX_DOCUMENT_BYTES / DOCUMENT_CHUNK_BYTES;
        if request.api.is_audio() {
            tokens += MAX_TRANSCRIPT_CHUNKS;
        }
    }
    // The extra slots cover migration and end-of-stream messages.
    spec.choices as usize * (tokens + 2) + 3
}
