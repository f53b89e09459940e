//! The generate endpoint: validates and admits requests.
//!
//! The handler stays registered across worker restarts. The command channel and the engine's
//! waiting queue bound admission.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::TrySendError;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{
    Context, IncomingStream, RpcError, RpcErrorKind, StreamHandler,
};
use starling_engine::{CacheIsolation, SubmitError};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_metrics::Metric;
use starling_protocol::generate::{AdmissionAck, GenerateSpec, WorkerRequest};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::response_stream::{MigrationTrigger, RequestStream, StreamTxGuard, forward_outputs};
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::handle::{CancelGuard, EngineHandle};
use crate::engine_handle::request::{ChoiceInput, RequestKey, RequestOutput, Submission};
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::disagg::remote_prefill;
use crate::worker::disagg::remote_prefill::RemoteKvRequest;
use crate::worker::errors::{admission_error, draining, invalid, overloaded, restarting};
use crate::worker::migration::inbound;
use crate::worker::migration::inbound::MigratingRequest;
use crate::worker::structured_output::compile_grammar;

const MAX_CHOICES: u32 = 16;

/// How long admission waits for the current engine step to end; below the client's accept timeout.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) struct GenerateHandler(pub(crate) Arc<WorkerContext>);

impl StreamHandler for GenerateHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        async move {
            let IncomingStream {
                context,
                body,
                acceptor,
                ..
            } = incoming;
            match admit(&shared, &context, &body).await {
                Err(error) => {
                    let reason = error.kind.label();
                    metrics::counter!(Metric::WorkerRejected.name(), "reason" => reason)
                        .increment(1);
                    acceptor.reject(error);
                }
                Ok(AdmittedRequest {
                    outbox,
                    cancel,
                    in_flight,
                    reply,
                    allow_migration,
                }) => {
                    // If the client has disconnected, dropping the guards cancels the request.
                    let Some((tx, rx)) = acceptor.accept(reply) else {
                        return;
                    };
                    let deadline = Instant::now().checked_add(context.time_left);
                    let tasks = cancel.engine.tasks.clone();
                    let migration = allow_migration.then(|| {
                        (
                            MigrationTrigger::new(&shared),
                            cancel.engine.active_requests.register(
                                context.request,
                                context.attempt,
                                cancel.key,
                            ),
                        )
                    });
                    let tx = StreamTxGuard::new(tx);
                    let stream = RequestStream {
                        outbox,
                        tx,
                        rx,
                        cancel,
                        in_flight,
                        deadline,
                        migration,
                    };
                    // If the worker has stopped, the dropped guards cancel the request and fail the
                    // stream.
                    tasks.spawn(forward_outputs(stream));
                }
            }
        }
        .boxed()
    }
}

struct AdmittedRequest {
    outbox: mpsc::Receiver<RequestOutput>,
    cancel: CancelGuard,
    in_flight: InFlightGuard,
    reply: Bytes,
    allow_migration: bool,
}

async fn admit(
    shared: &Arc<WorkerContext>,
    context: &Context,
    body: &[u8],
) -> Result<AdmittedRequest, RpcError> {
    let request: WorkerRequest = rmp_serde::from_slice(body).map_err(|error| {
        RpcError::invalid(format!("failed to decode generate request: {error}"))
    })?;
    let engine = validate_request(shared, &request)?;
    if request.spec.cache_salt.is_some() {
        check_cache_isolation(
            &shared.engine_name,
            shared.model.cache_isolation(),
            &context.tenant,
        )?;
    }
    compile_grammar(shared, request.spec.structured_output.as_ref()).await?;
    let in_flight = InFlightGuard::new(shared);
    // Recheck after incrementing: a concurrent drain either sees the count or is detected here.
    if shared.draining.load(Ordering::SeqCst) {
        return Err(draining(shared));
    }
    let key = engine.allocate_key();
    let (sender, outbox) = mpsc::channel(outbox_capacity(shared, &request.spec));
    let cancel = CancelGuard {
        engine: engine.clone(),
        key,
        finished: false,
    };
    let seed = request.spec.hash_seed(shared.model.card().hash_seed);
    let allow_migration = request.supports_migration && shared.connector(&engine).is_some();
    let spec = match select_start_mode(shared, &engine, context, request, seed, key, &sender)? {
        StartMode::Local(spec) => *spec,
        StartMode::AfterTransfer(task) => {
            // There is no admission number yet, so the router counts the request until a load
            // report is due to include it.
            let reply = encode_accepted(shared, 0)?;
            if !engine.tasks.spawn(task) {
                return Err(restarting());
            }
            return Ok(AdmittedRequest {
                outbox,
                cancel,
                in_flight,
                reply,
                allow_migration,
            });
        }
    };
    let (admission, mut admission_rx) = oneshot::channel();
    let submission = Submission {
        key,
        hash_seed: seed,
        choices: choice_inputs(&spec),
        sampling: spec.sampling,
        stop: spec.stop,
        logprobs: spec.logprobs,
        structured_output: spec.structured_output,
        priority: context.priority,
        outbox: sender.clone(),
        admission,
    };
    engine
        .commands
        .try_send(EngineCommand::Submit(Box::new(submission)))
        .map_err(|error| match error {
            TrySendError::Full(_) => overloaded("engine command queue is full"),
            TrySendError::Disconnected(_) => restarting(),
        })?;
    let admission_seq = match timeout(ADMISSION_TIMEOUT, &mut admission_rx).await {
        Ok(admission) => admission
            .map_err(|_| restarting())?
            .map_err(|error| admission_error(&error))?,
        Err(_) => {
            // The engine is in a long step. Accept now, or the client would count the worker as
            // failed.
            if !engine
                .tasks
                .spawn(forward_late_rejection(admission_rx, sender))
            {
                return Err(restarting());
            }
            0
        }
    };
    encode_accepted(shared, admission_seq).map(|reply| AdmittedRequest {
        outbox,
        cancel,
        in_flight,
        reply,
        allow_migration,
    })
}

/// Fails an already accepted stream if the engine rejects its request.
async fn forward_late_rejection(
    admission: oneshot::Receiver<Result<u64, SubmitError>>,
    outbox: mpsc::Sender<RequestOutput>,
) {
    tokio::select! {
        admission = admission => if let Ok(Err(error)) = admission {
            // Fails only if the client has disconnected.
            outbox.try_send(RequestOutput::Fail(admission_error(&error))).ok();
        },
        () = outbox.closed() => {}
    }
}

enum StartMode {
    /// Prefill runs on this worker.
    Local(Box<GenerateSpec>),
    /// A task pulls KV blocks from another worker and then submits the request.
    AfterTransfer(BoxFuture<'static, ()>),
}

fn select_start_mode(
    shared: &Arc<WorkerContext>,
    engine: &Arc<EngineHandle>,
    context: &Context,
    request: WorkerRequest,
    seed: HashSeed,
    key: RequestKey,
    outbox: &mpsc::Sender<RequestOutput>,
) -> Result<StartMode, RpcError> {
    let WorkerRequest {
        spec,
        source,
        migrate_from,
        ..
    } = request;
    let shared = shared.clone();
    let engine = engine.clone();
    let context = context.clone();
    let outbox = outbox.clone();
    let kv = shared.connector(&engine);
    if let Some(migration) = migrate_from {
        let kv = kv.ok_or_else(|| RpcError::draining("this worker does not accept migrations"))?;
        let incoming = MigratingRequest {
            shared,
            engine,
            kv,
            migration,
            spec,
            context,
            seed,
            key,
            outbox,
        };
        return Ok(StartMode::AfterTransfer(inbound::run(incoming).boxed()));
    }
    let kv_blocks = engine.limits.get().map_or(0, |limits| limits.kv_blocks);
    match source.zip(kv.filter(|_| remote_prefill::is_eligible(&shared, &spec, kv_blocks))) {
        Some((source, kv)) => {
            let remote = RemoteKvRequest {
                shared,
                engine,
                kv,
                source,
                spec,
                context,
                seed,
                key,
                outbox,
            };
            Ok(StartMode::AfterTransfer(
                remote_prefill::run(remote).boxed(),
            ))
        }
        None => Ok(StartMode::Local(Box::new(spec))),
    }
}

fn encode_accepted(shared: &WorkerContext, admission_seq: u64) -> Result<Bytes, RpcError> {
    let accepted = AdmissionAck {
        worker: shared.id.clone(),
        incarnation: shared.incarnation,
        admission_seq,
    };
    let reply = rmp_serde::to_vec(&accepted)
        .map_err(|error| RpcError::internal(format!("failed to encode reply: {error}")))?;
    Ok(reply.into())
}

/// Returns the unfinished choices with their previous output.
fn choice_inputs(spec: &GenerateSpec) -> Vec<ChoiceInput> {
    let prompt: Arc<[TokenId]> = spec.prompt.as_slice().into();
    let start = |choice| {
        let (output, unfinished) = spec.choice_progress(choice);
        let num_output_tokens = u32::try_from(output.len()).unwrap_or(u32::MAX);
        let tokens = if output.is_empty() {
            prompt.clone()
        } else {
            [&spec.prompt, output].concat().into()
        };
        unfinished.then_some(ChoiceInput {
            choice,
            tokens,
            num_output_tokens,
        })
    };
    (0..spec.choices).filter_map(start).collect()
}

/// Checks that this worker can serve the request, and returns its engine handle.
fn validate_request(
    shared: &WorkerContext,
    request: &WorkerRequest,
) -> Result<Arc<EngineHandle>, RpcError> {
    if request.worker != shared.id {
        return Err(RpcError::not_found(format!(
            "this is worker {}, not {}",
            shared.id, request.worker
        )));
    }
    if request.incarnation != shared.incarnation {
        metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "worker").increment(1);
        let requested = request.incarnation;
        let current = shared.incarnation;
        return Err(RpcError::new(
            RpcErrorKind::StaleIncarnation,
            format!("addressed to incarnation {requested}, this is {current}"),
        ));
    }
    let spec = &request.spec;
    if !shared.serves(spec) {
        let message = format!(
            "worker {} does not serve the requested version of `{}`",
            shared.id, spec.model
        );
        return Err(RpcError::not_found(message));
    }
    if let Some(adapter) = spec
        .adapter
        .as_ref()
        .filter(|name| !shared.adapters.contains(name))
    {
        return Err(RpcError::not_found(format!(
            "worker {} has no adapter `{adapter}`",
            shared.id
        )));
    }
    if !(1..=MAX_CHOICES).contains(&spec.choices) {
        return Err(invalid(
            format!(
                "n is {}, but must be between 1 and {MAX_CHOICES}",
                spec.choices
            ),
            "n",
        ));
    }
    let num_partial = spec.partial_outputs.len();
    if num_partial > 0
        && (num_partial != spec.choices as usize
            || !(0..spec.choices).any(|choice| spec.choice_progress(choice).1))
    {
        return Err(invalid(
            format!(
                "got {num_partial} partial outputs for {} choices; expected one per choice and at least one unfinished",
                spec.choices
            ),
            "partial_outputs",
        ));
    }
    if shared.draining.load(Ordering::SeqCst) {
        return Err(draining(shared));
    }
    let engine = shared.engine_handle.get().ok_or_else(restarting)?;
    let limits = engine.limits.get().ok_or_else(restarting)?;
    if engine.load.borrow().load.waiting >= limits.max_waiting {
        return Err(overloaded("the queue is full"));
    }
    Ok(engine)
}

/// Rejects a salted request that the engine cannot isolate.
fn check_cache_isolation(
    engine: &str,
    isolation: CacheIsolation,
    tenant: &str,
) -> Result<(), RpcError> {
    let remedy = match isolation {
        // llama.cpp isolates by disabling its cache for all requests, which an anonymous client
        // must not trigger.
        CacheIsolation::DisablesCache | CacheIsolation::Unsupported if tenant.is_empty() => {
            "omit `cache_salt`"
        }
        CacheIsolation::Unsupported => {
            "to share it, set cache-group=public for this key in --api-keys-file and omit `cache_salt`"
        }
        _ => return Ok(()),
    };
    Err(invalid(
        format!("engine {engine} cannot isolate its prefix cache; {remedy}"),
        "cache_salt",
    ))
}

/// Returns an upper bound on a request's outputs: one per token, plus a finish frame per choice.
fn outbox_capacity(shared: &WorkerContext, spec: &GenerateSpec) -> usize {
    let tokens = spec.stop.max_tokens.min(shared.model.card().context_length) as usize;
    // The extra slots cover migration and end-of-stream messages.
    spec.choices as usize * (tokens + 2) + 3
}
