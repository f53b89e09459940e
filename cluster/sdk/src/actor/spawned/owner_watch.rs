//! Stops each linked actor when its owner, the actor or node that spawned it, exits.
//!
//! The linked actor's node monitors the owner, so cleanup does not depend on a message from a dead
//! node. A dropped connection alone stops nothing. The watcher runs under the root supervisor with
//! one task per owner, and reloads the owners from the registry after a restart.

use std::collections::BTreeMap;

use starling_cluster::mesh::{Mesh, WeakMesh};
use starling_cluster::supervision::{SupervisorError, supervised_task};
use tokio::task::{AbortHandle, JoinError, JoinSet};

use super::lifecycle::StopReason;
use super::link_owners::Owner;
use super::monitor::wait_for_exit;
use super::registry::SdkRegistry;

/// Keeps one watch task for each owner of a local actor.
async fn reconcile_watches(mesh: WeakMesh) {
    let mut tasks = JoinSet::new();
    let mut watches: BTreeMap<Owner, AbortHandle> = BTreeMap::new();
    loop {
        let Some(live_mesh) = mesh.upgrade() else {
            return;
        };
        let owners = SdkRegistry::from_mesh(&live_mesh).owners();

        watches.retain(|owner, task| {
            let has_children = owners.contains(owner);
            if !has_children {
                task.abort();
            }
            has_children && !task.is_finished()
        });

        for owner in owners {
            let spawn_watch = |owner: &Owner| {
                tasks.spawn(stop_children_on_exit(live_mesh.clone(), owner.clone()))
            };
            watches.entry(owner).or_insert_with_key(spawn_watch);
        }

        let owners_changed = SdkRegistry::from_mesh(&live_mesh).owners_changed.clone();
        drop(live_mesh);
        tokio::select! {
            () = owners_changed.notified() => {}
            Some(joined) = tasks.join_next() => {
                if let Err(Ok(panic)) = joined.map_err(JoinError::try_into_panic) {
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
}

async fn stop_children_on_exit(mesh: Mesh, owner: Owner) {
    match &owner.actor {
        Some((name, epoch)) => {
            wait_for_exit(&mesh, &owner.node, owner.incarnation, name, *epoch).await
        }
        None => {
            let mut snapshots = mesh.watch();
            let node_down = snapshots.wait_for(|snapshot| owner.is_node_down(snapshot));
            if node_down.await.is_err() {
                // The local node is shutting down, which stops its actors anyway.
                return;
            }
        }
    }
    let registry = SdkRegistry::from_mesh(&mesh);
    for name in registry.owned_by(&owner) {
        tracing::info!(actor = %name, %owner, "stopping linked actor: owner exited");
        if let Err(error) = registry.stop(&mesh, &name, StopReason::OwnerExited).await {
            tracing::warn!(actor = %name, %error, "failed to stop orphaned actor");
        }
    }
}

/// Starts the watcher on first use and makes it reload the owners.
pub(crate) async fn watch_owners(mesh: &Mesh) -> Result<(), SupervisorError> {
    let start = || {
        let weak = mesh.downgrade();
        let watch = move || reconcile_watches(weak.clone());
        let spec = supervised_task("owner-watch", "owners", watch);
        mesh.supervisor().add(spec)
    };
    let registry = SdkRegistry::from_mesh(mesh);
    registry.owner_watcher.get_or_try_init(start).await?;
    registry.owners_changed.notify_one();
    Ok(())
}
