//! Typed endpoint client with load balancing and retries.
//!
//! Each retry goes to a different instance and is limited by the deadline, the attempt count and
//! the endpoint's [`starling_balance::RetryBudget`]. Invalid requests and accepted streams are
//! never retried. Requests that may have executed are retried only if marked idempotent.

pub(crate) mod balancer;
pub(crate) mod middleware;
pub(crate) mod picker;
pub(crate) mod response_stream;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream, RetryAdvice};
use starling_ids::{AttemptId, EndpointName, NodeId};
use starling_metrics::Metric;
use tokio::time::Instant;

use crate::call::codec::{decode, encode};
use crate::call::context::outgoing_context;
use crate::call::typed_stream::{Receiver, Sender};
use crate::client::balancer::{InFlight, LoadBalancer};
use crate::client::picker::{Candidate, Picker, filter_callable};
use crate::client::response_stream::{Duplex, ResponseStream, from_frames};
use crate::discovery::instances::{self, InstanceId, InstanceView};
use crate::error::{CallError, DirectoryError, RequestError};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_MAX_ATTEMPTS: u32 = 3;

type ContextHook = dyn Fn(&mut Context) + Send + Sync;

/// Where a client sends its calls.
#[derive(Clone)]
enum Target {
    Any,
    Instance(InstanceId),
    Node(NodeId),
}

/// A client for one endpoint. Cheap to clone.
///
/// All clients created from one [`crate::Endpoint`] or its clones share load-balancing state and a
/// retry budget.
#[derive(derive_more::Debug)]
#[debug("Client({endpoint}, {picker:?})")]
pub struct Client<Req, Resp> {
    mesh: Mesh,
    endpoint: EndpointName,
    target: Target,
    picker: Picker,
    timeout: Duration,
    idle_timeout: Option<Duration>,
    max_attempts: u32,
    idempotent: bool,
    context_hook: Option<Arc<ContextHook>>,
    balancer: Arc<LoadBalancer>,
    _marker: PhantomData<fn(Req) -> Resp>,
}

impl<Req, Resp> Clone for Client<Req, Resp> {
    fn clone(&self) -> Self {
        Self {
            mesh: self.mesh.clone(),
            endpoint: self.endpoint.clone(),
            target: self.target.clone(),
            picker: self.picker.clone(),
            timeout: self.timeout,
            idle_timeout: self.idle_timeout,
            max_attempts: self.max_attempts,
            idempotent: self.idempotent,
            context_hook: self.context_hook.clone(),
            balancer: self.balancer.clone(),
            _marker: PhantomData,
        }
    }
}

/// Configuration and discovery.
impl<Req, Resp> Client<Req, Resp> {
    pub(crate) fn new(mesh: &Mesh, endpoint: EndpointName, balancer: Arc<LoadBalancer>) -> Self {
        Self {
            mesh: mesh.clone(),
            endpoint,
            target: Target::Any,
            picker: Picker::default(),
            timeout: DEFAULT_TIMEOUT,
            idle_timeout: None,
            max_attempts: DEFAULT_MAX_ATTEMPTS,
            idempotent: false,
            context_hook: None,
            balancer,
            _marker: PhantomData,
        }
    }

    /// Sends every call to `instance`. Calls are not retried.
    #[must_use]
    pub fn direct(mut self, instance: &InstanceId) -> Self {
        self.target = Target::Instance(instance.clone());
        self
    }

    /// Sends every call to `node`, even after it restarts and even if it does not advertise the
    /// endpoint in service discovery. Calls are not retried.
    #[must_use]
    pub fn on_node(mut self, node: &NodeId) -> Self {
        self.target = Target::Node(node.clone());
        self
    }

    /// Sets the load-balancing policy. Defaults to round robin.
    #[must_use]
    pub fn pick(mut self, picker: Picker) -> Self {
        self.picker = picker;
        self
    }

    /// Sets a custom policy. `choose` receives the candidates sorted by node and returns an index,
    /// or `None` to fail the call.
    #[must_use]
    pub fn pick_with(
        self,
        choose: impl Fn(&[Candidate]) -> Option<usize> + Send + Sync + 'static,
    ) -> Self {
        self.pick(Picker::Custom(Arc::new(choose)))
    }

    /// Sets the time allowed for a whole call, including retries and streamed responses. Defaults
    /// to 30 s. Inside a handler, it is capped by the deadline of the inbound request.
    #[must_use]
    pub fn deadline(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Sets the maximum gap between two responses of a stream. Defaults to 30 s.
    #[must_use]
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = Some(timeout);
        self
    }

    /// Sets the maximum number of attempts per call, including the first. Defaults to 3.
    #[must_use]
    pub fn max_attempts(mut self, max_attempts: u32) -> Self {
        self.max_attempts = max_attempts.max(1);
        self
    }

    /// Allows retrying requests that may already have executed.
    #[must_use]
    pub fn idempotent(mut self) -> Self {
        self.idempotent = true;
        self
    }

    /// Sets a hook that edits each call's context (baggage, tenant, priority, trace) before
    /// sending. Inside a handler, the hook receives the inherited context. It cannot extend the
    /// deadline.
    #[must_use]
    pub fn context(mut self, context_hook: impl Fn(&mut Context) + Send + Sync + 'static) -> Self {
        self.context_hook = Some(Arc::new(context_hook));
        self
    }

    /// Returns the endpoint's instances in this node's service discovery snapshot, sorted by node.
    pub fn instances(&self) -> Vec<InstanceView> {
        instances::for_endpoint(&self.mesh.current_snapshot(), &self.endpoint)
    }

    /// Waits until at least `count` instances are callable. Returns `false` on timeout.
    #[must_use = "returns false on timeout"]
    pub async fn wait_for(&self, count: usize, timeout: Duration) -> bool {
        let mut snapshots = self.mesh.watch();
        let has_enough_instances = |snapshot: &Arc<Snapshot>| {
            filter_callable(instances::for_endpoint(snapshot, &self.endpoint).iter()).len() >= count
        };
        let result = tokio::time::timeout(timeout, snapshots.wait_for(has_enough_instances)).await;
        matches!(result, Ok(Ok(_)))
    }

    pub(crate) fn build_context(&self) -> Context {
        let mut context = outgoing_context(self.timeout);
        if let Some(context_hook) = &self.context_hook {
            let max_time_left = context.time_left;
            context_hook(&mut context);
            context.time_left = context.time_left.min(max_time_left);
            context.subscription = false;
        }
        context
    }
}

/// Calls.
impl<Req, Resp> Client<Req, Resp>
where
    Req: Serialize,
    Resp: DeserializeOwned + Send + 'static,
{
    /// Sends a request and waits for a single response.
    pub async fn unary(&self, request: &Req) -> Result<Resp, CallError> {
        let body = encode(request)?;
        self.call_with_retries(body, |opened, in_flight| async move {
            let response = read_unary_response(opened).await;
            drop(in_flight);
            response
        })
        .await
    }

    /// Starts a server-streaming call. Resolves once an instance accepts the request.
    pub async fn stream(&self, request: &Req) -> Result<ResponseStream<Resp>, CallError> {
        Ok(self.stream_raw(encode(request)?).await?.decode())
    }

    /// Like [`Self::stream`], for proxies: the request and the responses are encoded MessagePack
    /// values.
    pub async fn stream_raw(&self, body: Bytes) -> Result<ResponseStream<Bytes>, CallError> {
        let idle_timeout = self.idle_timeout;
        self.call_with_retries(body, |opened: OpenedStream, in_flight| async move {
            let OpenedStream { reply, tx, mut rx } = opened;
            tx.end();
            if !reply.is_empty() {
                // The endpoint is unary and sent its only response in the frame that accepted the
                // stream.
                return Ok(ResponseStream::once(reply));
            }
            if idle_timeout.is_some() {
                rx.set_inactivity_timeout(idle_timeout);
            }
            Ok(from_frames(rx, in_flight))
        })
        .await
    }

    /// Starts a bidirectional streaming call. Resolves once an instance accepts it.
    pub async fn duplex(&self) -> Result<Duplex<Req, Resp>, CallError> {
        let idle_timeout = self.idle_timeout;
        self.call_with_retries(Bytes::new(), |opened, in_flight| async move {
            let OpenedStream { tx, mut rx, .. } = opened;
            if idle_timeout.is_some() {
                rx.set_inactivity_timeout(idle_timeout);
            }
            Ok(Duplex {
                sender: Sender::new(tx),
                receiver: Receiver::new(rx),
                in_flight,
            })
        })
        .await
    }

    /// Tries instances in turn until `on_open` succeeds or no retry is allowed.
    async fn call_with_retries<T, F, Fut>(&self, body: Bytes, on_open: F) -> Result<T, CallError>
    where
        F: Fn(OpenedStream, InFlight) -> Fut,
        Fut: Future<Output = Result<T, CallError>>,
    {
        let context = self.build_context();
        let deadline = Instant::now().checked_add(context.time_left);
        let mut tried = Vec::new();
        let mut last_error = None;

        for attempt in 0..self.max_attempts {
            let instance = match self.select_instance(&tried) {
                Ok(instance) => instance,
                Err(error) => return Err(last_error.unwrap_or(error.into())),
            };
            if attempt > 0 {
                if !self.balancer.try_retry() {
                    break;
                }
                metrics::counter!(Metric::SdkRetries.name()).increment(1);
            }

            let time_left = deadline.map_or(context.time_left, |deadline| {
                deadline.saturating_duration_since(Instant::now())
            });
            let context = Context {
                attempt: AttemptId(context.attempt.0.saturating_add(attempt)),
                time_left,
                ..context.clone()
            };
            let in_flight = self.balancer.track_request(&instance);

            // `open` applies the timeout to connecting and to the request separately; bound their
            // sum.
            let open = instance.open(&self.mesh, context, body.clone());
            let outcome = match tokio::time::timeout(time_left, open).await {
                Ok(Ok(opened)) => on_open(opened, in_flight).await,
                Ok(Err(error)) => Err(error.into()),
                Err(_) => Err(RequestError::Deadline.into()),
            };

            match outcome {
                Ok(response) => {
                    self.balancer.record_success();
                    return Ok(response);
                }
                Err(error) if self.should_retry(&error) => last_error = Some(error),
                Err(error) => return Err(error),
            }
            tried.push(instance);
        }

        Err(last_error.unwrap_or(RequestError::Cancelled.into()))
    }

    fn should_retry(&self, error: &CallError) -> bool {
        let retryable = matches!(
            error.retry_advice(),
            RetryAdvice::RetryElsewhere | RetryAdvice::RetrySame
        );
        retryable && (self.idempotent || !error.may_have_executed())
    }

    fn select_instance(&self, tried: &[InstanceId]) -> Result<InstanceId, DirectoryError> {
        let pinned_instance = match &self.target {
            Target::Any => {
                return self.balancer.select_instance(
                    &self.mesh.current_snapshot(),
                    &self.endpoint,
                    &self.picker,
                    tried,
                );
            }
            Target::Instance(instance) => instance.clone(),
            Target::Node(node) => InstanceId {
                endpoint: self.endpoint.clone(),
                node: node.clone(),
                incarnation: instances::node_incarnation(&self.mesh.snapshot(), node)
                    .ok_or_else(|| DirectoryError::Down(node.clone()))?,
            },
        };

        if tried.is_empty() {
            return Ok(pinned_instance);
        }
        Err(DirectoryError::NoneServing {
            endpoint: pinned_instance.endpoint,
            listed: 1,
        })
    }
}

/// Reads a unary response, which arrives either in the frame that accepts the stream or as the
/// stream's only data frame.
async fn read_unary_response<Resp: DeserializeOwned>(
    opened: OpenedStream,
) -> Result<Resp, CallError> {
    let OpenedStream { reply, tx, mut rx } = opened;
    tx.end();
    if !reply.is_empty() {
        return Ok(decode(&reply)?);
    }
    // A slow unary handler sends nothing until it finishes, so disable the idle timeout. The
    // deadline and connection keepalives still bound the wait.
    rx.set_inactivity_timeout(None);
    let invalid = |reason: &str| Err(RequestError::Decode(reason.to_owned()).into());
    let Some(frame) = rx.recv().await.transpose()? else {
        return invalid("response stream is empty");
    };
    match rx.recv().await {
        None => Ok(decode(&frame)?),
        Some(Ok(_)) => invalid("response has more than one value; use `stream`"),
        Some(Err(error)) => Err(error.into()),
    }
}
