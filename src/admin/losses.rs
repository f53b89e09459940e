//! Remembers the workers, gateways and routers that died, which service discovery forgets at once.
//!
//! Gossip reports a crash and a planned exit alike, and a short drain can end before its record has
//! spread. A node therefore sends every router its exit reason. Each router feeds those notices and its
//! snapshots to a [`LossTracker`], and a status has the losses of all routers.
//!
//! The tracker outlives a restart of its actors, but not of its node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use itertools::Itertools;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, RemoteMessage, Reply};
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::{Extension, Mesh};
use starling_cluster::supervision::{SupervisorError, supervised_task};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{Incarnation, NodeId};
use tokio::time::{Instant, timeout};

use super::queries::{fan_out, nodes_hosting};
use super::status::loss_tracker::{Exit, Loss, LossTracker};

/// The longest that a frozen router delays an exit.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Serialize, Deserialize)]
enum LossMessage {
    /// This start of the sender is ending.
    Exiting(Incarnation, Exit, Reply<()>),
    List(Reply<Vec<Loss>>),
}

impl RemoteMessage for LossMessage {
    const ACTOR: &'static str = "losses";
}

#[derive(Clone)]
struct LossInbox {
    tracker: Arc<Mutex<LossTracker>>,
    started_at: Instant,
}

impl Inbox for LossInbox {
    type Message = LossMessage;

    async fn receive(&self, from: NodeId, message: LossMessage) -> Result<EncodedReply, RpcError> {
        // The clock is read under the lock, because the tracker's times must not decrease.
        let mut tracker = self.tracker.lock();
        let now = self.started_at.elapsed();
        match message {
            LossMessage::Exiting(incarnation, exit, reply) => {
                tracker.record_exit(&(from, incarnation), exit, now);
                reply.with(&())
            }
            LossMessage::List(reply) => reply.with(&tracker.list(now)),
        }
    }
}

/// Announces every exit that goes through [`Mesh::leave`].
#[derive(Default)]
struct ExitNotice;

impl Extension for ExitNotice {
    fn before_leave<'a>(&'a self, mesh: &'a Mesh, _timeout: Duration) -> BoxFuture<'a, ()> {
        Box::pin(announce(mesh, Exit::Planned))
    }
}

/// Makes the node announce its exit and, if it is a router, track the other nodes.
pub(super) async fn serve(mesh: &Mesh) -> Result<(), SupervisorError> {
    mesh.extension::<ExitNotice>();
    if !mesh.local_record().roles.iter().any(|it| it == "router") {
        return Ok(());
    }

    let inbox = LossInbox {
        tracker: Arc::default(),
        started_at: Instant::now(),
    };
    mesh.expose(inbox.clone()).await?;

    let snapshots = mesh.watch();
    let observe = move || {
        let inbox = inbox.clone();
        let mut snapshots = snapshots.clone();
        async move {
            while snapshots.changed().await.is_ok() {
                let snapshot = snapshots.borrow_and_update().clone();
                let mut tracker = inbox.tracker.lock();
                tracker.observe(&snapshot, inbox.started_at.elapsed());
            }
        }
    };
    let task = supervised_task("losses", "loss-tracker", observe);
    mesh.supervisor().add(task).await.map(drop)
}

/// Notifies the routers that the coming drain is due to an error.
pub(crate) async fn announce_failure(mesh: &Mesh) {
    announce(mesh, Exit::Failed).await;
}

async fn announce(mesh: &Mesh, exit: Exit) {
    let routers = nodes_hosting(mesh, InstanceKind::Router);
    let incarnation = mesh.incarnation();
    let notice = move |reply| LossMessage::Exiting(incarnation, exit, reply);
    let sending = Box::pin(fan_out(mesh, routers, notice));
    if timeout(NOTICE_TIMEOUT, sending).await.is_err() {
        tracing::debug!("a router did not confirm the notice of this node's exit");
    }
}

/// Returns the losses that any router remembers, sorted by name.
pub(super) async fn collect_losses(mesh: &Mesh) -> Vec<Loss> {
    let routers = nodes_hosting(mesh, InstanceKind::Router);
    let (replies, _) = fan_out(mesh, routers, LossMessage::List).await;

    let losses = replies.into_iter().flat_map(|(_, losses)| losses);
    let key = |loss: &Loss| (loss.name.clone(), loss.duty.clone());
    losses.unique_by(key).sorted_by_key(key).collect()
}
