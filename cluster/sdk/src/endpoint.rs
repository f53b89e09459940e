//! Names of endpoints, step by step, with the types of their requests and answers.
//!
//! `mesh.namespace("shop")?.component("stock")?.endpoint::<Ask, Told>("count")?` names `shop/stock/count`. An
//! [`Endpoint`] is a name with types: both sides hold one, one serves it, the others call it.

use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::sync::Arc;

use starling_ids::EndpointName;
use starling_ids::NameError;

use crate::client::Client;
use crate::discovery::instances;
use crate::discovery::instances::InstanceView;
use crate::client::balancer::Shared;
use crate::discovery::watch::InstanceWatch;
use starling_cluster::mesh::Mesh;
use std::time::Duration;
use futures::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use crate::typed_stream::Receiver;
use crate::typed_stream::Sender;
use crate::server::handlers;
use crate::server::handlers::Run;
use crate::server::duplex::Opening;
use crate::pipeline::Service;
use starling_cluster::supervision::Handle;
use starling_cluster::supervision::Unavailable;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use crate::server::registration::ServeError;
use crate::server::registration::ServedEndpoint;
use crate::server::admission::Gate;
use crate::server::drain::DrainState;

/// Requests that one endpoint works on at a time, unless set otherwise.
pub(crate) const IN_FLIGHT_MAX: usize = 4_096;

/// The first part of a name.
#[derive(Debug, Clone)]
pub struct Namespace {
    pub(crate) mesh: Mesh,
    pub(crate) name: String,
}

impl Namespace {
    /// The second part.
    pub fn component(&self, name: &str) -> Result<Component, NameError> {
        EndpointName::new(&format!("{}/{name}/e", self.name))?;
        Ok(Component { mesh: self.mesh.clone(), path: format!("{}/{name}", self.name) })
    }
}

/// The first two parts of a name.
#[derive(Debug, Clone)]
pub struct Component {
    mesh: Mesh,
    path: String,
}

impl Component {
    /// The whole name, with the types that cross it.
    pub fn endpoint<Req, Resp>(&self, name: &str) -> Result<Endpoint<Req, Resp>, NameError> {
        let name = EndpointName::new(&format!("{}/{name}", self.path))?;
        Ok(Endpoint::new(&self.mesh, name))
    }

    /// Instances of all endpoints of this component, sorted by (endpoint, node).
    #[must_use]
    pub fn list_instances(&self) -> Vec<InstanceView> {
        let prefix = format!("{}/", self.path);
        instances::list(&self.mesh.current(), |view| view.id.endpoint.as_str().starts_with(&prefix))
    }
}

/// A named endpoint with the types of its requests and answers. Cheap to clone.
pub struct Endpoint<Req, Resp> {
    pub(crate) mesh: Mesh,
    pub(crate) name: EndpointName,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) in_flight_max: usize,
    shared: Arc<Shared>,
    _of: PhantomData<fn(Req) -> Resp>,
}

impl<Req, Resp> Clone for Endpoint<Req, Resp> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            name: self.name.clone(),
            labels: self.labels.clone(),
            in_flight_max: self.in_flight_max,
            shared: self.shared.clone(),
            _of: PhantomData,
        }
    }
}

impl<Req, Resp> std::fmt::Debug for Endpoint<Req, Resp> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Endpoint({})", self.name)
    }
}

impl<Req, Resp> Endpoint<Req, Resp> {
    /// Creates an endpoint from its full name. Unlike [`crate::Mesh::namespace`], this accepts the `starling` namespace,
    /// which is meant for Starling's own services.
    #[must_use]
    pub fn new(mesh: &Mesh, name: EndpointName) -> Self {
        let (labels, in_flight_max, shared) = (BTreeMap::new(), IN_FLIGHT_MAX, Shared::new());
        Self { mesh: mesh.clone(), name, labels, in_flight_max, shared, _of: PhantomData }
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &EndpointName {
        &self.name
    }

    /// A label of the instance that is served next, for callers and pickers.
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(key.into(), value.into());
        self
    }

    /// How many requests the instance that is served next works on at a time, at least 1; more are refused as
    /// overloaded.
    #[must_use]
    pub fn in_flight_max(mut self, max: usize) -> Self {
        self.in_flight_max = max;
        self
    }

    /// A client of all its instances. Clients of one endpoint value take turns together and share a retry budget.
    #[must_use]
    pub fn client(&self) -> Client<Req, Resp> {
        Client::new(&self.mesh, self.name.clone(), self.shared.clone())
    }

    /// Its instances, sorted by node.
    #[must_use]
    pub fn list_instances(&self) -> Vec<InstanceView> {
        instances::of(&self.mesh.current(), &self.name)
    }

    /// Follows its instances.
    #[must_use]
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
    /// Answers each request with one value. A fault is told to the asker; a panic ends that one request.
    pub fn serve<F, Fut>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, Fault>> + Send + 'static,
    {
        self.register(handlers::unary(handler))
    }

    /// Serves unary requests until the node stops, without a directory entry. Replaces any handler of the same name.
    ///
    /// The endpoint adds no gossip traffic and does not affect the node's lifecycle state. Callers address it with
    /// [`Client::on_node`].
    pub fn serve_unlisted<F, Fut>(&self, handler: F)
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<Resp, Fault>> + Send + 'static,
    {
        let handler = DrainState::of(&self.mesh).door(&self.mesh, Gate::new(self.in_flight_max), handlers::unary(handler));
        self.mesh.endpoints().serve(self.name.clone(), Arc::new(handler));
    }

    /// Answers each request with a stream of values; [`crate::emit`] writes one like a loop. The future decides
    /// whether the request is taken; a fault in the stream ends it with that fault.
    pub fn serve_stream<F, Fut, S>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Req) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<S, Fault>> + Send + 'static,
        S: Stream<Item = Result<Resp, Fault>> + Send + 'static,
    {
        self.register(handlers::streaming(handler))
    }

    /// Answers both ways: requests come as they are sent, answers go out as they are ready. Every call is taken; with
    /// [`Self::serve_opening`] the handler decides.
    pub fn serve_duplex<F, Fut>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Receiver<Req>, Sender<Resp>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), Fault>> + Send + 'static,
    {
        let handler = Arc::new(handler);
        self.serve_opening(move |opening: Opening<Req, Resp>| {
            let handler = handler.clone();
            async move {
                let (requests, answers) = opening.accept()?;
                handler(requests, answers).await
            }
        })
    }

    /// The same with a handler that takes the call itself: a fault that it returns before [`Opening::accept`] refuses
    /// the call before any data, and another instance is asked where the fault's kind allows it.
    pub fn serve_opening<F, Fut>(&self, handler: F) -> Result<ServedEndpoint, ServeError>
    where
        F: Fn(Opening<Req, Resp>) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<(), Fault>> + Send + 'static,
    {
        self.register(handlers::duplex(handler))
    }

    /// Hands each request to an actor of this program's own message type: `wrap` makes the message, whose port takes
    /// the answer. An actor that is down is told to the asker as unavailable; one that dropped the question as internal,
    /// and no answer within `limit` as an exceeded deadline: it may have acted on the request.
    pub fn serve_actor<M, W>(&self, actor: &Handle<M>, limit: Duration, wrap: W) -> Result<ServedEndpoint, ServeError>
    where
        M: ractor::Message,
        W: Fn(Req, ractor::RpcReplyPort<Result<Resp, Fault>>) -> M + Send + Sync + 'static,
    {
        let (actor, wrap) = (actor.clone(), Arc::new(wrap));
        self.serve(move |request: Req| {
            let (actor, wrap) = (actor.clone(), wrap.clone());
            async move { actor.call(move |port| wrap(request, port), limit).await.map_err(unanswered)? }
        })
    }

    /// Answers with a [`Service`]: a pipeline, or a client of another endpoint.
    pub fn serve_service<S>(&self, service: S) -> Result<ServedEndpoint, ServeError>
    where
        S: Service<Request = Req, Response = Resp>,
    {
        let service = Arc::new(service);
        self.serve_stream(move |request| {
            let service = service.clone();
            async move {
                use futures::StreamExt;
                let answers = service.call(request).await.map_err(Fault::from)?;
                Ok(answers.map(|answer| answer.map_err(Fault::from)))
            }
        })
    }

    fn register(&self, run: Arc<Run>) -> Result<ServedEndpoint, ServeError> {
        let served = ServedEndpoint::register(&self.mesh, &self.name, self.in_flight_max, run)?;
        served.publish(self.labels.clone())?;
        Ok(served)
    }
}

/// What the asker of an actor is told: apart whether the question may have been acted on.
fn unanswered(error: Unavailable) -> Fault {
    let kind = match &error {
        Unavailable::NotRunning(_) => FaultKind::Unavailable,
        Unavailable::Timeout { .. } => FaultKind::DeadlineExceeded,
        Unavailable::Dropped(_) => FaultKind::Internal,
    };
    Fault::new(kind, error.to_string())
}
