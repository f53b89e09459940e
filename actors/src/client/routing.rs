//! Routes a request through the router shard that owns its partition of the model's traffic, or
//! locally in its place.
//!
//! The shard reserves capacity on the selected worker for as long as the stream to the shard stays
//! open. Dropping the [`WorkerAssignment`] closes the stream.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use starling_balance::{InFlightGuard, PickStrategy};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{
    Context, OpenedStream, RpcError, RpcErrorKind, StreamError, StreamRx, StreamTx,
};
use starling_ids::{Incarnation, NodeId, WorkerId};
use starling_protocol::attempt_log::RouteSummary;
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::VersionedModel;
use starling_protocol::routing::{
    CONSTRAINTS_PARAM, PrefetchPlan, QUARANTINE_PARAM, RequestProgress, RouteReply, RouteRequest,
};
use tokio::time::{Instant, timeout};

use super::recovery::search::Outcome;
use super::request::route::session_key;
use super::state::ClientState;
use crate::catalog::snapshot::{Catalog, CatalogModel, CatalogWorker};
use crate::indexer::handle::IndexedWorker;
use crate::router::request::is_long_prompt;
use crate::router::shard::{HELD_FRAME, MIGRATE_FRAME, PREEMPT_FRAME, PREFETCH_TAG};
use crate::router::sharding::rendezvous::{SESSION_PARTITION, partition_for, rank_routers};
use crate::router::workers::saturation_thresholds::best_effort_limit;
use crate::transfer::TransferPeer;
use crate::worker::prefetch::commands::{LOAD_TIMEOUT, PrefetchReason, PrefetchRequest};

/// Routing takes microseconds, so exceeding this timeout indicates a dead or hung node.
const SHARD_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Shards to try before routing locally.
const MAX_SHARDS_TRIED: usize = 2;

/// How long a failed attempt waits for the shard to take note before the request is routed again.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

/// What a shard can ask of a running request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ShardCommand {
    Migrate,
    Preempt,
}

/// How a shard has queued a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum QueueState {
    NotQueued,
    Queued,
    /// The request has waited for KV memory.
    Held,
}

/// The selected worker and the capacity reserved on it.
#[derive(Debug)]
pub(super) struct WorkerAssignment {
    pub(super) reply: RouteReply,
    /// `None` if this node selected the worker.
    pub(super) router: Option<NodeId>,
    pub(super) reservation: ReservationGuard,
}

/// Releases the router reservation and the local in-flight count on drop.
#[derive(Debug)]
pub(super) struct ReservationGuard {
    /// `None` if the request was routed locally.
    stream: Option<RouteStream>,
    _in_flight: InFlightGuard<(WorkerId, Incarnation)>,
}

/// An open stream to a router shard, closed gracefully on drop.
#[derive(Debug)]
struct RouteStream {
    tx: Option<StreamTx>,
    rx: StreamRx,
}

impl RouteStream {
    /// Waits for a queued request's reply, and starts the prefetches that the shard asks for. Fails if
    /// the link to the shard's node breaks, or if the shard sends no keepalive within the stream's
    /// inactivity timeout.
    async fn wait_for_reply(
        &mut self,
        mesh: &Mesh,
        spec: &GenerateSpec,
        state: &mut QueueState,
    ) -> Result<Bytes, StreamError> {
        let mut prefetch = Fuse::<BoxFuture<'_, ()>>::terminated();
        loop {
            let mut next_frame = pin!(self.rx.recv());
            let next_frame = poll_fn(|cx| {
                _ = prefetch.poll_unpin(cx);
                next_frame.as_mut().poll(cx)
            });
            let closed = || {
                StreamError::Broken("the router shard closed the stream without a reply".to_owned())
            };
            let frame = next_frame.await.ok_or_else(closed)??;

            if let Some(plan) = frame.strip_prefix(PREFETCH_TAG) {
                let plan = starling_codec::decode(plan).map_err(|error| codec_error(&error))?;
                prefetch = request_prefetch(mesh, plan, spec).boxed().fuse();
            } else if frame == HELD_FRAME {
                *state = QueueState::Held;
            } else if !frame.is_empty() {
                return Ok(frame);
            }
        }
    }
}

impl Drop for RouteStream {
    fn drop(&mut self) {
        if let Some(tx) = self.tx.take() {
            tx.end();
        }
    }
}

impl ReservationGuard {
    /// Resolves when the shard sends a command. Cancel safe.
    pub(super) async fn next_command(&mut self) -> ShardCommand {
        if let Some(stream) = &mut self.stream {
            // The shard sends no keepalives while the request runs.
            stream.rx.set_inactivity_timeout(None);
            while let Some(Ok(frame)) = stream.rx.recv().await {
                match &*frame {
                    MIGRATE_FRAME => return ShardCommand::Migrate,
                    PREEMPT_FRAME => return ShardCommand::Preempt,
                    _ => {}
                }
            }
            // Losing the shard does not affect a running request.
        }
        std::future::pending().await
    }

    /// Releases the reservation and waits until the shard has handled all that was reported, which
    /// the next routing decision depends on.
    pub(super) async fn release(mut self) {
        let Some(stream) = &mut self.stream else {
            return;
        };
        if let Some(tx) = stream.tx.take() {
            tx.end();
        }
        let closed = async { while let Some(Ok(_)) = stream.rx.recv().await {} };
        timeout(RELEASE_TIMEOUT, closed).await.ok();
    }

    /// Returns whether a shard routed the request, in which case it can be queued again.
    pub(super) fn is_from_shard(&self) -> bool {
        self.stream.is_some()
    }

    /// Reports the request's progress to the shard. The message is dropped if the stream's
    /// flow-control window is full.
    pub(super) fn report_progress(&self, progress: RequestProgress) {
        if let Some(tx) = self.stream.as_ref().and_then(|stream| stream.tx.as_ref())
            && let Ok(bytes) = rmp_serde::to_vec(&progress)
        {
            tx.try_send(bytes.into()).ok();
        }
    }
}

/// Selects a worker of `models` without a router shard.
pub(super) fn assign_locally(
    client: &ClientState,
    models: &BTreeMap<VersionedModel, CatalogModel>,
    request: &RouteRequest,
    is_batch_line: bool,
) -> Result<WorkerAssignment, RpcError> {
    let model = models.get(&request.model);
    if let Some(reply) =
        model.and_then(|model| route_locally(client, model, request, is_batch_line))
    {
        return Ok(new_assignment(client, reply, None));
    }

    let mut message = format!("no worker is available for `{}`", request.model);
    if let Some(constraints) = request.constraints.describe() {
        message += &format!(" that {constraints}");
    }
    Err(RpcError::not_found(message))
}

/// Asks the router shards for a worker, and waits in the queue if there is none yet.
pub(super) async fn query_shards(
    client: &ClientState,
    request: &RouteRequest,
    spec: &GenerateSpec,
    context: &Context,
) -> Result<WorkerAssignment, Outcome> {
    let catalog = client.catalog_cache.catalog();
    let model = &request.model.name;
    let partition = select_partition(&catalog, request, &context.tenant);

    let mut shards = rank_routers(model, partition, catalog.routers.clone());
    shards.extend(rank_routers(
        model,
        partition,
        catalog.suspect_routers.clone(),
    ));

    let is_terminal = |rejection: &RpcError| match rejection.kind {
        RpcErrorKind::Overloaded | RpcErrorKind::DeadlineExceeded => true,
        RpcErrorKind::Invalid => matches!(
            rejection.param.as_deref(),
            Some(CONSTRAINTS_PARAM | QUARANTINE_PARAM)
        ),
        _ => false,
    };

    for shard in shards.iter().take(MAX_SHARDS_TRIED) {
        let mut state = QueueState::NotQueued;
        match query_shard(client, shard, request, spec, context, &mut state).await {
            Ok((reply, stream)) => {
                return Ok(new_assignment(client, reply, Some((shard.clone(), stream))));
            }
            Err(StreamError::Rejected(rejection) | StreamError::Failed(rejection))
                if is_terminal(&rejection) =>
            {
                return Err(Outcome::NotRouted(rejection));
            }
            Err(error) => {
                tracing::debug!(%shard, %error, request = %request.request, "route request to shard failed");
                if state != QueueState::NotQueued {
                    let was_held = state == QueueState::Held;
                    return Err(Outcome::QueueEntryLost { was_held });
                }
            }
        }
    }
    Err(Outcome::NoShard)
}

fn select_partition(catalog: &Catalog, request: &RouteRequest, tenant: &str) -> u32 {
    let num_partitions = catalog.num_partitions(&request.model.name);
    let is_long = |model: &CatalogModel| {
        let pools = model.workers.iter().map(|worker| worker.limits.kv_blocks);
        let pool_blocks = pools.min().unwrap_or(0);
        is_long_prompt(request.hashes.len(), model.card.block_size, pool_blocks)
    };
    if num_partitions == 1 || catalog.models.get(&request.model).is_some_and(is_long) {
        return SESSION_PARTITION;
    }

    let session = request.session.as_deref();
    let session = session.map(|name| session_key(tenant, name));
    let first_block = request.hashes.first().copied();
    partition_for(session.as_deref(), first_block, num_partitions)
}

async fn query_shard(
    client: &ClientState,
    shard: &NodeId,
    request: &RouteRequest,
    spec: &GenerateSpec,
    context: &Context,
    state: &mut QueueState,
) -> Result<(RouteReply, RouteStream), StreamError> {
    let mesh = client.catalog_cache.mesh();
    let incarnation = mesh
        .snapshot()
        .node(shard)
        .map(|view| view.record.incarnation)
        .ok_or_else(|| StreamError::UnknownNode(shard.clone()))?;
    let body = rmp_serde::to_vec(request).map_err(|error| codec_error(&error))?;
    let endpoint = endpoints::router_route();

    let opening = mesh.open(shard, incarnation, &endpoint, context.clone(), body.into());
    let opened = timeout(SHARD_TIMEOUT, opening)
        .await
        .map_err(|_| StreamError::Deadline)?;
    let OpenedStream { mut reply, tx, rx } = opened?;

    let mut stream = RouteStream { tx: Some(tx), rx };
    if reply.is_empty() {
        *state = QueueState::Queued;
        reply = stream.wait_for_reply(mesh, spec, state).await?;
    }

    let reply = starling_codec::decode(&reply).map_err(|error| codec_error(&error))?;
    Ok((reply, stream))
}

/// Has a worker load the blocks of the prompt of `spec`. A load that has begun goes on if the
/// future is dropped.
async fn request_prefetch(mesh: &Mesh, plan: PrefetchPlan, spec: &GenerateSpec) {
    let request = PrefetchRequest {
        prefix: spec.to_prefix(usize::MAX),
        source: TransferPeer {
            worker: plan.source,
            incarnation: plan.source_incarnation,
        },
        reason: PrefetchReason::Queued,
        time_left: LOAD_TIMEOUT,
    };

    // The worker counts the outcome, and the request does not depend on it.
    request.send(mesh, &plan.target).await.ok();
}

fn codec_error(error: &dyn std::fmt::Display) -> StreamError {
    StreamError::Broken(format!("invalid route message: {error}"))
}

/// Fallback routing by power of two choices. Workers whose node is suspected to have failed or
/// that keep failing requests are a last resort.
fn route_locally(
    client: &ClientState,
    model: &CatalogModel,
    request: &RouteRequest,
    is_batch_line: bool,
) -> Option<RouteReply> {
    let allows = request.constraints.matcher();
    let is_eligible = |worker: &&CatalogWorker| {
        !request.exclude.contains(&worker.id)
            && model.can_finish_on(worker)
            && allows(&worker.id, &worker.attributes)
    };
    let eligible = || model.workers.iter().filter(is_eligible);
    let mut workers: Vec<&CatalogWorker> = eligible().filter(|worker| !worker.suspect).collect();
    if workers.is_empty() {
        workers = eligible().collect();
    }

    let now = Instant::now().into_std();
    let is_allowed =
        |worker: &&CatalogWorker| client.failures.allows(&worker.id, worker.incarnation, now);
    if workers.iter().any(is_allowed) {
        workers.retain(is_allowed);
    }

    let in_flight = |worker: &CatalogWorker| {
        let key = (worker.id.clone(), worker.incarnation);
        client.in_flight.get(&key)
    };
    if request.best_effort || is_batch_line {
        workers.retain(|worker| {
            in_flight(worker) + request.choices <= best_effort_limit(worker.limits.max_num_seqs)
        });
    }

    let incarnations = workers
        .iter()
        .map(|worker| (&worker.id, worker.incarnation));
    let statuses = match &client.index {
        Some(index) => index.worker_statuses(incarnations),
        None => vec![None; workers.len()],
    };
    let loads: Vec<u32> = workers
        .iter()
        .zip(statuses)
        .map(|(worker, status)| in_flight(worker).max(reported_load(status)))
        .collect();

    let strategy = PickStrategy::PowerOfTwoChoices(rand::random());
    let chosen = workers.get(strategy.pick(loads.len(), |index| loads[index])?)?;
    let partners = model
        .prefill_partners(chosen)
        .filter(|_| chosen.status().is_single_phase);
    let partner = choose_partner(partners, &request.exclude, rand::random);
    let source = partner.map(|prefill| KvSource {
        worker: prefill.id.clone(),
        incarnation: prefill.incarnation,
        compute: true,
        blocks: 0,
        host: 0,
        disk: 0,
        is_move: false,
        read_ms: 0,
        path: None,
    });

    Some(RouteReply {
        worker: chosen.id.clone(),
        incarnation: chosen.incarnation,
        hit_blocks: 0,
        source,
        record: None,
        summary: RouteSummary::default(),
    })
}

/// Picks a random prefill worker, preferring those that are neither excluded nor suspect.
fn choose_partner<'a>(
    partners: impl Iterator<Item = &'a CatalogWorker>,
    exclude: &[WorkerId],
    mut random: impl FnMut() -> u32,
) -> Option<&'a CatalogWorker> {
    partners.min_by_key(|worker| (exclude.contains(&worker.id), worker.suspect, random()))
}

/// Returns the number of sequences in a worker's latest load report.
fn reported_load(status: Option<IndexedWorker>) -> u32 {
    match status.and_then(|status| status.report) {
        Some((_, report)) => report.load.running.saturating_add(report.load.waiting),
        None => 0,
    }
}

fn new_assignment(
    client: &ClientState,
    reply: RouteReply,
    shard: Option<(NodeId, RouteStream)>,
) -> WorkerAssignment {
    let (router, stream) = shard.unzip();
    let key = (reply.worker.clone(), reply.incarnation);
    let reservation = ReservationGuard {
        stream,
        _in_flight: client.in_flight.track(key),
    };
    WorkerAssignment {
        reply,
        router,
        reservation,
    }
}

#[cfg(test)]
mod tests {
    use starling_protocol::disagg::WorkerRole;

    use super::*;
    use crate::client::test_harness::catalog_worker;

    #[test]
    fn prefills_spread_over_the_healthy_workers_without_a_router() {
        let mut workers = [0, 1, 2, 3]
            .map(|index| catalog_worker(index, WorkerRole::Prefill, Default::default()));
        workers[1].suspect = true;
        let exclude = [workers[0].id.clone()];

        for (draws, expected) in [([0, 0, 1, 2], 2), ([0, 0, 2, 1], 3)] {
            let mut draws = draws.into_iter();
            let chosen = choose_partner(workers.iter(), &exclude, || draws.next().unwrap());
            assert_eq!(chosen, Some(&workers[expected]));
        }
        assert!(choose_partner(workers[..1].iter(), &exclude, || 0).is_some());
    }
}
