//! Publishes this node's status to service discovery, and finds unreadable ones of others.

use starling_cluster::discovery::{NodeRecord, Snapshot};
use starling_cluster::mesh::Mesh;
use starling_codec::DecodeError;
use starling_ids::NodeId;
use starling_protocol::status::NodeStatus;

/// Applies `change` to this node's status, and publishes the result if it differs.
pub fn update_node_status(mesh: &Mesh, change: impl Fn(&mut NodeStatus)) {
    let changed = |record: &NodeRecord| {
        let current = NodeStatus::decode(&record.status).expect("a node can decode its own status");
        let mut status = current.clone();
        change(&mut status);
        (status != current).then(|| status.encode())
    };
    if changed(&mesh.local_record()).is_none() {
        return;
    }

    // Another component may have changed its own field meanwhile.
    let published = mesh.publish(|record| {
        if let Some(status) = changed(record) {
            record.status = status;
        }
    });
    if let Err(error) = published {
        tracing::error!(%error, "failed to publish the node's status");
    }
}

/// Lists the nodes whose status is unreadable in `current`, and was not in `previous`.
pub(crate) fn find_newly_unreadable(
    previous: &Snapshot,
    current: &Snapshot,
) -> Vec<(NodeId, DecodeError)> {
    let check = |record: &NodeRecord| {
        let before = previous.node(&record.node).map(|view| &view.record.status);
        if before == Some(&record.status) {
            return None;
        }

        let error = NodeStatus::decode(&record.status).err()?;
        let is_new = before.is_none_or(|status| NodeStatus::decode(status).is_ok());
        is_new.then(|| (record.node.clone(), error))
    };
    current
        .nodes
        .iter()
        .filter_map(|view| check(&view.record))
        .collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use starling_cluster::discovery::{NodeState, NodeView};
    use starling_ids::Incarnation;

    use super::*;

    fn snapshot(status: &'static [u8]) -> Snapshot {
        let address = ([127, 0, 0, 1], 7).into();
        let record = NodeRecord {
            status: Bytes::from_static(status),
            ..NodeRecord::new(NodeId::new("a").unwrap(), Incarnation(1), address)
        };
        let view = NodeView {
            record: Arc::new(record),
            state: NodeState::Alive,
        };
        Snapshot { nodes: vec![view] }
    }

    #[test]
    fn unreadable_status_is_reported_once() {
        let count = |previous: Snapshot, current: Snapshot| {
            find_newly_unreadable(&previous, &current).len()
        };
        assert_eq!(count(Snapshot::default(), snapshot(b"")), 0);
        assert_eq!(count(Snapshot::default(), snapshot(b"x")), 1);
        assert_eq!(count(snapshot(b""), snapshot(b"x")), 1);
        assert_eq!(count(snapshot(b"x"), snapshot(b"x")), 0);
        assert_eq!(count(snapshot(b"x"), snapshot(b"y")), 0);
    }
}
