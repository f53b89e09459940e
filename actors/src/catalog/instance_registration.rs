//! Registers this node's service instances, such as workers and routers, with service discovery.

use starling_cluster::discovery::{Instance, Lifecycle};
use starling_cluster::mesh::Mesh;
use starling_ids::EndpointName;
use starling_protocol::constraints::Labels;

/// Adds or updates an instance, keeping its previous card, bundle, capacity, layout and labels
/// where unset.
pub(crate) fn register_instance(mesh: &Mesh, mut instance: Instance) {
    let published = mesh.publish(move |record| {
        let instances = &mut record.instances;
        match instances.binary_search_by(|existing| existing.endpoint.cmp(&instance.endpoint)) {
            Ok(index) => {
                let existing = &mut instances[index];
                instance.card = instance.card.or(existing.card);
                instance.bundle = instance.bundle.or(existing.bundle);
                instance.capacity = instance.capacity.or(existing.capacity);
                instance.layout = instance.layout.or(existing.layout);
                for (key, value) in std::mem::take(&mut existing.labels) {
                    instance.labels.entry(key).or_insert(value);
                }
                *existing = instance;
            }
            Err(index) => instances.insert(index, instance),
        }
    });
    log_publish_error(published);
}

/// Replaces the labels of a registered instance that start with `prefix`.
pub(crate) fn replace_labels(mesh: &Mesh, endpoint: &EndpointName, prefix: &str, labels: Labels) {
    let published = mesh.publish(|record| {
        let mut instances = record.instances.iter_mut();
        if let Some(instance) = instances.find(|instance| instance.endpoint == *endpoint) {
            instance.labels.retain(|key, _| !key.starts_with(prefix));
            instance.labels.extend(labels);
        }
    });
    log_publish_error(published);
}

/// Changes the lifecycle state of a registered instance.
pub(crate) fn set_lifecycle(mesh: &Mesh, endpoint: &EndpointName, lifecycle: Lifecycle) {
    let published = mesh.publish(|record| {
        let mut instances = record.instances.iter_mut();
        if let Some(instance) = instances.find(|instance| instance.endpoint == *endpoint) {
            instance.lifecycle = lifecycle;
        }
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
