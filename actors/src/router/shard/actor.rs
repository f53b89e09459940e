//! The router shard actor: applies messages to its [`RouterCore`] and carries out the resulting
//! effects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::control::EncodedReply;
use starling_cluster::limits::STREAM_INACTIVITY_TIMEOUT;
use starling_cluster::supervision::{Handle, TaskOwner};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{BlockHash, WorkerId};
use starling_kv::index::{CacheOwner, Overlap, Precision, TierSizes};
use starling_metrics::Metric;
use starling_protocol::health::QuarantineEntry;
use starling_protocol::routing::{RequestProgress, RouteReply};

use super::handle::ShardHandle;
use super::message::{ShardMsg, ShardQuery};
use super::ownership::{WARMUP_POLL_INTERVAL, Warmup, count_unknown_caches, merge_partitions};
use super::probes::{register_metrics, send_pair};
use super::rejection::to_rpc_error;
use super::route_stream::RouteStreams;
use super::{HELD_FRAME, MIGRATE_FRAME, PREEMPT_FRAME, PREFETCH_TAG};
use crate::indexer::handle::{IndexHandle, ReportReader};
use crate::node_status::update_node_status;
use crate::router::core::CacheIndex;
use crate::router::core::decision::RoutingDecision;
use crate::router::core::{Effect, QUEUE_TICK_INTERVAL, RouteId, RouterCore, TICK_INTERVAL};
use crate::router::request::SchedulingRequest;
use crate::router::sharding::partitioning::WINDOW;

/// Minimum time between scans of worker health.
const HEALTH_SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Time between the empty frames that let queued clients detect a shard that hangs on a live node.
/// Each wakes a request's task, so they are rare. The link's own pings detect a lost node sooner.
const KEEPALIVE_INTERVAL: Duration = STREAM_INACTIVITY_TIMEOUT.checked_div(3).unwrap();

pub(crate) struct RouterShard;

pub(crate) struct ShardState {
    core: RouterCore,
    streams: RouteStreams,
    reports: ReportReader,
    shared: Arc<ShardHandle>,
    /// Sends to this actor instance only, so that messages from its timers and closing streams
    /// cannot reach a restarted actor.
    mailbox: Handle<ShardMsg>,
    tasks: TaskOwner,
    is_queue_timer_armed: bool,
    warmup: Warmup,
    next_health_scan: Duration,
    next_keepalive: Duration,
}

impl Actor for RouterShard {
    type Msg = ShardMsg;
    type State = ShardState;
    type Arguments = Arc<ShardHandle>;

    async fn pre_start(
        &self,
        myself: ActorRef<ShardMsg>,
        shared: Arc<ShardHandle>,
    ) -> Result<ShardState, ActorProcessingErr> {
        // No task limit: `ShardHandle` already bounds the number of streams, each of which has one
        // task, and spawning a timer must not fail.
        let tasks = TaskOwner::new(usize::MAX, &myself);
        let mailbox = shared.handle().pinned_to(myself);
        register_metrics();

        Ok(ShardState {
            core: RouterCore::new(
                shared.config.policy.clone(),
                Some(shared.config.queue.clone()),
                rand::random(),
            ),
            streams: RouteStreams::new(mailbox.clone(), tasks.spawner()),
            reports: ReportReader::new(&shared.index),
            warmup: Warmup::new(shared.index.now()),
            shared,
            mailbox,
            tasks,
            is_queue_timer_armed: false,
            next_health_scan: Duration::ZERO,
            next_keepalive: Duration::ZERO,
        })
    }

    async fn post_start(
        &self,
        _myself: ActorRef<ShardMsg>,
        state: &mut ShardState,
    ) -> Result<(), ActorProcessingErr> {
        state.shared.publish();
        state.update_ownership(state.shared.index.now());
        state.schedule(TICK_INTERVAL, ShardMsg::Tick);
        Ok(())
    }

    async fn handle(
        &self,
        _myself: ActorRef<ShardMsg>,
        message: ShardMsg,
        state: &mut ShardState,
    ) -> Result<(), ActorProcessingErr> {
        let now = state.shared.index.now();
        match message {
            ShardMsg::Route {
                input,
                overlaps,
                stream,
            } => {
                state.refresh_workers(now);
                let id = state.streams.register(stream);
                state
                    .core
                    .route(id, *input, &overlaps, &*state.shared.index, now);
            }
            ShardMsg::Progress(id, progress) => state.core.record_progress(id, progress, now),
            ShardMsg::Release { id, outcome, .. } => {
                if let Some(outcome) = outcome {
                    state
                        .core
                        .record_progress(id, RequestProgress::Completed(outcome), now);
                }
                state.release(id, now);
            }
            ShardMsg::Probed(probe, outcomes) => state.core.record_probe(&probe, outcomes, now),
            ShardMsg::TickQueues => state.tick_queues(now),
            ShardMsg::Tick => state.tick(now),
            ShardMsg::UpdateOwnership => state.update_ownership(now),
            ShardMsg::Query(query, port, _permit) => {
                // Sending fails only if the caller has stopped waiting.
                port.send(state.handle_query(query, now)).ok();
            }
            #[cfg(test)]
            ShardMsg::MigrateAll => state.streams.broadcast(&Bytes::from_static(MIGRATE_FRAME)),
        }

        state.publish_gauges();
        while let Some(effect) = state.core.poll_effect() {
            state.apply_effect(effect, now)?;
        }
        Ok(())
    }
}

impl ShardState {
    /// Copies the latest catalog, load reports and worker health into the core.
    fn refresh_workers(&mut self, now: Duration) {
        let index = &self.shared.index;
        self.core
            .update_catalog(self.shared.catalog_cache.catalog(), now);
        for (worker, incarnation, received_at, report) in self.reports.take_unread(index) {
            self.core
                .update_load(&worker, incarnation, received_at, &report);
        }
        if now >= self.next_health_scan {
            self.next_health_scan = now + HEALTH_SCAN_INTERVAL;
            for (worker, is_healthy) in index.worker_health() {
                self.core.update_health(&worker, is_healthy);
            }
        }
    }

    fn tick(&mut self, now: Duration) {
        self.refresh_workers(now);
        self.core.tick(&*self.shared.index, now);
        self.core.rebalance(now);

        metrics::gauge!(Metric::RouterWorkersEjected.name()).set(self.core.num_ejected(now) as f64);
        metrics::gauge!(Metric::RouterSessionsWaiting.name())
            .set(self.core.num_waiting_sessions() as f64);

        let (requests, tenants): (Vec<_>, Vec<_>) = (self.core.quarantined(now))
            .partition(|entry| matches!(entry, QuarantineEntry::Request(_)));
        metrics::gauge!(Metric::RouterQuarantinedRequests.name()).set(requests.len() as f64);
        metrics::gauge!(Metric::RouterConfinedTenants.name()).set(tenants.len() as f64);
        self.schedule(TICK_INTERVAL, ShardMsg::Tick);
    }

    fn release(&mut self, id: RouteId, now: Duration) {
        self.streams.close(id);
        self.core.release(id, &*self.shared.index, now);
    }

    fn tick_queues(&mut self, now: Duration) {
        self.refresh_workers(now);
        self.core.tick_queues(&*self.shared.index, now);
        if now >= self.next_keepalive {
            self.next_keepalive = now + KEEPALIVE_INTERVAL;
            for id in self.core.queued_routes() {
                self.streams.send(id, Bytes::new());
            }
        }
        self.is_queue_timer_armed = false;
        self.arm_queue_timer();
    }

    fn arm_queue_timer(&mut self) {
        if !self.is_queue_timer_armed && self.core.has_queued() {
            self.is_queue_timer_armed = true;
            self.schedule(QUEUE_TICK_INTERVAL, ShardMsg::TickQueues);
        }
    }

    fn update_ownership(&mut self, now: Duration) {
        let shared = &self.shared;
        if !shared.ownership.is_warm() {
            let expects_peers = shared.config.expects_peers;
            let workers = count_unknown_caches(&shared.catalog_cache, &shared.index, expects_peers);
            if workers != Some(0) {
                if self.warmup.should_report(now) {
                    tracing::info!(workers, "waiting for the workers' KV cache snapshots");
                }
                if self
                    .warmup
                    .should_wait(shared.index.num_snapshot_frames(), now)
                {
                    return self.schedule(WARMUP_POLL_INTERVAL, ShardMsg::UpdateOwnership);
                }
                tracing::warn!(
                    workers,
                    "router warm-up timed out; serving with an incomplete KV index"
                );
            }
            shared.ownership.mark_warm();
            shared.publish();
        }
        self.core
            .update_catalog(shared.catalog_cache.catalog(), now);
        self.core
            .update_ownership(shared.catalog_cache.mesh().node());
        let desired = self.core.update_partitions(shared.config.partitioning, now);
        let precision = Some(shared.index.precision()).filter(|it| *it < Precision::FULL);
        update_node_status(shared.catalog_cache.mesh(), |status| {
            status.index_error_percent = precision.map(|it| (it.max_error() * 100.0).ceil() as u8);
            merge_partitions(&mut status.partitions, &desired);
        });
        self.schedule(WINDOW, ShardMsg::UpdateOwnership);
    }

    fn handle_query(&mut self, query: ShardQuery, now: Duration) -> Result<EncodedReply, RpcError> {
        // The lists of a large cluster are long, and a long reply delays its whole session.
        match query {
            ShardQuery::Explain(request, reply) => reply.with_compact(&self.core.explain(request)),
            ShardQuery::Traffic(reply) => reply.with(&self.core.traffic()),
            ShardQuery::WorkerStats(reply) => reply.with_compact(&self.core.worker_stats(now)),
            ShardQuery::Quarantine(reply) => {
                reply.with_compact(&Vec::from_iter(self.core.quarantined(now)))
            }
            ShardQuery::ClearQuarantine(fingerprint, reply) => {
                reply.with_compact(&self.core.clear_quarantine(fingerprint, now))
            }
        }
    }

    fn apply_effect(&mut self, effect: Effect, now: Duration) -> Result<(), ActorProcessingErr> {
        match effect {
            Effect::Routed(id, assignment) => {
                let decision = assignment.decision;
                self.streams.record_decision(id, &decision);
                record_cache_use(&decision);
                if let Some(queue_time) = assignment.queue_time {
                    metrics::histogram!(Metric::RouterQueueWaitSeconds.name())
                        .record(queue_time.as_secs_f64());
                }
                if !assignment.session_wait.is_zero() {
                    metrics::histogram!(Metric::RouterSessionWaitSeconds.name())
                        .record(assignment.session_wait.as_secs_f64());
                }

                let reply = RouteReply {
                    worker: decision.worker,
                    incarnation: decision.incarnation,
                    hit_blocks: decision.hit_blocks,
                    source: decision.source,
                    record: assignment.record.map(|record| *record),
                    summary: *assignment.summary,
                };
                if !self.streams.send(id, rmp_serde::to_vec(&reply)?.into()) {
                    self.release(id, now);
                    self.publish_gauges();
                }
            }
            Effect::Queued(id) => {
                self.streams.accept_queued(id);
                self.arm_queue_timer();
            }
            Effect::Held(id) => {
                self.streams.send(id, Bytes::from_static(HELD_FRAME));
            }
            Effect::Prefetch(id, plan) => {
                let frame = [PREFETCH_TAG, &rmp_serde::to_vec(&plan)?].concat();
                self.streams.send(id, frame.into());
            }
            Effect::Rejected(id, rejection) => self.streams.fail(id, to_rpc_error(rejection)),
            Effect::Migrate(id, migration) => {
                metrics::counter!(Metric::RouterRebalanced.name()).increment(1);
                tracing::info!(
                    from_ms = migration.source_step_ms,
                    to_ms = migration.target_step_ms,
                    "migrating a request to rebalance load"
                );
                self.streams.send(id, Bytes::from_static(MIGRATE_FRAME));
            }
            Effect::Intervened(mechanism, mode) => {
                let labels: [(_, &str); 2] =
                    [("mechanism", mechanism.into()), ("mode", mode.into())];
                metrics::counter!(Metric::RouterInterventions.name(), &labels).increment(1);
            }
            Effect::Preempt(id) => {
                metrics::counter!(Metric::RouterPreemptions.name()).increment(1);
                self.streams.send(id, Bytes::from_static(PREEMPT_FRAME));
            }
            Effect::Ejected(worker, reason) => {
                metrics::counter!(Metric::RouterEjections.name(), "reason" => reason.to_string())
                    .increment(1);
                tracing::warn!(%worker, %reason, "ejected a worker that fails where its peers succeed");
            }
            Effect::Probe(probe) => {
                let cache = self.shared.catalog_cache.clone();
                let mailbox = self.mailbox.clone();
                self.tasks.spawner().spawn(async move {
                    let outcomes = send_pair(&cache, &probe).await;
                    mailbox.cast(ShardMsg::Probed(probe.into(), outcomes)).ok();
                });
            }
            Effect::Quarantined(QuarantineEntry::Tenant(entry)) => tracing::warn!(
                tenant = entry.tenant,
                model = %entry.model,
                engines = entry.crashed.len(),
                "confined a tenant whose requests were running at several crashes; see `starling quarantine`"
            ),
            Effect::Quarantined(QuarantineEntry::Request(entry)) => tracing::warn!(
                request = %entry.request,
                fingerprint = entry.fingerprint,
                tenant = entry.tenant,
                engines = entry.workers.len(),
                "quarantined a request that crashes engines; see `starling quarantine`"
            ),
        }
        Ok(())
    }

    /// Sends `message` to this actor once, after `delay`.
    fn schedule(&self, delay: Duration, message: ShardMsg) {
        let mailbox = self.mailbox.clone();
        self.tasks.spawner().spawn(async move {
            tokio::time::sleep(delay).await;
            mailbox.cast(message).ok();
        });
    }

    fn publish_gauges(&self) {
        self.shared.set_gauges(
            self.core.num_reservations(),
            self.core.num_running(),
            self.core.num_queued(),
        );
    }
}

impl Drop for ShardState {
    fn drop(&mut self) {
        self.shared.set_gauges(0, 0, 0);
    }
}

impl CacheIndex for IndexHandle {
    fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap> {
        Self::overlaps(self, chain, prompt_tokens)
    }

    fn precision(&self) -> Precision {
        Self::precision(self)
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        Self::resolve_owner(self, owner)
    }

    fn record_dispatch(
        &self,
        decision: &RoutingDecision,
        request: &SchedulingRequest<'_>,
        sizes: TierSizes,
    ) {
        self.record_routed_prompt(
            &decision.worker,
            decision.incarnation,
            request.hashes,
            request.is_pass_through(),
            sizes,
        );
    }
}

fn record_cache_use(decision: &RoutingDecision) {
    for miss in &decision.cache_misses {
        let reason: &str = miss.reason.into();
        metrics::counter!(Metric::RouterMissedTokens.name(), "reason" => reason)
            .increment(miss.num_tokens().into());
    }

    let hits = [
        ("device", decision.hit_blocks),
        ("host", decision.loaded_blocks.host),
        ("disk", decision.loaded_blocks.disk),
        ("peer", decision.loaded_blocks.peer),
    ];
    for (source, num_blocks) in hits.into_iter().filter(|(_, count)| *count > 0) {
        metrics::counter!(Metric::RouterHitBlocksPredicted.name(), "source" => source)
            .increment(num_blocks.into());
    }
}
