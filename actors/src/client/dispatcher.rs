//! Dispatches one request to a worker, with retries and mid-stream failover.
//!
//! A rejected or undeliverable request is retried immediately on another worker, subject to the
//! client's retry budget. If a worker fails mid-stream, another resumes from the prompt and the
//! tokens received so far. Sampling depends only on the seed and position, so the output is
//! unchanged.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use starling_cluster::transport::stream::{Context, RpcErrorKind, StreamError};
use starling_ids::{AttemptId, Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::constraints::REVISION_LABEL;
use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::{
    Admission, AdmissionAck, GenerateError, GenerateFrame, GenerateSpec, MigrationSource,
    PartialOutput,
};
use starling_protocol::routing::{RequestProgress, RouteReply, RouteRequest};
use tokio::time::Instant;

use super::attempt::Attempt;
use super::environment::{ClientStream, Environment, FrameSender, timeout_at};
use super::error_classification::{AttemptHistory, is_worker_failure};
use super::route_request::RouteRequestBuilder;
use super::routing::{ReservationGuard, WorkerAssignment, route};
use super::state::ClientState;
use crate::catalog::cache::MODEL_WAIT_TIMEOUT;

/// Maximum number of workers tried per dispatch.
const MAX_ATTEMPTS: u32 = 3;

/// How many times an overloaded worker may send the request back to the router queue before such
/// rejections count toward `MAX_ATTEMPTS`.
const MAX_REQUEUES: u32 = 16;

/// Workers accept or reject between engine steps, so a longer delay indicates a hung worker.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits consecutive failovers without a new token, in case the request itself crashes workers.
const MAX_FAILOVERS_WITHOUT_PROGRESS: u32 = 2;

/// How long a failover waits for a worker. Covers an actor restart, which takes seconds.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
const FAILOVER_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Approximate encoded size of a request, excluding the prompt.
const REQUEST_OVERHEAD_BYTES: usize = 512;

/// The state needed to send a request and later resume it on another worker.
#[derive(Debug)]
pub(super) struct RequestDispatcher<E> {
    pub(super) client: Arc<ClientState<E>>,
    pub(super) route_request: RouteRequest,
    route_builder: RouteRequestBuilder,
    pub(super) spec: GenerateSpec,
    pub(super) context: Context,
    pub(super) deadline: Instant,
    pub(super) started_at: Instant,
    pub(super) num_failovers: u32,
    pub(super) trace: Option<DecisionTrace>,
    failovers_without_progress: u32,
    /// The worker to migrate from. Set only by [`Self::fork_for_migration`].
    migrate_from: Option<MigrationSource>,
}

/// Borrowed form of [`starling_protocol::generate::WorkerRequest`], with the same encoding.
#[derive(Serialize)]
struct WorkerRequestRef<'a> {
    spec: &'a GenerateSpec,
    worker: &'a WorkerId,
    incarnation: Incarnation,
    source: Option<&'a KvSource>,
    migrate_from: Option<&'a MigrationSource>,
    supports_migration: bool,
}

impl<E: Environment> RequestDispatcher<E> {
    pub(super) fn new(
        client: Arc<ClientState<E>>,
        route_request: RouteRequest,
        route_builder: RouteRequestBuilder,
        spec: GenerateSpec,
        context: Context,
        deadline: Instant,
    ) -> Self {
        Self {
            client,
            route_request,
            route_builder,
            spec,
            context,
            deadline,
            started_at: E::now(),
            num_failovers: 0,
            trace: None,
            failovers_without_progress: 0,
            migrate_from: None,
        }
    }

    /// Finds a worker that accepts the request before its deadline and returns the open stream.
    pub(super) async fn dispatch(&mut self) -> Result<Attempt<E>, GenerateError> {
        self.client.failures.record_request();
        let dispatched = timeout_at::<E, _>(self.deadline, pin!(self.dispatch_or_wait())).await;
        let dispatched = dispatched.ok_or(GenerateError::Deadline)??;
        // Best-effort requests are rejected instead of queued. Once accepted, a request must be
        // able to queue for failover or migration.
        self.route_request.best_effort = false;
        Ok(dispatched)
    }

    /// Dispatches the request. If all of the model's workers are unreachable, waits briefly for
    /// their nodes to reconnect.
    async fn dispatch_or_wait(&mut self) -> Result<Attempt<E>, GenerateError> {
        let wait_deadline = E::now() + MODEL_WAIT_TIMEOUT;
        loop {
            let dispatched = self.dispatch_with_retries(AttemptHistory::default()).await;
            let is_unavailable = matches!(dispatched, Err(GenerateError::Unavailable(_)));
            let env = &self.client.env;
            if !is_unavailable
                || !env.catalog().is_pending(&self.spec.model)
                || E::now() >= wait_deadline
            {
                return dispatched;
            }
            env.wait_for_model(&self.spec.model, wait_deadline).await;
            let catalog = env.catalog();
            if !catalog.models.contains_key(&self.route_request.model)
                || !self.client.failures.try_acquire_retry()
            {
                return dispatched;
            }
        }
    }

    /// Records received tokens so that another worker can resume from them.
    pub(super) fn record_output(&mut self, frame: &GenerateFrame) {
        let outputs = &mut self.spec.partial_outputs;
        if outputs.is_empty() {
            outputs.resize_with(self.spec.choices as usize, PartialOutput::default);
        }
        if let Some(output) = outputs.get_mut(frame.choice as usize) {
            let token_ids = frame.tokens.iter().map(|token| token.id);
            output.tokens.extend(token_ids);
            output.finished |= frame.finish.is_some();
            self.failovers_without_progress = 0;
        }
    }

    /// Resumes the request after `worker` failed. Returns `None` if the error is not retryable or
    /// no worker accepts in time.
    pub(super) async fn fail_over(
        &mut self,
        worker: &WorkerId,
        error: &StreamError,
    ) -> Option<Attempt<E>> {
        // Pass-through output has no token IDs to resume from.
        let would_restart =
            self.spec.pass_through.is_some() && !self.spec.partial_outputs.is_empty();
        if would_restart || !can_fail_over(error) {
            return None;
        }

        self.failovers_without_progress += 1;
        self.num_failovers += 1;
        if self.failovers_without_progress > MAX_FAILOVERS_WITHOUT_PROGRESS {
            count_failover("exhausted");
            return None;
        }

        tracing::info!(request = %self.route_request.request, %worker, %error, "worker lost; failing over request");
        self.route_request.is_resumed = true;
        let wait_deadline = self.deadline.min(E::now() + FAILOVER_TIMEOUT);
        let resume = pin!(async {
            loop {
                let mut history = AttemptHistory::default();
                history.failed.push(worker.clone());
                match self.dispatch_with_retries(history).await {
                    Ok(dispatched) => return Some(dispatched),
                    Err(GenerateError::Unavailable(_) | GenerateError::Overloaded { .. }) => {
                        E::sleep(FAILOVER_RETRY_INTERVAL).await;
                    }
                    Err(_) => return None,
                }
            }
        });
        let outcome = timeout_at::<E, _>(wait_deadline, resume).await.flatten();

        count_failover(outcome.as_ref().map_or("failed", |_| "resumed"));
        outcome
    }

    /// Creates a dispatcher for the migration target and reserves a range of attempt IDs for it.
    pub(super) fn fork_for_migration(&mut self, migrate_from: MigrationSource) -> Self {
        let fork = Self {
            client: self.client.clone(),
            route_request: RouteRequest {
                is_resumed: true,
                migrate_from: Some(migrate_from.worker.clone()),
                ..self.route_request.clone()
            },
            spec: self.spec.clone(),
            context: self.context.clone(),
            migrate_from: Some(migrate_from),
            trace: self.trace.clone(),
            ..*self
        };
        self.reserve_attempt_ids(MAX_ATTEMPTS + MAX_REQUEUES);
        fork
    }

    pub(super) async fn open_migration_target(mut self) -> Option<Attempt<E>> {
        let history = AttemptHistory::excluding(self.route_request.migrate_from.as_ref());
        let dispatched = self.dispatch_with_retries(history).await;
        if let Err(error) = &dispatched {
            tracing::debug!(request = %self.route_request.request, %error, "no migration target available");
        }
        dispatched.ok()
    }

    /// Reserves `count` consecutive attempt IDs and returns the first.
    fn reserve_attempt_ids(&mut self, count: u32) -> AttemptId {
        let first = self.context.attempt;
        self.context.attempt = AttemptId(first.0.saturating_add(count));
        first
    }

    /// Returns the number of tokens received for choices that have not finished.
    pub(super) fn num_unfinished_output_tokens(&self) -> usize {
        let outputs = &self.spec.partial_outputs;
        let unfinished = outputs.iter().filter(|output| !output.finished);
        unfinished.map(|output| output.tokens.len()).sum()
    }

    async fn dispatch_with_retries(
        &mut self,
        mut history: AttemptHistory,
    ) -> Result<Attempt<E>, GenerateError> {
        let mut attempt = 0;
        let mut num_requeues = 0;
        self.route_builder
            .update_for_resume(&mut self.route_request, &self.spec);

        while attempt < MAX_ATTEMPTS {
            if attempt > 0 && !self.client.failures.try_acquire_retry() {
                metrics::counter!(Metric::GatewayRetriesDenied.name()).increment(1);
                break;
            }

            self.context.time_left = self.deadline.saturating_duration_since(E::now());
            self.route_request.exclude.clone_from(&history.exclude);
            self.route_request.failed.clone_from(&history.failed);
            let WorkerAssignment { reply, reservation } =
                match route(&self.client, &self.route_request, &self.context).await {
                    Ok(assignment) => assignment,
                    Err(rejection) => {
                        history.record_router_rejection(rejection);
                        break;
                    }
                };

            let worker = &reply.worker;
            // A request must not migrate to its own source.
            if self.route_request.migrate_from.as_ref() == Some(worker) {
                break;
            }
            if attempt + num_requeues > 0 {
                metrics::counter!(Metric::GatewayRetries.name()).increment(1);
            }

            // The request may have waited in the router's queue.
            self.context.time_left = self.deadline.saturating_duration_since(E::now());
            let opened = self.open(&reply).await;
            let id = self.reserve_attempt_ids(1);
            let error = match opened {
                Ok(opened) => return Ok(self.start_attempt(id, opened, reply, reservation)),
                Err(error) => error,
            };

            if is_worker_failure(&error) && E::now() < self.deadline {
                self.record_worker_failure(worker, reply.incarnation, Some(&reservation));
            }
            // If a router shard picked an overloaded worker, its view of the load was stale. Queue
            // at the router again without using up an attempt.
            if let StreamError::Rejected(rejection) = &error
                && rejection.kind == RpcErrorKind::Overloaded
                && reservation.is_from_shard()
                && num_requeues < MAX_REQUEUES
            {
                num_requeues += 1;
            } else {
                attempt += 1;
            }

            // Release the reservation before routing again.
            drop(reservation);
            tracing::debug!(request = %self.route_request.request, %worker, %error, "failed to dispatch request to worker");
            history.record_worker_error(worker, error)?;
        }

        Err(history.into_error())
    }

    /// Records that a worker accepted the request and reports the admission to the router.
    fn start_attempt(
        &mut self,
        id: AttemptId,
        opened: ClientStream<E>,
        routed: RouteReply,
        reservation: ReservationGuard<E>,
    ) -> Attempt<E> {
        self.pin_revision(&routed.worker);
        let predicted_cached_tokens = self.predict_cached_tokens(&routed).unwrap_or(0);
        if let (Some(trace), Some(record)) = (&self.trace, routed.record) {
            trace.push(record);
        }
        // The position in the engine's admission order matches the request to load reports.
        if let Ok(accepted) = starling_codec::decode::<AdmissionAck>(&opened.reply)
            && let Admission::At(position) = accepted.admission
        {
            reservation.report_progress(RequestProgress::Admitted(position));
        }

        // The whole request was sent when the stream was opened, so close the sending half.
        opened.tx.end();
        Attempt {
            rx: opened.rx,
            worker: routed.worker,
            incarnation: routed.incarnation,
            id,
            source: routed.source.map(|source| source.worker),
            hit_blocks: routed.hit_blocks,
            predicted_cached_tokens,
            reservation: Some(reservation),
            has_first_token: false,
        }
    }

    /// Converts the router's prefix match to tokens. Returns `None` without a match, or if the
    /// worker publishes no KV events: an approximate match may have been evicted.
    fn predict_cached_tokens(&self, routed: &RouteReply) -> Option<u32> {
        if routed.hit_blocks == 0 || self.spec.pass_through.is_some() {
            return None;
        }
        let catalog = self.client.env.catalog();
        let model = catalog.models.get(&self.route_request.model)?;
        let index = model
            .workers
            .binary_search_by(|other| other.id.cmp(&routed.worker))
            .ok()?;
        let block_size = model.card.block_size;
        // An engine always computes the last prompt token, to get its logits.
        let max_tokens = self.route_request.prompt_tokens.saturating_sub(1);
        let blocks = routed.hit_blocks.min(max_tokens.checked_div(block_size)?);
        (!model.workers[index].kv_events_disabled()).then_some(blocks * block_size)
    }

    /// Restricts failover and migration to workers with the same revision label as `worker`.
    /// Matching on the model card is not enough, because two revisions of a custom model may have
    /// identical cards.
    fn pin_revision(&mut self, worker: &WorkerId) {
        let catalog = self.client.env.catalog();
        if let Some(model) = catalog.models.get(&self.route_request.model)
            && let Ok(index) = model.workers.binary_search_by(|other| other.id.cmp(worker))
        {
            self.route_request.constraints.revision =
                model.workers[index].labels.get(REVISION_LABEL).cloned();
        }
    }

    /// Reports a worker that failed before its first token to the circuit breakers of the router
    /// shard and of this client.
    pub(super) fn record_worker_failure(
        &self,
        worker: &WorkerId,
        incarnation: Incarnation,
        reservation: Option<&ReservationGuard<E>>,
    ) {
        if let Some(reservation) = reservation {
            reservation.report_progress(RequestProgress::Failed);
        }
        self.client.failures.record_failure(worker, incarnation);
    }

    async fn open(&self, routed: &RouteReply) -> Result<ClientStream<E>, StreamError> {
        let is_migration = self.migrate_from.is_some();
        let request = WorkerRequestRef {
            spec: &self.spec,
            worker: &routed.worker,
            incarnation: routed.incarnation,
            source: routed.source.as_ref().filter(|_| !is_migration),
            migrate_from: self.migrate_from.as_ref(),
            supports_migration: true,
        };
        // Preallocate for the worst case of five bytes per token.
        let mut body = Vec::with_capacity(REQUEST_OVERHEAD_BYTES + 5 * self.spec.prompt.len());
        rmp_serde::encode::write(&mut body, &request)
            .map_err(|error| StreamError::Broken(error.to_string()))?;
        let endpoint = endpoints::worker_generate(routed.worker.index);
        let env = &self.client.env;
        let node = &routed.worker.node;
        let context = self.context.clone();
        let opening = pin!(env.open(node, routed.incarnation, &endpoint, context, body.into()));
        timeout_at::<E, _>(E::now() + ACCEPT_TIMEOUT, opening)
            .await
            .ok_or(StreamError::Deadline)?
    }
}

/// Returns whether another worker could continue the request after `error`.
fn can_fail_over(error: &StreamError) -> bool {
    match error {
        StreamError::Broken(_) | StreamError::Inactive(_) | StreamError::Connect { .. } => true,
        StreamError::Failed(rpc_error) => {
            // A remote engine may report overload only after its worker accepted the request.
            let is_worker_unavailable = matches!(
                rpc_error.kind,
                RpcErrorKind::Unavailable | RpcErrorKind::Draining | RpcErrorKind::StaleIncarnation
            );
            is_worker_unavailable || rpc_error.kind == RpcErrorKind::Overloaded
        }
        _ => false,
    }
}

fn count_failover(outcome: &'static str) {
    metrics::counter!(Metric::GatewayFailovers.name(), "outcome" => outcome).increment(1);
}
