//! The router shard's interface to the rest of the node: the route endpoint, its inbox and its
//! service discovery entry.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::control::{EncodedReply, Inbox};
use starling_cluster::discovery::{Instance, InstanceKind};
use starling_cluster::supervision::Handle;
use starling_cluster::transport::stream::{IncomingStream, RpcError, StreamHandler};
use starling_ids::NodeId;
use starling_metrics::Metric;
use starling_protocol::endpoints;
use starling_protocol::routing::RouteRequest;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::message::{PendingStream, ShardMsg, ShardQuery};
use super::ownership::OwnershipState;
use super::route_spans::RouteSpans;
use super::route_stream::reject;
use crate::catalog::cache::CatalogCache;
use crate::catalog::instance_registration::{deregister_instance, replace_instance};
use crate::indexer::handle::IndexHandle;
use crate::router::core::RouteInput;
use crate::router::policy::PolicyConfig;
use crate::router::scheduling::queue::QueueConfig;
use crate::router::sharding::partitioning::PartitionConfig;

/// Four times the largest default queue, so that a full queue sheds requests before this limit does.
const MAX_ROUTE_STREAMS: usize = 1 << 18;
const MAX_PENDING_QUERIES: usize = 16;
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Default)]
pub(crate) struct ShardConfig {
    pub(crate) policy: PolicyConfig,
    pub(crate) queue: QueueConfig,
    pub(crate) partitioning: PartitionConfig,
    /// Whether the node is joining an existing cluster.
    pub(crate) expects_peers: bool,
}

/// A handle to the router shard that remains valid across restarts.
pub(crate) struct ShardHandle {
    pub(crate) catalog_cache: Arc<CatalogCache>,
    pub(crate) index: Arc<IndexHandle>,
    pub(super) config: ShardConfig,
    pub(super) ownership: OwnershipState,
    handle: Handle<ShardMsg>,
    route_permits: Arc<Semaphore>,
    query_permits: Arc<Semaphore>,
    num_reservations: AtomicUsize,
    num_running: AtomicUsize,
    num_queued: AtomicUsize,
}

impl ShardHandle {
    pub(crate) fn new(
        catalog_cache: &Arc<CatalogCache>,
        index: &Arc<IndexHandle>,
        config: ShardConfig,
    ) -> Arc<Self> {
        let shared = Arc::new(Self {
            catalog_cache: catalog_cache.clone(),
            index: index.clone(),
            config,
            ownership: OwnershipState::default(),
            handle: Handle::new(),
            route_permits: Arc::new(Semaphore::new(MAX_ROUTE_STREAMS)),
            query_permits: Arc::new(Semaphore::new(MAX_PENDING_QUERIES)),
            num_reservations: AtomicUsize::new(0),
            num_running: AtomicUsize::new(0),
            num_queued: AtomicUsize::new(0),
        });
        catalog_cache.mesh().endpoints().serve(
            endpoints::router_route(),
            Arc::new(RouteHandler(shared.clone())),
        );
        shared
    }

    pub(crate) fn handle(&self) -> &Handle<ShardMsg> {
        &self.handle
    }

    /// Decodes a route request, looks up its prefix and sends it to the actor. Runs on the stream's
    /// task, so lookups for concurrent requests proceed in parallel.
    fn submit(&self, incoming: IncomingStream) {
        let context = incoming.context;
        let acceptor = incoming.acceptor;
        let request: RouteRequest = match starling_codec::decode(&incoming.body) {
            Ok(request) => request,
            Err(error) => {
                let error = RpcError::invalid(format!("malformed route request: {error}"));
                return reject(acceptor, error);
            }
        };

        // `Unavailable` makes the client try the next shard or route locally.
        if !self.handle.is_running() {
            let error = RpcError::unavailable("the router shard is starting");
            return reject(acceptor, error);
        }
        let Ok(permit) = self.route_permits.clone().try_acquire_owned() else {
            let error = RpcError::unavailable("the router shard has too many open streams");
            return reject(acceptor, error);
        };

        let spans = RouteSpans::start(&context);
        let overlaps = self.index.overlaps(&request.hashes, request.prompt_tokens);

        let input = Box::new(RouteInput {
            request,
            tenant: context.tenant.as_str().into(),
            priority: context.priority,
            deadline: self.index.now().saturating_add(context.time_left),
        });
        let stream = PendingStream {
            acceptor,
            time_left: context.time_left,
            permit,
            spans,
        };

        // If the actor has just stopped, dropping the message rejects the stream.
        self.handle
            .cast(ShardMsg::Route {
                input,
                overlaps,
                stream,
            })
            .ok();
    }

    pub(super) fn set_gauges(
        &self,
        num_reservations: usize,
        num_running: usize,
        num_queued: usize,
    ) {
        self.num_reservations
            .store(num_reservations, Ordering::Relaxed);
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

    /// Marks the shard as draining, so that clients send its share of the traffic to other shards.
    pub(crate) fn drain(&self) {
        self.ownership.drain();
        self.publish();
    }

    /// Publishes the shard's lifecycle state to service discovery.
    pub(super) fn publish(&self) {
        let mesh = self.catalog_cache.mesh();
        let lifecycle = self.ownership.lifecycle();
        let entry = Instance::new(endpoints::router_route(), InstanceKind::Router, lifecycle);
        replace_instance(mesh, entry);
    }

    /// Removes the route endpoint and the service discovery entry.
    pub(crate) fn close(&self) {
        let mesh = self.catalog_cache.mesh();
        mesh.endpoints().remove(&endpoints::router_route());
        deregister_instance(mesh, &endpoints::router_route());
    }
}

/// Passes queries on to the actor.
pub(crate) struct ShardInbox(pub(crate) Arc<ShardHandle>);

impl Inbox for ShardInbox {
    type Message = ShardQuery;

    async fn receive(&self, _from: NodeId, query: ShardQuery) -> Result<EncodedReply, RpcError> {
        // A query outlives its sender's deadline in the mailbox, so it carries a permit there.
        let acquire = self.0.query_permits.clone().acquire_owned();
        let Ok(Ok(permit)) = timeout(QUERY_TIMEOUT, acquire).await else {
            return Err(RpcError::overloaded(
                "the router shard has too many queries",
            ));
        };
        let message = |port| ShardMsg::Query(query, port, permit);
        self.0.handle.call(message, QUERY_TIMEOUT).await?
    }
}

struct RouteHandler(Arc<ShardHandle>);

impl StreamHandler for RouteHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        async move { shared.submit(incoming) }.boxed()
    }
}

#[cfg(test)]
mod inspection {
    use super::*;

    impl ShardHandle {
        /// Requests migration of every running request and returns their number.
        pub(crate) fn migrate_all(&self) -> usize {
            let running = self.num_running.load(Ordering::Relaxed);
            self.handle
                .cast(ShardMsg::MigrateAll)
                .map_or(0, |()| running)
        }

        /// Returns the number of reservations last published by the actor.
        pub(crate) fn num_reservations(&self) -> usize {
            self.num_reservations.load(Ordering::Relaxed)
        }

        /// Returns the number of queued requests last published by the actor.
        pub(crate) fn num_queued(&self) -> usize {
            self.num_queued.load(Ordering::Relaxed)
        }
    }
}
