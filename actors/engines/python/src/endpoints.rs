//! SDK endpoints that Python processes serve.
//!
//! A node is one instance of an endpoint. If several local processes serve the endpoint, each
//! request goes to the one with the most free capacity.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use starling_cluster::transport::stream::RpcError;
use starling_sdk::{Endpoint, Mesh, ServedEndpoint};
use tokio::sync::Semaphore;

use super::handler::{PythonHandler, Responses};
use super::wire::{InboundCall, ServeEndpoint, invalid};

pub(super) struct EndpointTable {
    mesh: Mesh,
    served: Mutex<HashMap<String, ReplicaSet>>,
}

struct ReplicaSet {
    replicas: Vec<Replica>,
    _endpoint: ServedEndpoint,
}

struct Replica {
    handler: PythonHandler,
    permits: Arc<Semaphore>,
}

impl EndpointTable {
    pub(super) fn new(mesh: &Mesh) -> Arc<Self> {
        Arc::new(Self {
            mesh: mesh.clone(),
            served: Mutex::default(),
        })
    }

    /// Adds a replica. The first replica publishes the endpoint.
    pub(super) fn register(
        self: &Arc<Self>,
        spec: ServeEndpoint,
        handler: PythonHandler,
    ) -> Result<ReplicaGuard, RpcError> {
        let mut served = self.served.lock();
        let set = match served.entry(spec.name.clone()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(ReplicaSet {
                replicas: Vec::new(),
                _endpoint: self.publish(spec.name.clone())?,
            }),
        };
        let permits = Arc::new(Semaphore::new(spec.max_concurrency.into()));
        set.replicas.push(Replica {
            handler,
            permits: permits.clone(),
        });
        Ok(ReplicaGuard {
            table: self.clone(),
            spec,
            permits,
        })
    }

    fn publish(self: &Arc<Self>, name: String) -> Result<ServedEndpoint, RpcError> {
        let table = self.clone();
        parse_endpoint(&self.mesh, &name)?
            .serve_raw(move |request| std::future::ready(table.dispatch(&name, request)))
            .map_err(|error| RpcError::unavailable(error.to_string()))
    }

    fn dispatch(&self, name: &str, request: Bytes) -> Result<Responses, RpcError> {
        let served = self.served.lock();
        let replicas = served.get(name).into_iter().flat_map(|set| &set.replicas);
        let replica = replicas
            .max_by_key(|replica| replica.permits.available_permits())
            .ok_or_else(|| RpcError::draining("instance is draining"))?;
        let permit =
            replica.permits.clone().try_acquire_owned().map_err(|_| {
                RpcError::overloaded(format!("{name} has reached its max_concurrency"))
            })?;
        let context = InboundCall::current();
        let responses = replica.handler.call(context, request).inspect(move |_| {
            let _held_by_stream = &permit;
        });
        Ok(responses.boxed())
    }
}

pub(super) fn parse_endpoint(mesh: &Mesh, name: &str) -> Result<Endpoint<Bytes, Bytes>, RpcError> {
    let [namespace, component, endpoint] = name.split('/').collect::<Vec<_>>()[..] else {
        return Err(RpcError::invalid(format!(
            "endpoint name {name:?} must have the form namespace/component/endpoint"
        )));
    };
    mesh.namespace(namespace)
        .and_then(|namespace| namespace.component(component)?.endpoint(endpoint))
        .map_err(invalid)
}

/// Keeps a replica registered. Removing the last replica deregisters the endpoint.
pub(super) struct ReplicaGuard {
    table: Arc<EndpointTable>,
    spec: ServeEndpoint,
    permits: Arc<Semaphore>,
}

impl ReplicaGuard {
    /// Stops dispatching requests to the replica and waits for the running ones.
    pub(super) async fn drain(&self) {
        self.remove();
        let all = self.spec.max_concurrency.into();
        drop(self.permits.acquire_many(all).await);
    }

    fn remove(&self) {
        let mut served = self.table.served.lock();
        let Some(ReplicaSet { replicas, .. }) = served.get_mut(&self.spec.name) else {
            return;
        };
        replicas.retain(|replica| !Arc::ptr_eq(&replica.permits, &self.permits));
        if replicas.is_empty() {
            served.remove(&self.spec.name);
        }
    }
}

impl Drop for ReplicaGuard {
    fn drop(&mut self) {
        self.remove();
    }
}
