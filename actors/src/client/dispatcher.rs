//! Performs the steps of a [`Search`]: asks routers for a worker, sends the request there, and waits.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use serde::Serialize;
use starling_cluster::limits::upload_time;
use starling_cluster::transport::stream::{OpenedStream, RpcError, StreamError};
use starling_ids::{AttemptId, Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::attempt_log::AttemptLog;
use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::{AdmissionAck, GenerateError, GenerateSpec, MigrationSource};
use starling_protocol::routing::{
    AttemptFailure, FailureKind, RequestProgress, RouteReply, is_batch_priority,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::attempt::{Attempt, AttemptRecorder};
use super::output_progress::OutputProgress;
use super::recovery::AttemptState;
use super::recovery::error_classification::is_worker_failure;
use super::recovery::search::{Candidates, Outcome, QueueWatch, Refusal, Search, Step, WaitReason};
use super::request::ResumableRequest;
use super::routing::{ReservationGuard, WorkerAssignment, assign_locally, query_shards};
use super::state::ClientState;

/// Workers accept or reject between engine steps, so a longer delay indicates a hung worker.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Each change of the catalog wakes every waiting request, so changes within this time share a check.
const CHANGE_BATCH_TIME: Duration = Duration::from_millis(100);

/// Approximate encoded size of a request, excluding the prompt.
const REQUEST_OVERHEAD_BYTES: usize = 512;

/// A request, with the means to send it.
#[derive(Debug)]
pub(super) struct RequestDispatcher {
    pub(super) client: Arc<ClientState>,
    pub(super) request: ResumableRequest,
    pub(super) trace: Option<DecisionTrace>,
    pub(super) attempts: AttemptLog,
    pub(super) started_at: Instant,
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
    is_continuation: bool,
}

/// The changes of the catalog that one search has yet to see.
struct CatalogChanges {
    changes: watch::Receiver<u64>,
    last_batch_at: Instant,
}

impl CatalogChanges {
    /// Waits for the next batch of changes, or at most until `until`.
    async fn wait(&mut self, until: Option<Instant>) {
        let changed = async {
            // The cache that sends the changes lives as long as the client.
            self.changes.changed().await.ok();
            sleep_until(self.last_batch_at + CHANGE_BATCH_TIME).await;
        };
        match until {
            Some(until) => timeout_at(until, changed).await.unwrap_or_default(),
            None => changed.await,
        }

        self.changes.mark_unchanged();
        self.last_batch_at = Instant::now();
    }
}

impl RequestDispatcher {
    pub(super) fn new(
        client: Arc<ClientState>,
        request: ResumableRequest,
        trace: Option<DecisionTrace>,
        attempts: AttemptLog,
    ) -> Self {
        Self {
            client,
            request,
            trace,
            attempts,
            started_at: Instant::now(),
        }
    }

    /// Returns the attempt of the first worker that accepts the request before its deadline.
    pub(super) async fn find_worker(
        &mut self,
        search: &mut Search,
    ) -> Result<Attempt, GenerateError> {
        let deadline = self.request.deadline.into();
        let mut recorder = None;
        let found = timeout_at(deadline, self.perform_steps(search, &mut recorder)).await;
        found
            .unwrap_or(Err(GenerateError::Deadline))
            .inspect_err(|error| {
                recorder
                    .iter_mut()
                    .for_each(|last| last.record_error(error))
            })
            .map_err(|error| search.fail(error, &self.request))
    }

    /// `unsent` records the attempt that has no worker yet.
    async fn perform_steps(
        &mut self,
        search: &mut Search,
        unsent: &mut Option<AttemptRecorder>,
    ) -> Result<Attempt, GenerateError> {
        let client = self.client.clone();
        // Subscribing before the first decision ensures that no later change is missed.
        let mut changes = CatalogChanges {
            changes: client.catalog_cache.watch(),
            last_batch_at: Instant::now(),
        };
        let mut step = client.decide(|around| search.begin(&mut self.request, around));

        loop {
            let begin = || AttemptRecorder::begin(&self.attempts, search.purpose());
            let assigned = match step {
                Step::AskShard => {
                    unsent
                        .get_or_insert_with(begin)
                        .wait_for("a router to select a worker");
                    self.ask_shard(&mut changes).await
                }
                Step::SelectLocally(candidates) => self.select_locally(candidates),
                Step::Sleep(duration) => {
                    unsent
                        .get_or_insert_with(begin)
                        .wait_for("the backoff before a retry");
                    let _waiting = client.waiting.enter();
                    sleep(duration).await;
                    Err(Outcome::Woken)
                }
                Step::Wait(until, reason) => {
                    unsent.get_or_insert_with(begin).wait_for(reason.label());
                    Box::pin(self.wake_and_wait(until.into(), reason, &mut changes)).await;
                    Err(Outcome::Woken)
                }
                Step::GiveUp(error) => return Err(error),
            };
            let outcome = match assigned {
                Ok(assignment) => match self.send(assignment, search, unsent).await {
                    Ok(attempt) => return Ok(attempt),
                    Err(outcome) => outcome,
                },
                Err(outcome) => outcome,
            };
            step = client.decide(|around| search.next(outcome, &mut self.request, around));
        }
    }

    async fn ask_shard(
        &mut self,
        changes: &mut CatalogChanges,
    ) -> Result<WorkerAssignment, Outcome> {
        self.update_time_left();
        let Self {
            client, request, ..
        } = &*self;

        let routing = query_shards(client, &request.route, &request.spec, &request.context);
        let leaving = async {
            let mut watch = QueueWatch::default();
            // The first check needs no change, but most requests are routed before it is due.
            let mut until = Some(Instant::now() + CHANGE_BATCH_TIME);
            loop {
                changes.wait(until).await;
                if client.decide(|around| watch.must_leave(request, around)) {
                    return;
                }
                until = watch.leave_at.map(Instant::from_std);
            }
        };
        match select(pin!(routing), pin!(leaving)).await {
            Either::Left((routed, _)) => routed,
            Either::Right(_) => Err(Outcome::LeftQueue),
        }
    }

    fn select_locally(&self, candidates: Candidates) -> Result<WorkerAssignment, Outcome> {
        let catalog = self.client.catalog_cache.catalog();
        let models = match candidates {
            Candidates::Routable => &catalog.models,
            Candidates::Draining => &catalog.draining,
        };
        let is_batch_line = is_batch_priority(self.request.context.priority);
        assign_locally(&self.client, models, &self.request.route, is_batch_line)
            .map_err(Outcome::NotRouted)
    }

    async fn wake_and_wait(
        &self,
        until: Instant,
        reason: WaitReason,
        changes: &mut CatalogChanges,
    ) {
        let ResumableRequest { route, origin, .. } = &self.request;
        let _waiting = self.client.waiting.enter();
        let _pause = reason.is_pause().then(|| origin.hold_pause());
        if reason.wakes_sleeper() {
            let activator = &self.client.activator;
            activator.wake(&route.model.name, Some(route)).await;
        }
        changes.wait(Some(until)).await;
    }

    /// Sends the request to its assigned worker. A refusal releases the reservation.
    async fn send(
        &mut self,
        assignment: WorkerAssignment,
        search: &Search,
        unsent: &mut Option<AttemptRecorder>,
    ) -> Result<Attempt, Outcome> {
        let WorkerAssignment {
            mut reply,
            router,
            reservation,
        } = assignment;
        // The router returns to an excluded worker if it has no other.
        if self.request.route.migrate_from.as_ref() == Some(&reply.worker) {
            let rejection = RpcError::not_found("only the migration's source is available");
            return Err(Outcome::NotRouted(rejection));
        }
        if search.is_retry() {
            metrics::counter!(Metric::GatewayRetries.name()).increment(1);
        }

        let begin = || AttemptRecorder::begin(&self.attempts, search.purpose());
        let mut recorder = unsent.take().unwrap_or_else(begin);
        recorder.record_route(router, &mut reply);

        // The request may have waited in the router's queue.
        self.update_time_left();
        let opened = self.open(&reply).await;
        let id = self.request.reserve_attempt_ids(1);
        let error = match opened {
            Ok(opened) => {
                search.succeed(&mut self.request);
                return Ok(self.start_attempt(id, opened, reply, reservation, recorder));
            }
            // The stream's own timer can fire before the search's, and the worker is not to blame.
            Err(_) if Instant::now().into_std() >= self.request.deadline => {
                StreamError::Rejected(RpcError::deadline_exceeded("the deadline has passed"))
            }
            Err(error) => error,
        };

        recorder.record_failure(&error);
        if is_worker_failure(&error) {
            reservation.report_progress(RequestProgress::Failed(AttemptFailure {
                kind: FailureKind::Error,
                is_retryable: true,
            }));
        }
        Err(Outcome::Refused(Refusal {
            worker: reply.worker,
            incarnation: reply.incarnation,
            is_from_shard: reservation.is_from_shard(),
            error,
        }))
    }

    fn update_time_left(&mut self) {
        let request = &mut self.request;
        request.context.time_left = Instant::from_std(request.deadline) - Instant::now();
    }

    /// Reports an admission to the router.
    fn start_attempt(
        &mut self,
        id: AttemptId,
        opened: OpenedStream,
        routed: RouteReply,
        reservation: ReservationGuard,
        recorder: AttemptRecorder,
    ) -> Attempt {
        self.pin_revision(&routed.worker);
        let predicted_cached_tokens = self.predict_cached_tokens(&routed).unwrap_or(0);
        if let (Some(trace), Some(record)) = (&self.trace, routed.record) {
            trace.push(record);
        }
        // The position in the engine's admission order matches the request to load reports.
        if let Ok(accepted) = starling_codec::decode::<AdmissionAck>(&opened.reply)
            && let Some(position) = accepted.position
        {
            reservation.report_progress(RequestProgress::Admitted(position));
        }

        // The whole request was sent when the stream was opened, so close the sending half.
        opened.tx.end();
        Attempt {
            rx: Some(opened.rx),
            id,
            state: AttemptState {
                worker: routed.worker,
                incarnation: routed.incarnation,
                source: routed.source.map(|source| source.worker),
                output: OutputProgress::default(),
                is_resumed: self.request.num_unfinished_output_tokens() > 0,
                is_from_shard: reservation.is_from_shard(),
            },
            recorder,
            reservation: Some(reservation),
            hit_blocks: routed.hit_blocks,
            predicted_cached_tokens,
        }
    }

    /// Converts the router's prefix match to tokens. Returns `None` without a match, or if the
    /// worker publishes no KV events: an approximate match may have been evicted.
    fn predict_cached_tokens(&self, routed: &RouteReply) -> Option<u32> {
        if routed.hit_blocks == 0 || self.request.spec.codec.is_pass_through() {
            return None;
        }
        let catalog = self.client.catalog_cache.catalog();
        let model = catalog.models.get(&self.request.route.model)?;
        let index = model
            .workers
            .binary_search_by(|other| other.id.cmp(&routed.worker))
            .ok()?;
        let block_size = model.card.block_size;
        // An engine always computes the last prompt token, to get its logits.
        let max_tokens = self.request.route.prompt_tokens.saturating_sub(1);
        let blocks = routed.hit_blocks.min(max_tokens.checked_div(block_size)?);
        (!model.workers[index].status().kv_events_disabled).then_some(blocks * block_size)
    }

    /// Restricts failover and migration to workers with the same revision label as `worker`.
    /// Matching on the model card is not enough, because two revisions of a custom model may have
    /// identical cards.
    fn pin_revision(&mut self, worker: &WorkerId) {
        // Unlike the catalog, service discovery also lists a worker that has just begun to drain.
        let snapshot = self.client.catalog_cache.mesh().snapshot();
        if let Some(node) = snapshot.node(&worker.node)
            && node.record.is_complete()
        {
            let constraints = &mut self.request.route.constraints;
            constraints.pin_revision(&node.record.labels);
        }
    }

    async fn open(&self, routed: &RouteReply) -> Result<OpenedStream, StreamError> {
        let is_migration = self.request.migrate_from.is_some();
        let request = WorkerRequestRef {
            spec: &self.request.spec,
            worker: &routed.worker,
            incarnation: routed.incarnation,
            source: routed.source.as_ref().filter(|_| !is_migration),
            migrate_from: self.request.migrate_from.as_ref(),
            supports_migration: true,
            is_continuation: self
                .request
                .is_continuation(&self.client.catalog_cache.catalog()),
        };
        let mut body =
            Vec::with_capacity(REQUEST_OVERHEAD_BYTES + size_of_val(&*request.spec.prompt));
        rmp_serde::encode::write(&mut body, &request)
            .map_err(|error| StreamError::Broken(error.to_string()))?;

        let endpoint = endpoints::worker_generate(routed.worker.index);
        let mesh = self.client.catalog_cache.mesh();
        let node = &routed.worker.node;
        let context = self.request.context.clone();
        let limit = ACCEPT_TIMEOUT + upload_time(body.len());
        let opening = mesh.open(node, routed.incarnation, &endpoint, context, body.into());
        timeout(limit, opening)
            .await
            .map_err(|_| StreamError::Deadline)?
    }
}
