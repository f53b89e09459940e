//! Publishes this node's status to service discovery.

use starling_cluster::discovery::NodeRecord;
use starling_cluster::mesh::Mesh;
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
