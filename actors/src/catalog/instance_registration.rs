//! Registers this node's service instances, such as workers and routers, with service discovery.

use starling_cluster::discovery::Instance;
use starling_cluster::mesh::Mesh;
use starling_ids::EndpointName;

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
