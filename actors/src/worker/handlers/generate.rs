//! The generate endpoint: validates and admits requests. Refusals are typed and come before any accept.
//!
//! Called by links and local opens, on the runtime. Registered once per worker for the life of the node; the seat
//! leads to the worker's present life. Bounds: the command channel; the engine's queue says the last word.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::TrySendError;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::Context;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_cluster::transport::stream::Incoming;
use starling_cluster::transport::stream::StreamHandler;
use starling_engine::SubmitError;
use starling_engine::CacheIsolation;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_metrics::Metric;
use starling_protocol::generate::Accepted;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::generate::WorkerRequest;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio::time::timeout;

use crate::engine_handle::command::Command;
use crate::engine_handle::handle::CancelGuard;
use crate::engine_handle::handle::Port;
use crate::engine_handle::request::AnswerStart;
use crate::engine_handle::request::Delivery;
use crate::engine_handle::request::RequestKey;
use crate::engine_handle::request::Submission;
use crate::worker::context::InFlightGuard;
use crate::worker::context::WorkerShared;
use crate::worker::disagg::remote_prefill::Sourced;
use crate::worker::disagg::remote_prefill;
use crate::worker::errors::draining;
use crate::worker::errors::invalid;
use crate::worker::errors::overloaded;
use crate::worker::errors::refusal;
use crate::worker::errors::restarting;
use crate::worker::migration::inbound::Arriving;
use crate::worker::migration::inbound;
use crate::worker::structured_output::prepare;
use super::response_stream::RequestStream;
use super::response_stream::TypedEnd;
use super::response_stream::Wish;
use super::response_stream::forward;

/// Most answers of one request.
const CHOICES_MAX: u32 = 16;

/// How long admission waits for the current engine step to end; below the client's accept timeout.
const ADMISSION_WAIT: Duration = Duration::from_secs(5);

/// Takes requests.
pub(crate) struct GenerateDoor(pub(crate) Arc<WorkerShared>);

impl StreamHandler for GenerateDoor {
    fn open(&self, incoming: Incoming) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        async move {
            let Incoming { context, body, acceptor, .. } = incoming;
            match admit(&shared, &context, &body).await {
                Err(fault) => {
                    let reason = fault.kind.label();
                    metrics::counter!(Metric::WorkerRejected.name(), "reason" => reason).increment(1);
                    acceptor.reject(fault);
                }
                Ok(Admitted { outbox, cancel, in_flight, reply, may_move }) => {
                    // An opener that has gone drops the guards here, which cancels the sequences.
                    let Some((tx, rx)) = acceptor.accept(reply) else { return };
                    let deadline = Instant::now().checked_add(context.time_left);
                    let tasks = cancel.port.tasks.clone();
                    let leave = may_move.then(|| {
                        (Wish::of(&shared), cancel.port.lives.enter(context.request, context.attempt, cancel.key))
                    });
                    let tx = TypedEnd::new(tx);
                    let stream = RequestStream { outbox, tx, rx, cancel, in_flight, deadline, leave };
                    // Refused when the worker died just now: the guards cancel and end the stream with its fault.
                    tasks.spawn(forward(stream));
                }
            }
        }
        .boxed()
    }
}

struct Admitted {
    outbox: mpsc::Receiver<Delivery>,
    cancel: CancelGuard,
    in_flight: InFlightGuard,
    reply: Bytes,
    may_move: bool,
}

async fn admit(shared: &Arc<WorkerShared>, context: &Context, body: &[u8]) -> Result<Admitted, Fault> {
    let request: WorkerRequest = rmp_serde::from_slice(body)
        .map_err(|error| Fault::new(FaultKind::Invalid, format!("the request cannot be read: {error}")))?;
    let port = check(shared, &request)?;
    if request.spec.cache_salt.is_some() {
        check_cache_isolation(&shared.engine, shared.model.cache_isolation(), &context.tenant)?;
    }
    prepare(shared, request.spec.guide.as_ref()).await?;
    let in_flight = InFlightGuard::new(shared);
    // Counted first, then looked at again: a drain that begins between the two sees the count or is seen here.
    if shared.draining.load(Ordering::SeqCst) {
        return Err(draining(shared));
    }
    let key = port.key();
    let (sender, outbox) = mpsc::channel(outbox_frames(shared, &request.spec));
    let cancel = CancelGuard { port: port.clone(), key, ended: false };
    let seed = request.spec.hash_seed(shared.model.card().hash_seed);
    let may_move = request.may_move && shared.connector(&port).is_some();
    let spec = match begin(shared, &port, context, request, seed, key, &sender)? {
        Begin::Here(spec) => *spec,
        Begin::Apart(task) => {
            // Its number is not known before the engine has it: the router counts it until it should have been reported.
            let reply = accepted(shared, 0)?;
            if !port.tasks.spawn(task) {
                return Err(restarting());
            }
            return Ok(Admitted { outbox, cancel, in_flight, reply, may_move });
        }
    };
    let (verdict, mut answer) = oneshot::channel();
    let submission = Submission {
        key,
        hash_seed: seed,
        answers: answers(&spec),
        sampling: spec.sampling,
        stop: spec.stop,
        logprobs: spec.logprobs,
        guide: spec.guide,
        priority: context.priority,
        outbox: sender.clone(),
        verdict,
    };
    port.commands.try_send(Command::Submit(Box::new(submission))).map_err(|error| match error {
        TrySendError::Full(_) => overloaded("too many requests arrive at once"),
        TrySendError::Disconnected(_) => restarting(),
    })?;
    let number = match timeout(ADMISSION_WAIT, &mut answer).await {
        Ok(verdict) => verdict.map_err(|_| restarting())?.map_err(|error| refusal(&error))?,
        Err(_) => {
            // The engine is in a long step. Accept now, or the client would count the worker as failed.
            if !port.tasks.spawn(forward_late_rejection(answer, sender)) {
                return Err(restarting());
            }
            0
        }
    };
    accepted(shared, number).map(|reply| Admitted { outbox, cancel, in_flight, reply, may_move })
}

/// Fails an already accepted stream if the engine rejects its request.
async fn forward_late_rejection(verdict: oneshot::Receiver<Result<u64, SubmitError>>, outbox: mpsc::Sender<Delivery>) {
    tokio::select! {
        verdict = verdict => if let Ok(Err(error)) = verdict {
            // Fails only if the client has disconnected.
            outbox.try_send(Delivery::Fail(refusal(&error))).ok();
        },
        () = outbox.closed() => {}
    }
}

/// How a request begins.
enum Begin {
    /// It is computed here from its beginning.
    Here(Box<GenerateSpec>),
    /// Blocks of another worker come first.
    Apart(BoxFuture<'static, ()>),
}

fn begin(
    shared: &Arc<WorkerShared>,
    port: &Arc<Port>,
    context: &Context,
    request: WorkerRequest,
    seed: HashSeed,
    key: RequestKey,
    outbox: &mpsc::Sender<Delivery>,
) -> Result<Begin, Fault> {
    let WorkerRequest { spec, source, moves, .. } = request;
    let (shared, port, context, outbox) = (shared.clone(), port.clone(), context.clone(), outbox.clone());
    let kv = shared.connector(&port);
    if let Some(moves) = moves {
        let kv = kv.ok_or_else(|| Fault::new(FaultKind::Draining, "running requests are not taken over here"))?;
        let arriving = Arriving { shared, port, kv, moves, spec, context, seed, key, outbox };
        return Ok(Begin::Apart(inbound::run(arriving).boxed()));
    }
    let kv_blocks = port.limits.get().map_or(0, |limits| limits.kv_blocks);
    match source.zip(kv.filter(|_| remote_prefill::fits(&shared, &spec, kv_blocks))) {
        Some((source, kv)) => {
            let sourced = Sourced { shared, port, kv, source, spec, context, seed, key, outbox };
            Ok(Begin::Apart(remote_prefill::run(sourced).boxed()))
        }
        None => Ok(Begin::Here(Box::new(spec))),
    }
}

fn accepted(shared: &WorkerShared, number: u64) -> Result<Bytes, Fault> {
    let accepted = Accepted { worker: shared.id.clone(), incarnation: shared.incarnation, number };
    let reply = rmp_serde::to_vec(&accepted)
        .map_err(|error| Fault::new(FaultKind::Internal, format!("the reply could not be encoded: {error}")))?;
    Ok(reply.into())
}

/// The answers that are wanted here, each with what it has said before.
fn answers(spec: &GenerateSpec) -> Vec<AnswerStart> {
    let prompt: Arc<[TokenId]> = spec.prompt.as_slice().into();
    let start = |choice| {
        let (said, wanted) = spec.begun(choice);
        let answered = u32::try_from(said.len()).unwrap_or(u32::MAX);
        let tokens = if said.is_empty() { prompt.clone() } else { [&spec.prompt, said].concat().into() };
        wanted.then_some(AnswerStart { choice, tokens, answered })
    };
    (0..spec.choices).filter_map(start).collect()
}

/// Whether this worker, in this life, takes such a request at all.
fn check(shared: &WorkerShared, request: &WorkerRequest) -> Result<Arc<Port>, Fault> {
    if request.worker != shared.id {
        return Err(Fault::new(FaultKind::NotFound, format!("this is worker {}, not {}", shared.id, request.worker)));
    }
    if request.incarnation != shared.incarnation {
        metrics::counter!(Metric::StaleRefused.name(), "kind" => "worker").increment(1);
        let (given, own) = (request.incarnation, shared.incarnation);
        return Err(Fault::new(
            FaultKind::StaleIncarnation,
            format!("addressed to incarnation {given}, this is {own}"),
        ));
    }
    let spec = &request.spec;
    if !shared.serves(spec) {
        let message = format!("worker {} does not serve the requested version of `{}`", shared.id, spec.model);
        return Err(Fault::new(FaultKind::NotFound, message));
    }
    if let Some(adapter) = spec.adapter.as_ref().filter(|name| !shared.adapters.contains(name)) {
        return Err(Fault::new(FaultKind::NotFound, format!("worker {} has no adapter `{adapter}`", shared.id)));
    }
    if !(1..=CHOICES_MAX).contains(&spec.choices) {
        return Err(invalid(format!("{} choices; 1 to {CHOICES_MAX} are possible", spec.choices), "n"));
    }
    let begun = spec.so_far.len();
    if begun > 0 && (begun != spec.choices as usize || !(0..spec.choices).any(|choice| spec.begun(choice).1)) {
        return Err(invalid(format!("{begun} answers begun of {}, none of them to go on", spec.choices), "so_far"));
    }
    if shared.draining.load(Ordering::SeqCst) {
        return Err(draining(shared));
    }
    let port = shared.seat.now().ok_or_else(restarting)?;
    let limits = port.limits.get().ok_or_else(restarting)?;
    if port.load.borrow().load.waiting >= limits.waiting_max {
        return Err(overloaded("the queue is full"));
    }
    Ok(port)
}

/// Rejects a salted request that the engine cannot isolate.
fn check_cache_isolation(engine: &str, isolation: CacheIsolation, tenant: &str) -> Result<(), Fault> {
    let remedy = match isolation {
        // llama.cpp isolates by disabling its cache for all requests, which an anonymous client must not trigger.
        CacheIsolation::DisablesCache | CacheIsolation::Unsupported if tenant.is_empty() => "omit `cache_salt`",
        CacheIsolation::Unsupported => {
            "to share it, set cache-group=public for this key in --api-keys-file and omit `cache_salt`"
        }
        _ => return Ok(()),
    };
    Err(invalid(format!("engine {engine} cannot isolate its prefix cache; {remedy}"), "cache_salt"))
}

/// Frames a request can produce at most: one a token, and an end for each choice.
fn outbox_frames(shared: &WorkerShared, spec: &GenerateSpec) -> usize {
    let tokens = spec.stop.tokens_max.min(shared.model.card().context_length) as usize;
    // For one that comes from elsewhere, a word on that.
    spec.choices as usize * (tokens + 2) + 3
}

