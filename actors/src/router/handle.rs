//! The router shard's interface to the rest of the node: the route endpoint, queries and the directory entry.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use ractor::RpcReplyPort;
use starling_cluster::discovery::Instance;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::supervision::Handle;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_cluster::transport::stream::Incoming;
use starling_cluster::transport::stream::StreamHandler;
use starling_ids::ModelId;
use starling_ids::RequestId;
use starling_metrics::Metric;
use starling_protocol::decision::Receipt;
use starling_protocol::endpoints;
use starling_protocol::routing::RouteRequest;
use starling_router::core::RouteInput;
use starling_router::policy::PolicyConfig;
use starling_router::policy::PolicyError;
use starling_router::queue::QueueConfig;
use starling_router::sharding::partitioning::SpreadRule;
use starling_router::stats::traffic::SeenAll;
use tokio::sync::Semaphore;

use super::message::PendingStream;
use super::message::ShardMsg;
use super::message::ShardQuery;
use super::ownership::Standing;
use super::route_stream::reject;
use crate::catalog::cache::View;
use crate::catalog::registration::announce;
use crate::catalog::registration::withdraw;
use crate::indexer::handle::Knowledge;

const MAX_ROUTE_STREAMS: usize = 65_536;
const MAX_PENDING_QUERIES: usize = 16;
const MAX_RECENT_DECISIONS: usize = 200;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// What a shard decides by.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardRules {
    pub(crate) policy: PolicyConfig,
    pub(crate) queue: QueueConfig,
    pub(crate) spread: SpreadRule,
    /// Its node joins others.
    pub(crate) joins: bool,
}

/// A handle to the router shard that remains valid across restarts.
pub(crate) struct ShardShared {
    pub(crate) view: Arc<View>,
    pub(crate) knowledge: Arc<Knowledge>,
    pub(super) rules: ShardRules,
    pub(super) standing: Standing,
    handle: Handle<ShardMsg>,
    route_permits: Arc<Semaphore>,
    query_permits: Arc<Semaphore>,
    num_reservations: AtomicUsize,
    num_running: AtomicUsize,
    num_queued: AtomicUsize,
}

impl ShardShared {
    pub(crate) fn new(view: &Arc<View>, knowledge: &Arc<Knowledge>, rules: ShardRules) -> Result<Arc<Self>, PolicyError> {
        rules.policy.build()?;
        let shared = Arc::new(Self {
            view: view.clone(),
            knowledge: knowledge.clone(),
            rules,
            standing: Standing::default(),
            handle: Handle::new(),
            route_permits: Arc::new(Semaphore::new(MAX_ROUTE_STREAMS)),
            query_permits: Arc::new(Semaphore::new(MAX_PENDING_QUERIES)),
            num_reservations: AtomicUsize::new(0),
            num_running: AtomicUsize::new(0),
            num_queued: AtomicUsize::new(0),
        });
        view.mesh().endpoints().serve(endpoints::router_route(), Arc::new(RouteHandler(shared.clone())));
        Ok(shared)
    }

    pub(crate) fn handle(&self) -> &Handle<ShardMsg> {
        &self.handle
    }

    /// Decodes a route request, looks up its prefix and sends it to the actor. Runs on the stream's task, so lookups
    /// for concurrent requests proceed in parallel.
    fn submit(&self, incoming: Incoming) {
        let Incoming { peer, context, body, acceptor } = incoming;
        let request: RouteRequest = match rmp_serde::from_slice(&body) {
            Ok(request) => request,
            Err(error) => return reject(acceptor, Fault::new(FaultKind::Invalid, format!("malformed route request: {error}"))),
        };
        // `Unavailable` makes the client try the next shard or route locally.
        if !self.handle.is_running() {
            return reject(acceptor, Fault::new(FaultKind::Unavailable, "the router shard is starting"));
        }
        let Ok(permit) = self.route_permits.clone().try_acquire_owned() else {
            return reject(acceptor, Fault::new(FaultKind::Unavailable, "the router shard has too many open streams"));
        };
        let overlaps = self.knowledge.overlaps(&request.hashes);
        let input = Box::new(RouteInput {
            request,
            tenant: context.tenant.as_str().into(),
            priority: context.priority,
            deadline: self.knowledge.now().saturating_add(context.time_left),
            origin: self.view.mesh().snapshot().node(&peer).map(|node| node.record.labels.clone()),
        });
        let stream = PendingStream { acceptor, time_left: context.time_left, permit };
        // If the actor has just stopped, dropping the message rejects the stream.
        self.handle.cast(ShardMsg::Route { input, overlaps, stream }).ok();
    }

    /// Returns the decision records that this shard retains for a request.
    pub(crate) async fn explain(&self, request: RequestId) -> Vec<Receipt> {
        self.query(|reply| ShardQuery::Explain(request, reply)).await.unwrap_or_default()
    }

    /// Returns up to `count` decision records with their model and age, newest first.
    pub(crate) async fn newest(&self, count: usize) -> Vec<(ModelId, Duration, Receipt)> {
        self.query(|reply| ShardQuery::RecentDecisions(count.min(MAX_RECENT_DECISIONS), reply)).await.unwrap_or_default()
    }

    /// Returns the traffic counters since the actor last started, or `None` if the actor is unavailable.
    pub(crate) async fn seen(&self) -> Option<SeenAll> {
        self.query(ShardQuery::Traffic).await
    }

    async fn query<T: Send + 'static>(&self, build: impl FnOnce(RpcReplyPort<T>) -> ShardQuery) -> Option<T> {
        let permit = tokio::time::timeout(QUERY_TIMEOUT, self.query_permits.clone().acquire_owned()).await.ok()?.ok()?;
        self.handle.call(|reply| ShardMsg::Query(build(reply), permit), QUERY_TIMEOUT).await.ok()
    }

    /// Asks every running request to migrate and returns their number.
    #[cfg(test)]
    pub(crate) fn ask_all_to_leave(&self) -> usize {
        let running = self.num_running.load(Ordering::Relaxed);
        self.handle.cast(ShardMsg::MigrateAll).map_or(0, |()| running)
    }

    /// Returns the number of reservations last published by the actor.
    pub(crate) fn reservations(&self) -> usize {
        self.num_reservations.load(Ordering::Relaxed)
    }

    /// Returns the number of queued requests last published by the actor.
    pub(crate) fn waiting(&self) -> usize {
        self.num_queued.load(Ordering::Relaxed)
    }

    pub(super) fn set_gauges(&self, num_reservations: usize, num_running: usize, num_queued: usize) {
        self.num_reservations.store(num_reservations, Ordering::Relaxed);
        for (metric, published, value) in [
            (Metric::RouterReservations, &self.num_running, num_running),
            (Metric::RouterQueueDepth, &self.num_queued, num_queued),
        ] {
            let previous = published.swap(value, Ordering::Relaxed);
            if previous != value {
                // Applied as a delta, because the nodes of one process share a gauge.
                metrics::gauge!(metric.name()).increment(value as f64 - previous as f64);
            }
        }
    }

    /// Takes no new slots; other shards do.
    pub(crate) fn drain(&self) {
        self.standing.drain();
        self.publish();
    }

    /// Writes the directory's entry.
    pub(super) fn publish(&self) {
        let (lifecycle, labels) = self.standing.entry();
        let entry = Instance { labels, ..Instance::new(endpoints::router_route(), InstanceKind::Router, lifecycle) };
        announce(self.view.mesh(), entry);
    }

    /// Takes its door and its entry away.
    pub(crate) fn close(&self) {
        self.view.mesh().endpoints().remove(&endpoints::router_route());
        withdraw(self.view.mesh(), &endpoints::router_route());
    }
}

struct RouteHandler(Arc<ShardShared>);

impl StreamHandler for RouteHandler {
    fn open(&self, incoming: Incoming) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        async move { shared.submit(incoming) }.boxed()
    }
}
