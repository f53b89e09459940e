//! Registers served endpoints with service discovery and manages their lifecycle.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle, PublishError};
use starling_cluster::mesh::Mesh;
use starling_ids::{EndpointName, NameError};
use thiserror::Error;

use super::concurrency_limit::ConcurrencyLimiter;
use crate::discovery::instances::InstanceId;
use crate::server::drain::DrainState;
use crate::server::handlers::HandlerFn;

/// Error returned when registering an endpoint or joining a group fails.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ServeError {
    /// This node already serves the endpoint.
    #[error("endpoint {0} is already registered on this node")]
    AlreadyRegistered(EndpointName),
    /// The name is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The node is leaving the cluster.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// The node's service discovery record could not be updated.
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Guard for a served endpoint. Dropping it unregisters the endpoint, but lets in-flight requests
/// finish.
#[derive(Debug)]
#[must_use = "dropping it unregisters the endpoint"]
pub struct ServedEndpoint {
    mesh: Mesh,
    name: EndpointName,
    limiter: Arc<ConcurrencyLimiter>,
    unregister_on_drop: bool,
}

impl ServedEndpoint {
    /// Claims `name` on this node and starts dispatching its requests to `handler`.
    pub(crate) fn register(
        mesh: &Mesh,
        name: &EndpointName,
        max_in_flight: usize,
        handler: Arc<HandlerFn>,
    ) -> Result<Self, ServeError> {
        let drain = DrainState::from_mesh(mesh);
        drain
            .ensure_not_draining()
            .map_err(|_| ServeError::Leaving)?;
        let limiter = ConcurrencyLimiter::new(max_in_flight);
        let handler = drain.endpoint_handler(mesh, limiter.clone(), handler);
        if !mesh.endpoints().try_serve(name.clone(), Arc::new(handler)) {
            return Err(ServeError::AlreadyRegistered(name.clone()));
        }
        Ok(Self {
            mesh: mesh.clone(),
            name: name.clone(),
            limiter,
            unregister_on_drop: true,
        })
    }

    /// Returns the instance's ID, for use with [`crate::Client::direct`].
    pub fn id(&self) -> InstanceId {
        InstanceId {
            endpoint: self.name.clone(),
            node: self.mesh.node().clone(),
            incarnation: self.mesh.incarnation(),
        }
    }

    /// Returns the number of requests being handled.
    pub fn in_flight(&self) -> usize {
        self.limiter.in_flight()
    }

    /// Publishes the lifecycle state. Clients select only [`Lifecycle::Serving`] instances.
    pub fn set_lifecycle(&self, lifecycle: Lifecycle) -> Result<(), PublishError> {
        self.update(|instance| instance.lifecycle = lifecycle)
    }

    /// Publishes a label that clients and their load-balancing policies can read.
    pub fn set_label(
        &self,
        key: impl Into<String>,
        value: impl Into<String>,
    ) -> Result<(), PublishError> {
        self.update(|instance| {
            instance.labels.insert(key.into(), value.into());
        })
    }

    /// Rejects new requests, waits for in-flight ones, then unregisters the endpoint.
    ///
    /// The wait is unbounded. Dropping the future, for example on a timeout, unregisters
    /// immediately.
    pub async fn drain(self) {
        self.limiter.close();
        if let Err(error) = self.set_lifecycle(Lifecycle::Draining) {
            tracing::debug!(%error, "failed to publish draining state; new requests are still rejected");
        }
        self.limiter.wait_idle().await;
    }

    /// Keeps serving until the node shuts down.
    pub fn detach(mut self) {
        self.unregister_on_drop = false;
    }

    pub(crate) fn publish(&self, labels: BTreeMap<String, String>) -> Result<(), PublishError> {
        self.mesh.publish(|record| {
            record
                .instances
                .retain(|instance| instance.endpoint != self.name);
            let instance =
                Instance::new(self.name.clone(), InstanceKind::Service, Lifecycle::Serving);
            record.instances.push(Instance { labels, ..instance });
        })
    }

    fn update(&self, update: impl FnOnce(&mut Instance)) -> Result<(), PublishError> {
        update_instance(&self.mesh, &self.name, update)
    }
}

/// Changes this node's instance of an endpoint, if there is one.
pub(crate) fn update_instance(
    mesh: &Mesh,
    endpoint: &EndpointName,
    update: impl FnOnce(&mut Instance),
) -> Result<(), PublishError> {
    mesh.publish(|record| {
        let mut instances = record.instances.iter_mut();
        if let Some(instance) = instances.find(|instance| instance.endpoint == *endpoint) {
            update(instance);
        }
    })
}

/// Removes this node's instance of an endpoint from service discovery.
pub(crate) fn remove_instance(mesh: &Mesh, endpoint: &EndpointName) -> Result<(), PublishError> {
    mesh.publish(|record| record.instances.retain(|other| other.endpoint != *endpoint))
}

impl Drop for ServedEndpoint {
    fn drop(&mut self) {
        if !self.unregister_on_drop {
            return;
        }
        // Unpublish before removing the handler, so that new calls are routed elsewhere.
        if let Err(error) = remove_instance(&self.mesh, &self.name) {
            tracing::debug!(%error, "failed to unregister instance");
        }
        self.mesh.endpoints().remove(&self.name);
    }
}
