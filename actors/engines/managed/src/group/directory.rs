//! Publishes and reads the state of engine groups as part of the nodes' statuses in service discovery.

use starling_actors::node_status::update_node_status;
use starling_backend_remote::GroupPlan;
use starling_cluster::discovery::{NodeRecord, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_ids::NodeId;
use starling_protocol::status::{EngineGroupStatus, NodeStatus};

use super::formation::{Announcement, Member, Phase};

/// Updates the local node's status, unless it is current.
pub(super) fn publish(mesh: &Mesh, plan: &GroupPlan, announcement: &Announcement, summary: &str) {
    let announcement =
        rmp_serde::to_vec(announcement).expect("an announcement has no fallible fields");
    let group = EngineGroupStatus {
        name: plan.name.clone(),
        has_local_ranks: plan.has_local_ranks,
        summary: summary.to_owned(),
        announcement: announcement.into(),
    };
    update_node_status(mesh, |status| status.engine_group = Some(group.clone()));
}

/// Lists the nodes of the group `name`, sorted by node name.
pub(super) fn members(snapshot: &Snapshot, name: &str) -> Vec<Member> {
    let member = |record: &NodeRecord| {
        let (_, state) = membership(record).filter(|(group, _)| group.name == name)?;
        Some(Member {
            node: record.node.clone(),
            address: record.address,
            state,
        })
    };
    let nodes = snapshot.nodes.iter();
    nodes.filter_map(|view| member(&view.record)).collect()
}

/// Returns the node that runs the worker of `node`, if `node` is a follower in an engine group.
pub fn leader_of(snapshot: &Snapshot, node: &NodeId) -> Option<NodeId> {
    let (group, state) = membership(&snapshot.node(node)?.record)?;
    let Phase::Following { generation: id, .. } = state.phase else {
        return None;
    };

    let mut members = members(snapshot, &group.name).into_iter();
    let leader = members.find(|member| member.state.generation().is_some_and(|led| led.id == id));
    Some(leader?.node)
}

/// Whether a node belongs to an engine group.
pub fn is_member(record: &NodeRecord) -> bool {
    membership(record).is_some()
}

/// Whether a node could run a rank, but its group serves without it.
pub fn is_standby(snapshot: &Snapshot, record: &NodeRecord) -> bool {
    let Some((group, state)) = membership(record) else {
        return false;
    };

    let mut members = members(snapshot, &group.name).into_iter();
    matches!(state.phase, Phase::Available(_))
        && members.any(|member| member.state.is_serving && member.state.spec == state.spec)
}

/// Explains why a node's engine group cannot serve. `None` if it can, or if the node has no group.
pub fn unready_reason(record: &NodeRecord) -> Option<String> {
    let (group, state) = membership(record)?;
    (!state.is_serving).then(|| describe(&group.name, &group.summary))
}

pub(super) fn describe(name: &str, status: &str) -> String {
    format!("engine group {name}: {status}")
}

fn membership(record: &NodeRecord) -> Option<(EngineGroupStatus, Announcement)> {
    let group = NodeStatus::decode(&record.status).ok()?.engine_group?;
    let announcement = starling_codec::decode(&group.announcement).ok()?;
    Some((group, announcement))
}
