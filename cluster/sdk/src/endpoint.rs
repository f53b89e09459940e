//! Typed endpoints, named `namespace/component/endpoint`.
//!
//! `mesh.namespace("shop")?.component("stock")?.endpoint::<Req, Resp>("count")?` refers to
//! `shop/stock/count`. Servers and clients build the same [`Endpoint`].

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{ActorUnavailable, Handle};
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{EndpointName, NameError};

use crate::call::typed_stream::{Receiver, Sender};
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::client::middleware::Service;
use crate::discovery::instances::{self, InstanceView};
use crate::discovery::watch::InstanceWatch;
use crate::server::concurrency_limit::ConcurrencyLimiter;
use crate::server::drain::DrainState;
use crate::server::duplex::IncomingDuplex;
use crate::server::handlers::{self, HandlerFn};
use crate::server::registration::{ServeError, ServedEndpoint};

pub(crate) const DEFAULT_MAX_IN_FLIGHT: usize = 4_096;

/// A group of components: the first segment of an endpoint name.
#[derive(Debug, Clone)]
pub struct Namespace {
    pub(crate) mesh: Mesh,
    pub(crate) name: String,
}

impl Namespace {
    /// Returns the named component, or an error if the name is invalid.
    pub fn component(&self, name: &str) -> Result<Component, NameError> {
        EndpointName::new(&format!("{}/{name}/e", self.name))?;
        Ok(Component {
            mesh: self.mesh.clone(),
            path: format!("{}/{name}", self.name),
        })
    }
}

/// A group of endpoints: the `namespace/component` prefix of an endpoint name.
#[derive(Debug, Clone)]
pub struct Component {
    mesh: Mesh,
    path: String,
}

impl Component {
    /// Returns the named endpoint, or an error if the name is invalid.
    pub fn endpoint<Req, Resp>(&self, name: &str) -> Result<Endpoint<Req, Resp>, NameError> {
        let name = EndpointName::new(&format!("{}/{name}", self.path))?;
        Ok(Endpoint::new(&self.mesh, name))
    }

    /// Instances of all endpoints of this component, sorted by (endpoint, node).
    pub fn list_instances(&self) -> Vec<InstanceView> {
        let prefix = format!("{}/", self.path);
        instances::list(&self.mesh.current_snapshot(), |view| {
            view.id.endpoint.as_str().starts_with(&prefix)
        })
    }
}

/// A named endpoint with its request and response types. Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("Endpoint({name})")]
pub struct Endpoint<Req, Resp> {
    pub(crate) mesh: Mesh,
    pub(crate) name: EndpointName,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) max_in_flight: usize,
    balancer: Arc<LoadBalancer>,
    _marker: PhantomData<fn(Req) -> Resp>,
}

impl<Req, Resp> Clone for Endpoint<Req, Resp> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            labels: self.labels.clone(),
            max_in_flight: self.max_in_flight,
            balancer: self.balancer.clone(),
            _marker: PhantomData,
        }
    }
}

impl<Req, Resp> Endpoint<Req, Resp> {
    /// Creates an endpoint from its full name. Unlike [`crate::Mesh::namespace`], this accepts the
    /// `starling` namespace, which is meant for Starling's own services.
    pub fn new(mesh: &Mesh, name: EndpointName) -> Self {
        Self {
            mesh: mesh.clone(),
            name,
            labels: BTreeMap::new(),
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            balancer: LoadBalancer::new(),
            _marker: PhantomData,
        }
    }

    /// Returns the full `namespace/component/endpoint` name.
    pub fn name(&self) -> &EndpointName {
        &self.name
    }

    /// Adds a label to publish when the endpoint is served. Clients and pickers can read it.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// Sets the concurrency limit to use when the endpoint is served (default 4,096, minimum 1).
    /// Excess requests are rejected as `Overloaded`.
    #[must_use]
    pub fn max_in_flight(mut self, max: usize) -> Self {
        self.max_in_flight = max;
        self
    }

    /// Creates a client. All clients of this value and its clones share load-balancing state and a
    /// retry budget.
    pub fn client(&self) -> Client<Req, Resp> {
        Client::new(&self.mesh, self.name.clone(), self.balancer.clone())
    }

    /// Returns the endpoint's instances, sorted by node.
    pub fn list_instances(&self) -> Vec<InstanceView> {
        instances::for_endpoint(&self.mesh.current_snapshot(), &self.name)
    }

    /// Watches the endpoint's instances.
    pub fn watch(&self) -> InstanceWatch {
        let name = self.name.clone();
        InstanceWatch::new(&self.mesh, move |view| view.id.endpoint == name)
    }
}

impl<Req, Resp> Endpoint<Req, Resp>
where
    Req: Serialize + DeserializeOwned + Send + 'static,
    Resp: Serialize + DeserializeOwned + Send + 'static,
{
    /// Serves unary calls. Handler errors are returned to the caller, and a panic fails only that
    /// request.
    pub fn serve<F, Fut>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, RpcError>> + Send + 'static,
    {
        self.register(handlers::unary(handler))
    }

    /// Serves unary requests until the node starts to shut down, without advertising the endpoint
    /// in service discovery. Replaces any handler of the same name.
    ///
    /// The endpoint adds no gossip traffic and does not affect the node's lifecycle state. Callers
    /// address it with [`Client::on_node`].
    pub fn serve_unlisted<F, Fut>(&self, handler: F)
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, RpcError>> + Send + 'static,
    {
        self.register_unlisted(handlers::unary(handler));
    }

    /// Like [`Self::serve_unlisted`], for server-streaming calls.
    pub fn serve_stream_unlisted<F, Fut, S>(&self, handler: F)
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
        S: Stream<Item = Result<Resp, RpcError>> + Send + 'static,
    {
        self.register_unlisted(handlers::streaming(handler));
    }

    /// Serves server-streaming calls. An error from the future rejects the request, and an error
    /// item ends the stream. See [`crate::emit`] for writing the stream as a loop.
    pub fn serve_stream<F, Fut, S>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
        S: Stream<Item = Result<Resp, RpcError>> + Send + 'static,
    {
        self.register(handlers::streaming(handler))
    }

    /// Serves bidirectional streaming calls. Use [`Self::serve_incoming`] if the handler needs to
    /// reject calls.
    pub fn serve_duplex<F, Fut>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Receiver<Req>, Sender<Resp>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), RpcError>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.serve_incoming(move |incoming: IncomingDuplex<Req, Resp>| {
            let handler = handler.clone();
            async move {
                let (requests, responses) = incoming.accept()?;
                handler(requests, responses).await
            }
        })
    }

    /// Like [`Self::serve_duplex`], but the handler accepts each call explicitly.
    ///
    /// Returning an error before [`IncomingDuplex::accept`] rejects the call. The client tries
    /// another instance if the error is retryable.
    pub fn serve_incoming<F, Fut>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(IncomingDuplex<Req, Resp>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), RpcError>> + Send + 'static,
    {
        self.register(handlers::duplex(handler))
    }

    /// Serves unary calls with a ractor actor. `wrap` builds the actor's message from the request
    /// and a reply port.
    ///
    /// Callers get `Unavailable` if the actor is not running, `Internal` if it drops the port, and
    /// `DeadlineExceeded` after `timeout`. In the last two cases the request may have executed.
    pub fn serve_actor<M, W>(
        &self,
        actor: &Handle<M>,
        timeout: Duration,
        wrap: W,
    ) -> Result<ServedEndpoint, ServeError>
    where
        M: ractor::Message,
        W: Fn(Req, ractor::RpcReplyPort<Result<Resp, RpcError>>) -> M + Send + Sync + 'static,
    {
        let actor = actor.clone();
        let wrap = Arc::new(wrap);
        self.serve(move |request: Req| {
            let actor = actor.clone();
            let wrap = wrap.clone();
            async move {
                let reply = actor.call(move |port| wrap(request, port), timeout).await;
                reply.map_err(actor_call_error)?
            }
        })
    }

    /// Serves calls with a [`Service`], such as a pipeline or a client of another endpoint.
    pub fn serve_service<S>(&self, service: S) -> Result<ServedEndpoint, ServeError>
    where
        S: Service<Request = Req, Response = Resp>,
    {
        let service = Arc::new(service);
        self.serve_stream(move |request| {
            let service = service.clone();
            async move {
                let responses = service.call(request).await?;
                Ok(responses.map_err(RpcError::from))
            }
        })
    }

    fn register_unlisted(&self, handler: Arc<HandlerFn>) {
        let limiter = ConcurrencyLimiter::new(self.max_in_flight);
        let drain = DrainState::from_mesh(&self.mesh);
        let handler = drain.endpoint_handler(&self.mesh, limiter, handler);
        self.mesh
            .endpoints()
            .serve(self.name.clone(), Arc::new(handler));
    }

    fn register(&self, handler: Arc<HandlerFn>) -> Result<ServedEndpoint, ServeError> {
        let served = ServedEndpoint::register(&self.mesh, &self.name, self.max_in_flight, handler)?;
        served.publish(self.labels.clone())?;
        Ok(served)
    }
}

impl Endpoint<Bytes, Bytes> {
    /// Like [`Self::serve_stream`], for proxies: the handler receives and yields encoded
    /// MessagePack values, so clients may use any message types.
    pub fn serve_raw<F, Fut, S>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Bytes) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, RpcError>> + Send + 'static,
        S: Stream<Item = Result<Bytes, RpcError>> + Send + 'static,
    {
        self.register(handlers::raw_streaming(handler))
    }
}

/// Converts a failed actor call. Only an undelivered request maps to `Unavailable`, which is safe
/// to retry.
fn actor_call_error(error: ActorUnavailable) -> RpcError {
    let kind = match &error {
        ActorUnavailable::NotRunning(_) => RpcErrorKind::Unavailable,
        ActorUnavailable::Timeout { .. } => RpcErrorKind::DeadlineExceeded,
        ActorUnavailable::Dropped(_) => RpcErrorKind::Internal,
    };
    RpcError::new(kind, error.to_string())
}
