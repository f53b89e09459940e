//! Keeps a key from running on two hosts during a planned move: before the new owner activates it,
//! every host that may still run it confirms that it has stopped.

use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcErrorKind;
use starling_ids::{LabelSelector, NodeId};
use starling_metrics::Metric;
use tokio::time::{Instant, sleep, timeout};

use super::placement::{HANDOVER_LABEL, Placement};
use super::protocol::KindEndpoints;
use crate::actor::mailbox::MAILBOX_CAPACITY;
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::server::registration::update_instance;

/// How long a previous owner has to confirm that it is handing a key over.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// One handler timeout for each queued message, the running request, `started` and `stopped`.
const MAX_ROUNDS: usize = MAILBOX_CAPACITY + 3;
/// Time for the other hosts to hear of a new one, and for their [`HANDOVER_LABEL`] to reach it.
const NEW_HOST_PERIOD: Duration = Duration::from_secs(15);

pub(super) struct Handover {
    mesh: Mesh,
    endpoints: KindEndpoints,
    handler_timeout: Duration,
    serving_since: Mutex<Option<Instant>>,
}

impl Handover {
    pub(super) fn new(mesh: &Mesh, endpoints: KindEndpoints, handler_timeout: Duration) -> Self {
        Self {
            mesh: mesh.clone(),
            endpoints,
            handler_timeout,
            serving_since: Mutex::default(),
        }
    }

    /// Records when this host starts or resumes serving.
    pub(super) fn observe(&self, placement: &Placement) {
        let mut since = self.serving_since.lock();
        let is_serving = placement.is_serving(self.mesh.node());
        *since = is_serving.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Tells the other hosts whether this one still runs keys of theirs.
    pub(super) fn advertise(&self, has_moved_keys: bool) {
        let published = update_instance(&self.mesh, &self.endpoints.requests, |instance| {
            if has_moved_keys {
                instance.labels.insert(HANDOVER_LABEL.into(), "true".into());
            } else {
                instance.labels.remove(HANDOVER_LABEL);
            }
        });
        if let Err(error) = published {
            tracing::warn!(%error, "failed to publish a handover of keyed actors");
        }
    }

    /// Lets the previous owners of `key` finish their current request and their one-way messages.
    pub(super) async fn wait(&self, placement: &Placement, key: &str, selector: &LabelSelector) {
        let serving_since = *self.serving_since.lock();
        let is_new = serving_since.is_none_or(|since| since.elapsed() < NEW_HOST_PERIOD);

        let previous = placement.previous_owners(key, selector, self.mesh.node(), is_new);
        let waits = previous
            .iter()
            .map(|host| self.wait_for_host(host.node(), key, selector));
        join_all(waits).await;
    }

    /// A host that does not answer is treated as lost.
    async fn wait_for_host(&self, node: &NodeId, key: &str, selector: &LabelSelector) {
        let endpoint = self.endpoints.handover.clone();
        let client = Client::<_, ()>::new(&self.mesh, endpoint, LoadBalancer::new())
            .on_node(node)
            .deadline(self.handler_timeout)
            .idle_timeout(self.handler_timeout);

        let request = (key.to_owned(), selector.clone());
        let ask = || async {
            loop {
                match client.stream(&request).await {
                    Err(error)
                        if error.rpc_error().map(|error| error.kind)
                            == Some(RpcErrorKind::Unavailable) =>
                    {
                        sleep(RETRY_INTERVAL).await;
                    }
                    result => break result,
                }
            }
        };

        for _ in 0..MAX_ROUNDS {
            let Ok(Ok(released)) = timeout(ACCEPT_TIMEOUT, ask()).await else {
                break;
            };
            if released.single().await.is_ok() {
                return;
            }
            // Two draining hosts could be waiting for each other.
            if self.serving_since.lock().is_none() {
                break;
            }
        }

        // Not a warning, because it repeats for every key of the lost host.
        tracing::debug!(%node, "activating an actor without a handover");
        let kind = self.endpoints.kind().to_owned();
        metrics::counter!(Metric::SdkHandoversSkipped.name(), "kind" => kind).increment(1);
    }
}
