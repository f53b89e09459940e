//! Publishes and reads the state of engine groups as node labels in service discovery.

use starling_cluster::discovery::{NodeRecord, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_ids::NodeId;

use super::formation::{Announcement, Member, Phase};

const NAME_LABEL: &str = "engine-group";
/// The member's state, for operators.
const STATUS_LABEL: &str = "engine-group-status";
/// The member's [`Announcement`] as JSON.
pub(crate) const ANNOUNCEMENT_LABEL: &str = "engine-group-announcement";

/// Updates the local node's labels, unless they are current.
pub(super) fn publish(mesh: &Mesh, name: &str, announcement: &Announcement, status: &str) {
    let labels = [
        (NAME_LABEL, name.to_owned()),
        (STATUS_LABEL, status.to_owned()),
        (
            ANNOUNCEMENT_LABEL,
            serde_json::json!(announcement).to_string(),
        ),
    ];

    let record = mesh.local_record();
    if labels
        .iter()
        .all(|(key, value)| record.labels.get(*key) == Some(value))
    {
        return;
    }

    let labels = labels.map(|(key, value)| (key.to_owned(), value));
    if let Err(error) = mesh.publish(|record| record.labels.extend(labels)) {
        tracing::error!(%error, "failed to publish the engine group's state");
    }
}

/// Lists the nodes of the group `name`, sorted by node name.
pub(super) fn members(snapshot: &Snapshot, name: &str) -> Vec<Member> {
    let member = |record: &NodeRecord| {
        record
            .labels
            .get(NAME_LABEL)
            .filter(|label| *label == name)?;
        Some(Member {
            node: record.node.clone(),
            address: record.address,
            state: announcement(record)?,
        })
    };
    let nodes = snapshot.nodes.iter();
    nodes.filter_map(|view| member(&view.record)).collect()
}

/// Returns the node that runs the worker of `node`, if `node` is a follower in an engine group.
pub(crate) fn leader_of(snapshot: &Snapshot, node: &NodeId) -> Option<NodeId> {
    let record = &snapshot.node(node)?.record;
    let Phase::Following { generation: id, .. } = announcement(record)?.phase else {
        return None;
    };

    let mut members = members(snapshot, record.labels.get(NAME_LABEL)?).into_iter();
    let leader = members.find(|member| member.state.generation().is_some_and(|led| led.id == id));
    Some(leader?.node)
}

/// Whether a node belongs to an engine group.
pub(crate) fn is_member(record: &NodeRecord) -> bool {
    record.labels.contains_key(NAME_LABEL)
}

/// Whether a node could run a rank, but its group serves without it.
pub(crate) fn is_standby(snapshot: &Snapshot, record: &NodeRecord) -> bool {
    let (Some(name), Some(state)) = (record.labels.get(NAME_LABEL), announcement(record)) else {
        return false;
    };

    let mut members = members(snapshot, name).into_iter();
    matches!(state.phase, Phase::Available(_))
        && members.any(|member| member.state.is_serving && member.state.spec == state.spec)
}

/// Explains why a node's engine group cannot serve. `None` if it can, or if the node has no group.
pub(crate) fn unready_reason(record: &NodeRecord) -> Option<String> {
    let name = record.labels.get(NAME_LABEL)?;
    let status = record.labels.get(STATUS_LABEL)?;
    (!announcement(record)?.is_serving).then(|| describe(name, status))
}

pub(super) fn describe(name: &str, status: &str) -> String {
    format!("engine group {name}: {status}")
}

fn announcement(record: &NodeRecord) -> Option<Announcement> {
    serde_json::from_str(record.labels.get(ANNOUNCEMENT_LABEL)?).ok()
}
