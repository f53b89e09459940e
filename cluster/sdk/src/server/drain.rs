//! Node-wide accounting of in-flight SDK work, which graceful shutdown waits for.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::transport::stream::RpcError;

use super::concurrency_limit::ConcurrencyLimiter;
use super::handlers::{EndpointHandler, HandlerFn};

/// In-flight requests and undelivered messages of one node.
pub(crate) struct DrainState {
    /// Requests running in handlers. Closed when the node starts to leave.
    limiter: Arc<ConcurrencyLimiter>,
    /// Counts the send queues that still hold messages for remote actors, and the activations of
    /// keyed actors.
    pub(crate) outgoing: Arc<ConcurrencyLimiter>,
}

impl Default for DrainState {
    fn default() -> Self {
        Self {
            limiter: ConcurrencyLimiter::new(usize::MAX),
            outgoing: ConcurrencyLimiter::new(usize::MAX),
        }
    }
}

impl Extension for DrainState {
    fn before_leave<'a>(&'a self, mesh: &'a Mesh, timeout: Duration) -> BoxFuture<'a, ()> {
        Box::pin(self.drain(mesh, timeout))
    }
}

impl DrainState {
    pub(crate) fn from_mesh(mesh: &Mesh) -> Arc<Self> {
        mesh.extension()
    }

    /// Wraps `handler` in the node-wide limiter and the endpoint's own `limiter`.
    pub(crate) fn endpoint_handler(
        &self,
        mesh: &Mesh,
        limiter: Arc<ConcurrencyLimiter>,
        handler: Arc<HandlerFn>,
    ) -> EndpointHandler {
        EndpointHandler {
            endpoint_limiter: limiter,
            node_limiter: self.limiter.clone(),
            local_node: mesh.node().clone(),
            handler,
        }
    }

    #[cfg(test)]
    pub(crate) fn in_flight(&self) -> usize {
        self.limiter.in_flight()
    }

    pub(crate) fn ensure_not_draining(&self) -> Result<(), RpcError> {
        if self.limiter.is_closed() {
            return Err(RpcError::draining("this node is leaving the cluster"));
        }
        Ok(())
    }

    /// Rejects new remote requests, publishes the draining state and waits up to `timeout` for
    /// in-flight work.
    async fn drain(&self, mesh: &Mesh, timeout: Duration) {
        self.limiter.close();

        let is_serving = |instance: &Instance| {
            instance.kind == InstanceKind::Service && instance.lifecycle == Lifecycle::Serving
        };
        if mesh.local_record().instances.iter().any(is_serving) {
            let result = mesh.publish(|record| {
                let instances = record.instances.iter_mut();
                for instance in instances.filter(|instance| is_serving(instance)) {
                    instance.lifecycle = Lifecycle::Draining;
                }
            });
            if let Err(error) = result {
                tracing::debug!(%error, "failed to publish draining state; new requests are still rejected");
            }
        }

        let idle = async {
            self.limiter.wait_idle().await;
            self.outgoing.wait_idle().await;
        };
        if tokio::time::timeout(timeout, idle).await.is_err() {
            tracing::warn!(
                requests = self.limiter.in_flight(),
                messages = self.outgoing.in_flight(),
                ?timeout,
                "drain timed out with SDK requests or messages in flight"
            );
        }
    }
}
