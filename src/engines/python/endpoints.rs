//! SDK endpoints that Python processes serve or call.
//!
//! A node is one instance of an endpoint. If several local processes serve the endpoint, each
//! request goes to the one with the most free capacity.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use starling_cluster::transport::stream::RpcError;
use starling_sdk::{Client, Endpoint, Mesh, ResponseStream, ServedEndpoint, current_call};
use tokio::sync::Semaphore;

use super::handler::{PythonHandler, Responses};
use super::wire::{Call, CallContext, ServeEndpoint, invalid};

/// The client cache is cleared at this size.
const MAX_CLIENTS: usize = 1_024;

pub(super) struct EndpointTable {
    mesh: Mesh,
    served: Mutex<HashMap<String, ReplicaSet>>,
    /// Keeps load-balancing state and retry budgets between calls.
    clients: Mutex<HashMap<String, Client<Bytes, Bytes>>>,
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
            clients: Mutex::default(),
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

    /// Calls an endpoint on any node.
    pub(super) async fn call(
        &self,
        call: Call,
        request: Bytes,
    ) -> Result<ResponseStream<Bytes>, RpcError> {
        let started = Instant::now();
        let timeout = Duration::from_millis(call.timeout_ms.into());
        let mut client = self.client(&call.name)?;
        if call.wait_for_ready && !client.wait_for(1, timeout).await {
            let message = format!("no instance of {} appeared within {timeout:?}", call.name);
            return Err(RpcError::deadline_exceeded(message));
        }
        if let Some(parent) = call.context {
            client = client.context(move |context| parent.apply_to(context));
        }
        // The idle timeout exceeds the deadline, so only the deadline applies.
        let client = client
            .deadline(timeout.saturating_sub(started.elapsed()))
            .idle_timeout(timeout * 2);
        Ok(client.stream_raw(request).await?)
    }

    fn client(&self, name: &str) -> Result<Client<Bytes, Bytes>, RpcError> {
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(name) {
            return Ok(client.clone());
        }
        if clients.len() >= MAX_CLIENTS {
            clients.clear();
        }
        let client = self.endpoint(name)?.client();
        clients.insert(name.to_owned(), client.clone());
        Ok(client)
    }

    fn endpoint(&self, name: &str) -> Result<Endpoint<Bytes, Bytes>, RpcError> {
        let [namespace, component, endpoint] = name.split('/').collect::<Vec<_>>()[..] else {
            return Err(RpcError::invalid(format!(
                "endpoint name {name:?} must have the form namespace/component/endpoint"
            )));
        };
        self.mesh
            .namespace(namespace)
            .and_then(|namespace| namespace.component(component)?.endpoint(endpoint))
            .map_err(invalid)
    }

    fn publish(self: &Arc<Self>, name: String) -> Result<ServedEndpoint, RpcError> {
        let table = self.clone();
        self.endpoint(&name)?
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
        let context = current_call().map(|call| CallContext::new(&call.context));
        let responses = replica.handler.call(context, request).inspect(move |_| {
            let _held_by_stream = &permit;
        });
        Ok(responses.boxed())
    }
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
