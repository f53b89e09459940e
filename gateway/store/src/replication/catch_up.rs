//! Keeps a gateway that has started from being ready until the others have given it its copies and
//! votes. A rolling update stops the next gateway only then.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use starling_sdk::{Client, Endpoint, EndpointName, NodeId, NodeState, NodeView};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::peers::{CALL_TIMEOUT, has_no_store, is_draining, other_gateways};
use super::repair::{Host, STALL_TIMEOUT};
use super::replicas::Replicas;

/// Below the 120 s after which the chart restarts a pod that is not ready. The next gateway to stop
/// hands over whatever is missing by then.
const MAX_WAIT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a gateway has done for the one that asks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum Supply {
    /// There is nothing to wait for.
    Done,
    /// The number grows while the repair makes progress.
    Running(u64),
}

pub(super) struct CatchUp {
    replicas: Arc<Replicas>,
    client: Client<Host, Supply>,
    is_done: watch::Sender<bool>,
}

impl CatchUp {
    pub(super) fn serve(replicas: &Arc<Replicas>) -> (Self, watch::Receiver<bool>) {
        let name =
            EndpointName::new("starling/gateway/response-repair").expect("the name is valid");
        let endpoint = Endpoint::<Host, Supply>::new(&replicas.mesh, name);
        let (is_done, has_caught_up) = watch::channel(false);

        let (served, is_ready) = (Arc::downgrade(replicas), has_caught_up.clone());
        endpoint.serve_unlisted(move |host| {
            // Gateways that start together do not wait for each other, since none would serve.
            let replicas = served.upgrade().filter(|_| *is_ready.borrow());
            std::future::ready(Ok(replicas.map_or(Supply::Done, |it| supply(&it, &host))))
        });

        let catch_up = Self {
            replicas: replicas.clone(),
            client: endpoint.client().deadline(CALL_TIMEOUT),
            is_done,
        };
        (catch_up, has_caught_up)
    }

    pub(super) async fn run(&self) {
        if *self.is_done.borrow() {
            return;
        }

        let peers = other_gateways(&self.replicas.mesh);
        let waits = peers.iter().map(|peer| self.wait_for(&peer.record.node));
        if timeout(MAX_WAIT, join_all(waits)).await.is_err() {
            tracing::warn!("reporting ready before all stored responses have arrived");
        }
        self.is_done.send_replace(true);
    }

    async fn wait_for(&self, node: &NodeId) {
        let mesh = &self.replicas.mesh;
        let client = self.client.clone().on_node(node);
        let local = (mesh.node().clone(), mesh.incarnation());

        let mut num_finished = 0;
        let mut deadline = Instant::now() + STALL_TIMEOUT;
        while Instant::now() < deadline && mesh.snapshot().node(node).is_some_and(may_serve) {
            match client.unary(&local).await {
                Ok(Supply::Done) => return,
                Ok(Supply::Running(count)) if count > num_finished => {
                    num_finished = count;
                    deadline = Instant::now() + STALL_TIMEOUT;
                }
                Err(error) if has_no_store(&error) => return,
                Ok(Supply::Running(_)) | Err(_) => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn supply(replicas: &Replicas, host: &Host) -> Supply {
    if replicas.table.is_empty() || replicas.progress.has_supplied(host) {
        return Supply::Done;
    }
    Supply::Running(replicas.progress.num_finished())
}

/// Waiting for a gateway that takes no requests could leave clients without any.
fn may_serve(peer: &NodeView) -> bool {
    peer.state == NodeState::Alive && !is_draining(peer)
}
