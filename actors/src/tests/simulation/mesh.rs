//! One process's access to the simulated network and to its view of the membership.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{Context, StreamError};
use starling_ids::{EndpointName, Incarnation, ModelId, NodeId};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::routing::PrefetchPlan;
use starling_router::catalog::Catalog;
use tokio::sync::watch;
use tokio::time::Instant;

use super::executor::{self, Sleep};
use super::network::{Network, NodeIndex, OpenRequest, Receiver, Sender};
use crate::client::environment::{ClientStream, Environment};

/// What one node believes about the cluster.
#[derive(Debug, Default)]
pub(super) struct View {
    pub(super) members: BTreeMap<NodeId, Incarnation>,
    pub(super) catalog: Arc<Catalog>,
}

#[derive(Debug, Clone)]
pub(crate) struct SimulatedMesh {
    pub(super) node: NodeIndex,
    pub(super) network: Arc<Network>,
    pub(super) view: watch::Receiver<View>,
}

impl Environment for SimulatedMesh {
    type Tx = Sender;
    type Rx = Receiver;
    type Sleep = Sleep;

    fn now() -> Instant {
        executor::instant().into()
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        executor::sleep(deadline.saturating_duration_since(Self::now()))
    }

    /// Simulated workers have no KV pool.
    fn prefetch(&self, _plan: PrefetchPlan, _spec: &GenerateSpec) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn random() -> u64 {
        executor::random(0..u64::MAX)
    }

    fn catalog(&self) -> Arc<Catalog> {
        self.view.borrow().catalog.clone()
    }

    fn is_known_model(&self, _model: &ModelId) -> bool {
        true
    }

    async fn wait_for_model(&self, model: &ModelId, deadline: Instant) {
        let mut view = self.view.clone();
        let settled =
            async { while self.catalog().is_pending(model) && view.changed().await.is_ok() {} };
        executor::timeout(deadline.saturating_duration_since(Self::now()), settled).await;
    }

    fn incarnation(&self, node: &NodeId) -> Option<Incarnation> {
        self.view.borrow().members.get(node).copied()
    }

    async fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> Result<ClientStream<Self>, StreamError> {
        if self.incarnation(node).is_none() {
            return Err(StreamError::UnknownNode(node.clone()));
        }
        let request = OpenRequest {
            incarnation,
            endpoint: endpoint.clone(),
            context,
            body,
        };
        let to = self.network.index_of(node);
        let (reply, tx, rx) = self.network.open(self.node, to, request).await?;
        Ok(ClientStream { reply, tx, rx })
    }
}
