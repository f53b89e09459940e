//! Cluster-wide process groups of endpoints and actors, like Erlang's `pg`.
//!
//! Membership is a label in the service directory, so it is eventually consistent. It ends when the
//! [`GroupMember`] guard is dropped, the actor terminates or the node goes down.

use std::marker::PhantomData;
use std::sync::Arc;

use futures::StreamExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::mesh::Mesh;
use starling_ids::EndpointName;

use crate::actor::definition::Actor;
use crate::actor::spawned::local::ActorHandle;
use crate::actor::spawned::protocol::{ACTOR_ENDPOINT_PREFIX, actor_endpoint};
use crate::actor::spawned::registry::{SdkRegistry, unpublish_actor};
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::discovery::instances::{self, InstanceId, InstanceView};
use crate::discovery::watch::InstanceWatch;
use crate::error::CallError;
use crate::server::registration::{ServeError, ServedEndpoint, update_instance};

const BROADCAST_CONCURRENCY: usize = 128;

/// A named, cluster-wide group of endpoints and actors. Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("Group({label})")]
pub struct Group<Req, Resp> {
    mesh: Mesh,
    label: Arc<str>,
    _marker: PhantomData<fn(Req) -> Resp>,
}

impl<Req, Resp> Clone for Group<Req, Resp> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            label: self.label.clone(),
            _marker: PhantomData,
        }
    }
}

impl<Req, Resp> Group<Req, Resp> {
    pub(crate) fn new(mesh: &Mesh, name: &str) -> Self {
        Self {
            mesh: mesh.clone(),
            label: Arc::from(format!("group.{name}")),
            _marker: PhantomData,
        }
    }

    /// Adds a local endpoint until the guard is dropped or the endpoint is unregistered.
    pub fn join(&self, served: &ServedEndpoint) -> Result<GroupMember, ServeError> {
        served.set_label(self.label.as_ref(), "member")?;
        Ok(GroupMember {
            mesh: self.mesh.clone(),
            label: self.label.clone(),
            endpoint: served.id().endpoint,
        })
    }

    /// Adds a local actor until the guard is dropped or the actor terminates. Membership survives
    /// restarts.
    pub fn join_actor<A>(&self, actor: &ActorHandle<A>) -> Result<GroupMember, ServeError>
    where
        A: Actor<Request = Req, Reply = Resp>,
    {
        let endpoint = actor_endpoint(actor.name())?;
        let label = self.label.as_ref().to_owned();
        actor.mesh.publish(|record| {
            let mut instances = record.instances.iter_mut();
            if let Some(instance) = instances.find(|instance| instance.endpoint == endpoint) {
                instance.labels.insert(label, "member".to_owned());
                return;
            }

            let instance =
                Instance::new(endpoint.clone(), InstanceKind::Service, Lifecycle::Serving);
            record.instances.push(Instance {
                labels: [(label, "member".to_owned())].into(),
                ..instance
            });
        })?;

        // If the actor terminated concurrently, its cleanup may have run before the publish above.
        let registry = SdkRegistry::from_mesh(&actor.mesh);
        if registry.status(actor.name()).is_none() {
            unpublish_actor(&actor.mesh, &endpoint);
        }

        Ok(GroupMember {
            mesh: actor.mesh.clone(),
            label: self.label.clone(),
            endpoint,
        })
    }

    /// Returns all known members, callable or not, sorted by (endpoint, node).
    pub fn members(&self) -> Vec<InstanceView> {
        instances::list(&self.mesh.current_snapshot(), |view| {
            view.labels.contains_key(self.label.as_ref())
        })
    }

    /// Watches the group's membership.
    pub fn watch(&self) -> InstanceWatch {
        let label = self.label.clone();
        InstanceWatch::new(&self.mesh, move |view| {
            view.labels.contains_key(label.as_ref())
        })
    }
}

impl<Req, Resp> Group<Req, Resp>
where
    Req: Serialize,
    Resp: DeserializeOwned + Send + 'static,
{
    /// Calls every callable member, up to 128 concurrently, and returns the results in member
    /// order.
    pub async fn broadcast(&self, request: &Req) -> Vec<(InstanceId, Result<Resp, CallError>)> {
        let mut callable = self.members();
        callable.retain(InstanceView::is_callable);
        let calls = callable.into_iter().map(|member| async move {
            let endpoint = member.id.endpoint.clone();
            let client = Client::<Req, Resp>::new(&self.mesh, endpoint, LoadBalancer::new());
            let response = client.direct(&member.id).unary(request).await;
            (member.id, response)
        });
        futures::stream::iter(calls)
            .buffered(BROADCAST_CONCURRENCY)
            .collect()
            .await
    }
}

/// A membership guard. Dropping it leaves the group without stopping the endpoint or actor.
#[derive(Debug)]
#[must_use = "dropping it leaves the group"]
pub struct GroupMember {
    mesh: Mesh,
    label: Arc<str>,
    endpoint: EndpointName,
}

impl Drop for GroupMember {
    fn drop(&mut self) {
        let result = update_instance(&self.mesh, &self.endpoint, |instance| {
            instance.labels.remove(self.label.as_ref());
        });
        if let Err(error) = result {
            tracing::debug!(%error, "failed to leave group");
        }
        let has_no_groups =
            |instance: &Instance| instance.endpoint == self.endpoint && instance.labels.is_empty();
        // Actors are advertised in service discovery only while they belong to a group.
        if self.endpoint.as_str().starts_with(ACTOR_ENDPOINT_PREFIX)
            && self.mesh.local_record().instances.iter().any(has_no_groups)
        {
            unpublish_actor(&self.mesh, &self.endpoint);
        }
    }
}
