//! Publishes this node's status and its instances, such as workers and routers.

use starling_cluster::discovery::{Instance, NodeRecord};
use starling_cluster::mesh::Mesh;
use starling_ids::EndpointName;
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
    log_publish_error(published);
}

/// Adds an instance, or replaces the one with its endpoint.
pub(crate) fn replace_instance(mesh: &Mesh, instance: Instance) {
    let published = mesh.publish(move |record| {
        let instances = &mut record.instances;
        instances.retain(|other| other.endpoint != instance.endpoint);
        instances.push(instance);
    });
    log_publish_error(published);
}

pub(crate) fn deregister_instance(mesh: &Mesh, endpoint: &EndpointName) {
    let published =
        mesh.publish(|record| record.instances.retain(|other| other.endpoint != *endpoint));
    log_publish_error(published);
}

/// Publishing fails on an oversized record or an invalid lifecycle transition, leaving the entry
/// unchanged.
fn log_publish_error(published: Result<(), impl std::fmt::Display>) {
    if let Err(error) = published {
        tracing::error!(%error, "failed to update directory entry");
    }
}
