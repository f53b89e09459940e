//! Keeps a data directory from an earlier cluster from changing one that already serves.
//!
//! The greatest revision wins, so a joining node's saved state would reach every member, and a
//! weight update in it would take their workers out of service. But a writer that returns to a
//! cluster of new nodes must restore its state. [`judge`] distinguishes the two.
//!
//! A node judges its own state before its workers start. One that starts alone cannot, so the
//! members that it meets later judge the state before they pull it.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use itertools::Itertools;
use starling_cluster::discovery::{InstanceKind, Lifecycle, NodeRecord};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcErrorKind;
use starling_ids::{ModelId, NodeId};
use starling_protocol::desired_state::{DesiredState, Revision};
use starling_protocol::phase::WorkerPhase;
use starling_protocol::status::NodeStatus;
use starling_protocol::weights::{WeightUpdate, WeightsSource};
use tokio::time::timeout;

use super::plan::WorkerProgress;
use super::rpc::EngineCall;
use super::writer::WRITER_LABEL;
use crate::desired_state::DesiredStore;

/// A missing checkpoint is reported at once, and one that takes longer to hash exists.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Own,
    Foreign,
    /// The state is foreign if it would stop a model.
    Undecided,
}

/// Renames the state file at `path` if it is from another cluster than the one that `mesh` has joined.
pub(crate) async fn set_aside(mesh: &Mesh, path: &Path) -> io::Result<()> {
    let (saved, is_writer) = DesiredStore::peek(path)?;
    if is_foreign(mesh, &mesh.local_record(), &saved, is_writer).await {
        mesh.extension::<DesiredStore>()
            .set_aside(path, saved.revision)?;
    }
    Ok(())
}

/// Returns whether the state that the member `node` has restored is from another cluster.
pub(crate) fn is_foreign_offer<'a>(
    mesh: &'a Mesh,
    node: &'a NodeId,
    saved: &'a DesiredState,
) -> BoxFuture<'a, bool> {
    Box::pin(async move {
        let snapshot = mesh.current_snapshot();
        let Some(view) = snapshot.node(node) else {
            return false;
        };
        let is_writer = NodeStatus::decode(&view.record.status).is_ok_and(|it| it.is_writer);
        is_foreign(mesh, &view.record, saved, is_writer).await
    })
}

/// Judges the state that `holder` has saved by the cluster's other members.
async fn is_foreign(
    mesh: &Mesh,
    holder: &NodeRecord,
    saved: &DesiredState,
    is_writer: bool,
) -> bool {
    let snapshot = mesh.current_snapshot();
    let is_designated = holder
        .labels
        .get(WRITER_LABEL)
        .is_some_and(|it| it == "yes");
    let is_serving = snapshot
        .instances(InstanceKind::Worker)
        .any(|(view, worker)| {
            view.record.node != holder.node && worker.lifecycle == Lifecycle::Serving
        });
    if saved.writer.is_none() || is_designated || !is_serving {
        return false;
    }

    let members = snapshot.nodes.iter();
    let revisions = members
        .filter(|view| view.record.node != holder.node)
        .filter_map(|view| NodeStatus::decode(&view.record.status).ok()?.desired_state)
        .collect_vec();
    match judge(saved.revision, is_writer, &revisions) {
        Verdict::Own => false,
        Verdict::Foreign => true,
        Verdict::Undecided => {
            for (model, update) in &saved.weights {
                if would_stop(mesh, &holder.node, model, update).await {
                    return true;
                }
            }
            false
        }
    }
}

/// Compares a saved revision with those of the `members` of a cluster that serves.
fn judge(saved: Revision, is_writer: bool, members: &[Revision]) -> Verdict {
    let is_harmless = |member: &Revision| member.writer_id == saved.writer_id || *member > saved;
    if members.iter().any(is_harmless) {
        return Verdict::Own;
    }

    // A term has one writer, and a member in an earlier term may have missed a promotion.
    let has_rival = members.iter().any(|member| member.term == saved.term);
    if has_rival || (members.is_empty() && !is_writer) {
        Verdict::Foreign
    } else {
        Verdict::Undecided
    }
}

/// Returns whether `update` has weights that no serving engine can load, other than `holder`'s.
async fn would_stop(mesh: &Mesh, holder: &NodeId, model: &ModelId, update: &WeightUpdate) -> bool {
    let WeightsSource::Checkpoint { path, digest } = &update.desired().source else {
        return false;
    };
    let mut workers = WorkerProgress::list_for(&mesh.current_snapshot(), model, update);
    workers.retain(|worker| worker.phase == WorkerPhase::Serving && worker.worker.node != *holder);
    workers.dedup_by_key(|worker| worker.worker.node.clone());

    let mut checks = Vec::new();
    for worker in &workers {
        checks.push(async move {
            let Some(tag) = worker.tag else {
                return true;
            };
            let call = EngineCall::CheckWeights(Some(path.clone()));
            tag != update.desired().tag
                && match timeout(CHECK_TIMEOUT, call.send(mesh, &worker.worker.node)).await {
                    Ok(Ok(found)) => found != *digest,
                    Ok(Err(error)) => error.kind == RpcErrorKind::Invalid,
                    Err(_) => false,
                }
        });
    }
    let failures = join_all(checks).await;
    !failures.is_empty() && !failures.contains(&false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_foreign_if_the_cluster_has_another_history() {
        let revision = |term, counter, writer_id| Revision {
            term,
            counter,
            writer_id,
        };

        for (member, is_writer, expected) in [
            (Some(revision(2, 3, 7)), false, Verdict::Own),
            (Some(revision(3, 1, 8)), true, Verdict::Own),
            (Some(revision(2, 3, 8)), true, Verdict::Foreign),
            (Some(revision(1, 3, 8)), false, Verdict::Undecided),
            (None, false, Verdict::Foreign),
            (None, true, Verdict::Undecided),
        ] {
            let verdict = judge(revision(2, 9, 7), is_writer, member.as_slice());
            assert_eq!(verdict, expected, "{member:?}");
        }
    }
}
