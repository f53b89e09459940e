//! Actors that end with their owner: an actor elsewhere, or a whole node.
//!
//! The node of the child keeps watch, so nothing has to reach it for the child to end: an owner that is gone from the
//! directory, or whose life its own node calls over, takes its children with it. A broken link alone ends nobody.
//! Parent: the root supervisor. Bounds: one task and one subscription an owner. If it dies: it is started again and
//! reads who is owned from the book of actors.

use std::collections::BTreeMap;
use ractor::ActorProcessingErr;
use ractor::ActorRef;
use tokio::task::AbortHandle;
use tokio::task::JoinSet;
use super::lifecycle::StopReason;
use super::monitor::life_over;
use starling_cluster::mesh::Mesh;
use starling_cluster::mesh::WeakMesh;
use starling_cluster::supervision::FailureSignal;
use starling_cluster::supervision::Handle;
use starling_cluster::supervision::Restart;
use starling_cluster::supervision::SuperviseError;
use starling_cluster::supervision::child;
use super::registry::Programs;
use super::owner::Owner;

/// The actor.
pub(crate) struct Owners;

pub(crate) struct OwnersMsg;

impl ractor::Message for OwnersMsg {}

impl ractor::Actor for Owners {
    type Msg = OwnersMsg;
    type State = JoinSet<()>;
    type Arguments = WeakMesh;

    async fn pre_start(&self, myself: ActorRef<OwnersMsg>, mesh: WeakMesh) -> Result<JoinSet<()>, ActorProcessingErr> {
        let mut tasks = JoinSet::new();
        let signal = FailureSignal::new(&myself);
        tasks.spawn(signal.monitor(keep_watch(mesh, signal.clone())));
        Ok(tasks)
    }
}

/// Follows every owner that somebody has, and stops following those that nobody has any more.
async fn keep_watch(mesh: WeakMesh, signal: FailureSignal) {
    let mut tasks = JoinSet::new();
    let mut followed: BTreeMap<Owner, AbortHandle> = BTreeMap::new();
    loop {
        let Some(strong) = mesh.upgrade() else { return };
        let owners = Programs::of(&strong).owners();
        followed.retain(|owner, task| {
            let owned = owners.contains(owner);
            if !owned {
                task.abort();
            }
            owned && !task.is_finished()
        });
        for owner in owners {
            let begin = |owner: &Owner| tasks.spawn(signal.monitor(follow(strong.clone(), owner.clone())));
            followed.entry(owner).or_insert_with_key(begin);
        }
        let relook = Programs::of(&strong).relook();
        drop(strong);
        tokio::select! {
            () = relook.notified() => {}
            Some(_) = tasks.join_next() => {}
        }
    }
}

async fn follow(mesh: Mesh, owner: Owner) {
    match &owner.actor {
        Some((name, life)) => life_over(&mesh, &owner.node, owner.incarnation, name, *life).await,
        None => {
            let mut snapshots = mesh.watch();
            // An error is the end of this node, which stops its actors by itself.
            if snapshots.wait_for(|snapshot| owner.is_gone(snapshot)).await.is_err() {
                return;
            }
        }
    }
    for name in Programs::of(&mesh).owned_by(&owner) {
        tracing::info!(actor = %name, %owner, "stopped: its owner is gone");
        if let Err(fault) = Programs::of(&mesh).stop(&mesh, &name, StopReason::OwnerGone).await {
            tracing::warn!(actor = %name, %fault, "an actor without an owner was not stopped");
        }
    }
}

/// Starts to keep watch over owners, once.
pub(crate) async fn watch_owners(mesh: &Mesh) -> Result<(), SuperviseError> {
    let start = || {
        let weak = mesh.downgrade();
        let make = move || (Owners, weak.clone());
        mesh.supervisor().add(child("program-owners", "owners", Restart::Permanent, &Handle::new(), make))
    };
    let programs = Programs::of(mesh);
    programs.owners.get_or_try_init(start).await?;
    programs.relook().notify_one();
    Ok(())
}
