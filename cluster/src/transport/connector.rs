//! Opens a stream to any node: in process for the local node, otherwise over the multiplexed
//! connection (link) to the peer.

use bytes::Bytes;
use starling_ids::{EndpointName, Incarnation, NodeId};
use starling_metrics::Metric;

use crate::discovery::DirectoryHandle;
use crate::limits;
use crate::supervision::TaskSpawner;
use crate::transport::link::LinkLayer;
use crate::transport::stream::{Context, Endpoints, OpenedStream, StreamError, local, upload};
use crate::transport::wire::OpenHeader;

/// Looks up a stream's target node in service discovery. Rejects streams addressed to an earlier
/// incarnation, meaning that the node has restarted since.
#[derive(derive_more::Debug)]
#[debug("Connector({})", self.node)]
pub(crate) struct Connector {
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) endpoints: Endpoints,
    pub(crate) handlers: TaskSpawner,
    pub(crate) links: LinkLayer,
    pub(crate) directory: DirectoryHandle,
}

impl Connector {
    pub(crate) async fn open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        self.try_open(node, incarnation, endpoint, context, body)
            .await
            .inspect_err(StreamError::record_metric)
    }

    async fn try_open(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        endpoint: &EndpointName,
        context: Context,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        if body.len() > limits::MAX_OPEN_BODY {
            return Err(StreamError::TooLarge {
                len: body.len(),
                limit: limits::MAX_OPEN_BODY,
            });
        }

        let is_local = *node == self.node;
        let current = if is_local {
            Some(self.incarnation)
        } else {
            self.known_incarnation(node)
        };
        match current {
            Some(current) if incarnation < current || (is_local && incarnation != current) => {
                metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "stream")
                    .increment(1);
                Err(StreamError::Stale {
                    node: node.clone(),
                    requested: incarnation,
                    current,
                })
            }
            Some(_) if is_local => {
                local::open(
                    &self.endpoints,
                    &self.handlers,
                    node,
                    endpoint,
                    context,
                    body,
                )
                .await
            }
            Some(_) if body.len() > limits::MAX_FRAME_PAYLOAD => {
                let limit = context.open_timeout() + limits::upload_time(body.len());
                let target = Bytes::from(endpoint.to_string());
                let endpoint = EndpointName::new(upload::UPLOAD_ENDPOINT).expect("a valid name");
                let header = OpenHeader { endpoint, context };
                let stream = self.links.open(node, incarnation, header, target).await?;
                let sent = tokio::time::timeout(limit, Box::pin(upload::send(stream, body))).await;
                sent.unwrap_or(Err(StreamError::Deadline))
            }
            Some(_) => {
                let endpoint = endpoint.clone();
                let header = OpenHeader { endpoint, context };
                self.links.open(node, incarnation, header, body).await
            }
            None => Err(self.non_member_error(node)),
        }
    }

    /// Distinguishes a node recently declared down from an unknown node.
    pub(crate) fn non_member_error(&self, node: &NodeId) -> StreamError {
        let node = node.clone();
        match self.directory.down_for(&node) {
            Some(since) => StreamError::Down {
                node,
                since_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
            },
            None => StreamError::UnknownNode(node),
        }
    }

    pub(crate) fn known_incarnation(&self, node: &NodeId) -> Option<Incarnation> {
        self.directory
            .snapshot()
            .node(node)
            .map(|view| view.record.incarnation)
    }
}
