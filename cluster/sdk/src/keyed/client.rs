//! Calls keyed actors.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use starling_cluster::discovery::NodeView;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, RpcErrorKind};
use starling_ids::{LabelSelector, NameError, NodeId, suggest};
use tokio::time::{Instant, sleep};

use super::arguments::encode_call;
use super::placement::PlacementCache;
use super::protocol::{CallMode, KeyedRequest, KindEndpoints, check_key, is_not_owner};
use crate::actor::definition::Actor;
use crate::actor::turn_status::caller_name;
use crate::call::codec::encode;
use crate::client::Client;
use crate::client::balancer::LoadBalancer;
use crate::client::response_stream::ResponseStream;
use crate::error::{CallError, DirectoryError, RequestError};

/// Long enough for a handler that calls a model.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a call looks for a host that takes it. Covers the detection of a dead node.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a call waits while no node hosts the kind, which may be misspelled.
const NO_HOST_TIMEOUT: Duration = Duration::from_secs(10);
const MIN_BACKOFF: Duration = Duration::from_millis(2);
const MAX_BACKOFF: Duration = Duration::from_millis(100);

/// A client for the keyed actors of one kind. Cheap to clone.
#[derive(derive_more::Debug)]
#[debug("KeyedActors({})", route.endpoints.requests)]
pub struct KeyedActors<A> {
    route: Route,
    _marker: PhantomData<fn() -> A>,
}

/// The part of a client that does not depend on the message types.
#[derive(Clone)]
struct Route {
    mesh: Mesh,
    endpoints: KindEndpoints,
    placement: Arc<PlacementCache>,
    selector: LabelSelector,
    client: Client<Bytes, Bytes>,
    is_idempotent: bool,
}

impl<A> Clone for KeyedActors<A> {
    fn clone(&self) -> Self {
        Self {
            route: self.route.clone(),
            _marker: PhantomData,
        }
    }
}

impl<A: Actor> KeyedActors<A> {
    pub(crate) fn new(mesh: &Mesh, kind: &str) -> Result<Self, NameError> {
        let endpoints = KindEndpoints::new(kind)?;
        let client = Client::new(mesh, endpoints.requests.clone(), LoadBalancer::new());
        let route = Route {
            mesh: mesh.clone(),
            placement: Arc::new(PlacementCache::new(endpoints.requests.clone())),
            endpoints,
            selector: LabelSelector::default(),
            client: client.deadline(DEFAULT_TIMEOUT).max_attempts(1),
            is_idempotent: false,
        };
        Ok(Self {
            route,
            _marker: PhantomData,
        })
    }

    /// Returns a handle to the actor with this key, of at most 256 bytes. The actor is activated by
    /// its first request.
    pub fn get(&self, key: impl Into<String>) -> KeyedActor<A> {
        KeyedActor {
            actors: self.clone(),
            key: key.into(),
        }
    }

    /// Places actors only on hosts whose node labels match. All callers of a key must use the same
    /// selector, or each may activate the key on a different node.
    #[must_use]
    pub fn select(mut self, selector: LabelSelector) -> Self {
        self.route.selector = selector;
        self
    }

    /// Sets the time allowed for a whole call. Defaults to 10 minutes. Inside a handler, it is
    /// capped by the deadline of the inbound request.
    #[must_use]
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.route.client = self.route.client.deadline(timeout);
        self
    }

    /// Also retries a request whose host was lost before the first reply, so it may run twice.
    #[must_use]
    pub fn idempotent(mut self) -> Self {
        self.route.is_idempotent = true;
        self
    }

    /// See [`Client::context`].
    #[must_use]
    pub fn context(mut self, hook: impl Fn(&mut Context) + Send + Sync + 'static) -> Self {
        self.route.client = self.route.client.context(hook);
        self
    }

    /// Returns the hosts in their order for `key`: its owner, then the host that takes over from
    /// that one, and so on.
    pub fn hosts(&self, key: &str) -> Vec<NodeView> {
        let route = &self.route;
        let placement = route.placement.get(route.mesh.current_snapshot());
        let ranked = placement.ranked(key, &route.selector);
        ranked.iter().map(|host| host.view.clone()).collect()
    }
}

/// A handle to one keyed actor, valid wherever the actor moves.
///
/// A request that did not run is retried for up to 30 s while the actor's node is being replaced.
/// If the node is lost with the request, the error says that it
/// [may have executed](CallError::may_have_executed).
#[derive(derive_more::Debug)]
#[debug("KeyedActor({actors:?}, {key})")]
pub struct KeyedActor<A> {
    actors: KeyedActors<A>,
    key: String,
}

impl<A> Clone for KeyedActor<A> {
    fn clone(&self) -> Self {
        Self {
            actors: self.actors.clone(),
            key: self.key.clone(),
        }
    }
}

impl<A: Actor> KeyedActor<A> {
    /// Returns the actor's key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Sends a request and returns the handler's result. For a durable actor, `Ok` means that the
    /// state is saved.
    pub async fn call(&self, request: &A::Request) -> Result<A::Reply, CallError> {
        let frames = self.open(CallMode::Call, encode_call(request)?).await?;
        frames.decode().single().await
    }

    /// Sends a request and streams the replies that the handler
    /// [emits](crate::ActorContext::emit). Resolves with the first one. For a durable actor, the
    /// stream ends without an error once the state is saved.
    pub async fn stream(
        &self,
        request: &A::Request,
    ) -> Result<ResponseStream<A::Reply>, CallError> {
        let frames = self.open(CallMode::Stream, encode_call(request)?).await?;
        Ok(frames.decode())
    }

    /// Sends a one-way message, and waits only until it is queued. A queued message is lost if the
    /// actor's node fails, but not if the actor moves.
    pub async fn send(&self, request: &A::Request) -> Result<(), CallError> {
        self.open(CallMode::Send, encode_call(request)?)
            .await
            .map(drop)
    }

    async fn open(&self, mode: CallMode, body: Bytes) -> Result<ResponseStream<Bytes>, CallError> {
        check_key(&self.key)?;
        let route = &self.actors.route;
        let request = encode(&KeyedRequest {
            key: self.key.clone(),
            selector: route.selector.clone(),
            mode,
            body,
        })?;

        // A key that is leaving this node still takes its own messages, as it may have no owner.
        if mode == CallMode::Send && route.is_called_by(&self.key) {
            let local = route.open_on(route.mesh.node(), request.clone(), PLACEMENT_TIMEOUT);
            match Box::pin(local).await {
                Err(error) if !error.may_have_executed() => {}
                result => return result,
            }
        }
        Box::pin(route.open(&self.key, request)).await
    }
}

impl Route {
    fn is_called_by(&self, key: &str) -> bool {
        let caller = self.client.build_context().callers.pop();
        caller.is_some_and(|(name, _)| name == caller_name(self.endpoints.kind(), key))
    }

    /// Sends `request` to the owner of `key` until one takes it.
    async fn open(&self, key: &str, request: Bytes) -> Result<ResponseStream<Bytes>, CallError> {
        let timeout = self.client.build_context().time_left;
        let started = Instant::now();
        let mut backoff = MIN_BACKOFF;
        let mut queued = Duration::ZERO;

        loop {
            let attempted = Instant::now();
            let time_left = timeout.saturating_sub(started.elapsed());
            let error = match self.try_open(key, request.clone(), time_left).await {
                Ok(replies) => return Ok(replies),
                Err(error) => error,
            };

            // Time in the mailbox of an actor that then moved was not spent looking for a host.
            if error.rpc_error().is_some_and(is_not_owner) {
                queued += attempted.elapsed();
            }
            let limit = timeout.min(self.retry_timeout(&error).saturating_add(queued));
            if started.elapsed() + backoff >= limit {
                return Err(error);
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    async fn try_open(
        &self,
        key: &str,
        request: Bytes,
        time_left: Duration,
    ) -> Result<ResponseStream<Bytes>, CallError> {
        let placement = self.placement.get(self.mesh.current_snapshot());
        let owner = placement.owner(key, &self.selector);
        let owner = owner.ok_or_else(|| self.no_host_error())?;
        self.open_on(owner.node(), request, time_left).await
    }

    async fn open_on(
        &self,
        node: &NodeId,
        request: Bytes,
        time_left: Duration,
    ) -> Result<ResponseStream<Bytes>, CallError> {
        let client = self.client.clone().on_node(node);
        // The idle timeout exceeds the deadline, so only the deadline applies.
        let idle_timeout = time_left.saturating_mul(2);
        let client = client.deadline(time_left).idle_timeout(idle_timeout);
        let mut replies = client.stream_raw(request).await?;

        match replies.next().await {
            // The actor moved while the request was in its mailbox.
            Some(Err(CallError::Request(RequestError::Failed(error)))) if is_not_owner(&error) => {
                Err(error.into())
            }
            Some(Err(error)) => Err(error),
            first => Ok(ResponseStream::new(stream::iter(first).chain(replies))),
        }
    }

    /// Returns until how long after its start a call is retried on `error`.
    fn retry_timeout(&self, error: &CallError) -> Duration {
        use RpcErrorKind::{Draining, NotFound, StaleIncarnation, Unavailable};

        match error {
            CallError::Directory(DirectoryError::UnknownEndpoint { .. }) => NO_HOST_TIMEOUT,
            CallError::Directory(_) | CallError::Request(RequestError::Connect { .. }) => {
                PLACEMENT_TIMEOUT
            }
            CallError::Request(RequestError::Rejected(error))
                if matches!(
                    error.kind,
                    Draining | NotFound | StaleIncarnation | Unavailable
                ) =>
            {
                PLACEMENT_TIMEOUT
            }
            CallError::Request(RequestError::Broken(_)) if self.is_idempotent => Duration::MAX,
            CallError::Request(_) => Duration::ZERO,
        }
    }

    fn no_host_error(&self) -> DirectoryError {
        let snapshot = self.mesh.snapshot();
        let endpoint = self.endpoints.requests.clone();
        let records = snapshot.nodes.iter().map(|view| &view.record);
        let names = records
            .flat_map(|record| &record.instances)
            .map(|instance| instance.endpoint.as_str());
        let kinds: Vec<_> = names
            .filter_map(|name| name.strip_prefix(KindEndpoints::PREFIX))
            .collect();

        let kind = self.endpoints.kind();
        let hint = if kinds.contains(&kind) {
            "; its hosts are draining, or their labels do not match the selector".to_owned()
        } else {
            suggest::hint(kind, kinds.into_iter(), "; no node hosts this kind")
        };
        DirectoryError::UnknownEndpoint { endpoint, hint }
    }
}
