//! Serving an endpoint: registration as an instance, its lifecycle, and the guard that takes it back.
//!
//! Called through [`crate::Endpoint`]. The instance is in the directory while the guard lives. Bounds:
//! [`crate::endpoint::IN_FLIGHT_MAX`] requests at a time unless set otherwise.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_ids::EndpointName;
use starling_ids::NameError;
use thiserror::Error;

use crate::server::admission::Gate;
use crate::server::handlers::Run;
use crate::discovery::instances::InstanceId;
use starling_cluster::discovery::Instance;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::discovery::PublishError;
use starling_cluster::mesh::Mesh;
use crate::server::drain::DrainState;

/// Why an endpoint is not served.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum ServeError {
    /// This node serves it already.
    #[error("this node serves {0} already")]
    Taken(EndpointName),
    /// The name cannot be one.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The node is leaving the cluster.
    #[error("this node is leaving the cluster")]
    Leaving,
    /// The node's record cannot take it.
    #[error(transparent)]
    Record(#[from] PublishError),
}

/// An endpoint that is served. Dropping it unregisters the endpoint; requests under way go on.
#[derive(Debug)]
#[must_use = "dropping it unregisters the endpoint"]
pub struct ServedEndpoint {
    mesh: Mesh,
    name: EndpointName,
    gate: Arc<Gate>,
    registered: bool,
}

impl ServedEndpoint {
    /// Claims `name` on this node and starts handling its requests with `run`.
    pub(crate) fn register(mesh: &Mesh, name: &EndpointName, in_flight_max: usize, run: Arc<Run>) -> Result<Self, ServeError> {
        let drain = DrainState::of(mesh);
        drain.check_staying().map_err(|_| ServeError::Leaving)?;
        let gate = Gate::new(in_flight_max);
        if !mesh.endpoints().claim(name.clone(), Arc::new(drain.door(mesh, gate.clone(), run))) {
            return Err(ServeError::Taken(name.clone()));
        }
        Ok(Self { mesh: mesh.clone(), name: name.clone(), gate, registered: true })
    }

    /// Which instance this is.
    #[must_use]
    pub fn id(&self) -> InstanceId {
        let (node, incarnation) = (self.mesh.node().clone(), self.mesh.incarnation());
        InstanceId { endpoint: self.name.clone(), node, incarnation }
    }

    /// Requests under way.
    #[must_use]
    pub fn in_flight(&self) -> usize {
        self.gate.inside()
    }

    /// Tells the cluster where in its life the instance is. Only [`Lifecycle::Serving`] is called.
    pub fn set_lifecycle(&self, lifecycle: Lifecycle) -> Result<(), PublishError> {
        self.change(|instance| instance.lifecycle = lifecycle)
    }

    /// Sets a label that callers and pickers see.
    pub fn set_label(&self, key: impl Into<String>, value: impl Into<String>) -> Result<(), PublishError> {
        self.change(|instance| {
            instance.labels.insert(key.into(), value.into());
        })
    }

    /// Takes nothing new, waits for what is under way, then unregisters. Bound it with a timeout: dropping the wait
    /// unregisters at once.
    pub async fn drain(self) {
        self.gate.close();
        if let Err(error) = self.set_lifecycle(Lifecycle::Draining) {
            tracing::debug!(%error, "the drain was not announced; askers are refused one by one");
        }
        self.gate.empty().await;
    }

    /// Serves for the life of the node, without a guard.
    pub fn detach(mut self) {
        self.registered = false;
    }

    pub(crate) fn publish(&self, labels: BTreeMap<String, String>) -> Result<(), PublishError> {
        self.mesh.publish(|record| {
            record.instances.retain(|instance| instance.endpoint != self.name);
            let instance = Instance::new(self.name.clone(), InstanceKind::Service, Lifecycle::Serving);
            record.instances.push(Instance { labels, ..instance });
        })
    }

    fn change(&self, change: impl FnOnce(&mut Instance)) -> Result<(), PublishError> {
        change_instance(&self.mesh, &self.name, change)
    }
}

/// Changes this node's instance of an endpoint, if there is one.
pub(crate) fn change_instance(
    mesh: &Mesh,
    endpoint: &EndpointName,
    change: impl FnOnce(&mut Instance),
) -> Result<(), PublishError> {
    mesh.publish(|record| {
        if let Some(instance) = record.instances.iter_mut().find(|instance| instance.endpoint == *endpoint) {
            change(instance);
        }
    })
}

impl Drop for ServedEndpoint {
    fn drop(&mut self) {
        if !self.registered {
            return;
        }
        // Out of the directory first: an asker that comes after it is told where else to go by its own view.
        let told = self.mesh.publish(|record| record.instances.retain(|instance| instance.endpoint != self.name));
        if let Err(error) = told {
            tracing::debug!(%error, "an instance was not unregistered");
        }
        self.mesh.endpoints().remove(&self.name);
    }
}
