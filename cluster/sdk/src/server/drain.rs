//! Node-wide accounting of in-flight SDK work, which graceful shutdown waits for.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::mesh::Extension;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;

use super::admission::Gate;
use super::handlers::Door;
use super::handlers::Run;

/// In-flight requests and undelivered messages of one node.
pub(crate) struct DrainState {
    /// Requests running in handlers. Closed when the node starts to leave.
    gate: Arc<Gate>,
    /// Outboxes that still hold messages for remote actors.
    outgoing: Arc<Gate>,
}

impl Default for DrainState {
    fn default() -> Self {
        Self { gate: Gate::new(usize::MAX), outgoing: Gate::new(usize::MAX) }
    }
}

impl Extension for DrainState {
    fn before_leave<'a>(&'a self, mesh: &'a Mesh, timeout: Duration) -> BoxFuture<'a, ()> {
        Box::pin(self.drain(mesh, timeout))
    }
}

impl DrainState {
    pub(crate) fn of(mesh: &Mesh) -> Arc<Self> {
        mesh.extension()
    }

    /// The door of an endpoint with its own gate behind this node's.
    pub(crate) fn door(&self, mesh: &Mesh, gate: Arc<Gate>, run: Arc<Run>) -> Door {
        Door { gate, node: self.gate.clone(), home: mesh.node().clone(), run }
    }

    #[cfg(test)]
    pub(crate) fn gate_inside(&self) -> usize {
        self.gate.inside()
    }

    /// Counts messages to remote actors until they have arrived.
    pub(crate) fn outgoing(&self) -> &Arc<Gate> {
        &self.outgoing
    }

    /// Refuses what a node that leaves does not begin any more.
    pub(crate) fn check_staying(&self) -> Result<(), Fault> {
        if self.gate.is_closed() {
            return Err(Fault::new(FaultKind::Draining, "this node is leaving the cluster"));
        }
        Ok(())
    }

    /// Takes nothing new from other nodes, tells the cluster so, and waits for what runs: at most `limit`.
    async fn drain(&self, mesh: &Mesh, limit: Duration) {
        self.gate.close();
        let serving = |kind, lifecycle| kind == InstanceKind::Service && lifecycle == Lifecycle::Serving;
        let own = mesh.own_record();
        if own.instances.iter().any(|instance| serving(instance.kind, instance.lifecycle)) {
            let told = mesh.publish(|record| {
                let services = record.instances.iter_mut();
                for instance in services.filter(|instance| serving(instance.kind, instance.lifecycle)) {
                    instance.lifecycle = Lifecycle::Draining;
                }
            });
            if let Err(error) = told {
                tracing::debug!(%error, "the drain was not announced; askers are refused one by one");
            }
        }
        let empty = async {
            self.gate.empty().await;
            self.outgoing.empty().await;
        };
        if tokio::time::timeout(limit, empty).await.is_err() {
            let (requests, messages) = (self.gate.inside(), self.outgoing.inside());
            tracing::warn!(requests, messages, ?limit, "left with work of programs under way");
        }
    }
}
