//! Offers a kind of keyed actor on this node.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use futures::{FutureExt, StreamExt, stream};
use starling_cluster::discovery::{Lifecycle, PublishError};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{SupervisorHandle, TaskOwner, supervised_task};
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::{EndpointName, LabelSelector};
use tokio::sync::oneshot;
use tracing::Span;

use super::activation_table::ActivationTable;
use super::options::HostOptions;
use super::persistence::KindStorage;
use super::placement::STORE_LABEL;
use super::protocol::{CallMode, KeyedRequest, KindEndpoints, check_key};
use crate::actor::definition::{Actor, Replies};
use crate::actor::envelope::Envelope;
use crate::actor::spawned::protocol::SpawnError;
use crate::actor::spawned::registry::SdkRegistry;
use crate::actor::spec::{ActorSpec, Constructor};
use crate::call::codec::decode_request;
use crate::call::context::current_call;
use crate::discovery::initial_sync::InitialSync;
use crate::server::concurrency_limit::ConcurrencyLimiter;
use crate::server::drain::DrainState;
use crate::server::handlers::{self, EndpointHandler};
use crate::server::registration::{ServeError, ServedEndpoint, update_instance};

/// Concurrency limit of a kind's endpoints.
const MAX_IN_FLIGHT: usize = 16_384;
const STORE_RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Configures how this node hosts a kind. Created by [`crate::Mesh::host`].
#[derive(derive_more::Debug)]
#[debug("HostBuilder({})", spec.kind)]
#[must_use = "call `start` to host the actors"]
pub struct HostBuilder<A> {
    spec: ActorSpec<A>,
    options: HostOptions<A>,
}

impl<A: Actor> HostBuilder<A> {
    pub(crate) fn new(mesh: &Mesh, kind: &str, constructor: Arc<Constructor<A>>) -> Self {
        let mut spec = ActorSpec::new(mesh, kind, constructor);
        spec.idle_timeout = Duration::from_secs(600);
        spec.handler_timeout = Some(Duration::from_secs(600));
        Self {
            spec,
            options: HostOptions {
                storage: None,
                store_id: None,
                read_only: None,
                max_activations: 1 << 18,
            },
        }
    }

    /// Sets the time without requests after which an actor stops. Defaults to 10 minutes.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.spec.idle_timeout = timeout;
        self
    }

    /// Sets the time after which a handler counts as stuck. It is then dropped, and the actor starts
    /// again as after a panic. The time starts again with every
    /// [checkpoint](crate::ActorContext::checkpoint). Defaults to 10 minutes.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.spec.handler_timeout = Some(timeout);
        self
    }

    /// Sets the number of active actors beyond which requests for other keys are rejected as
    /// `Overloaded`. Defaults to 262,144.
    pub fn max_activations(mut self, max: usize) -> Self {
        self.options.max_activations = max;
        self
    }

    /// Stops an actor between two requests once a future has resolved, such as the loss of a
    /// connection that it holds. `signal` creates that future after [`Actor::started`]. Queued
    /// requests go to the next activation.
    pub fn stop_when<F>(mut self, signal: impl Fn(&A) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spec.stop_signal = Box::new(move |actor| signal(actor).boxed());
        self
    }

    /// Replaces the `actor.turn` span around each request. `create` gets the kind, the method and
    /// the context that the handler's calls inherit, so it can continue a distributed trace.
    pub fn turn_span(mut self, create: fn(&str, &str, &mut Context) -> Span) -> Self {
        self.spec.turn_span = create;
        self
    }

    #[cfg_attr(not(feature = "durable"), expect(dead_code))]
    pub(crate) fn with_read_only(
        mut self,
        filter: impl Fn(&A::Request) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.options.read_only = Some(Box::new(filter));
        self
    }

    /// Calls `create` with the node and the kind.
    #[cfg_attr(not(feature = "durable"), expect(dead_code))]
    pub(crate) fn with_persistence(
        mut self,
        store_id: String,
        create: impl FnOnce(Mesh, String) -> Box<dyn KindStorage<A>>,
    ) -> Self {
        self.options.store_id = Some(store_id);
        self.options.storage = Some(create(self.spec.mesh.clone(), self.spec.kind.clone()));
        self
    }

    /// Starts hosting, until the node leaves or [`KeyedHost::drain`] is called. A node that has just
    /// joined takes its share of the keys once it knows the other members.
    ///
    /// # Errors
    /// Fails if the kind is not a valid name or is already hosted here, if another host uses another
    /// store, if read-only requests lack a store, or if the node is leaving.
    pub async fn start(self) -> Result<KeyedHost, SpawnError> {
        let Self { spec, options } = self;
        let mesh = spec.mesh.clone();
        let endpoints = KindEndpoints::new(&spec.kind)?;
        if options.read_only.is_some() && options.storage.is_none() {
            let message = "read-only requests are answered from the store; also call `durable`";
            return Err(RpcError::invalid(message).into());
        }
        let child_name = format!("keyed:{}", spec.kind);
        let supervisor = SdkRegistry::from_mesh(&mesh)
            .supervisor(&mesh)
            .await?
            .clone();

        let table = ActivationTable::new(spec, options, endpoints.clone());
        table.check_store()?;
        let registration = Arc::new(Registration::new(&mesh, &table, &endpoints)?);

        let (running, is_running) = oneshot::channel();
        let running = Arc::new(parking_lot::Mutex::new(Some(running)));
        let active = table.active.clone();
        let reads = table.reads.clone();
        let run = move || {
            let table = table.clone();
            let registration = registration.clone();
            let running = running.lock().take();
            async move {
                let _tasks = TaskOwner::open(&table.tasks);
                let publish = registration.publish(&table);
                let report = async { running.map(|running| running.send(())) };
                let watch_store = join(table.watch_reminders(), table.watch_store());
                tokio::join!(biased; table.watch_placement(), watch_store, publish, report);
            }
        };
        let spec = supervised_task(&child_name, "keyed-actor-host", run);
        supervisor.add(spec).await?;
        is_running.await.ok();

        Ok(KeyedHost {
            mesh,
            endpoint: endpoints.requests,
            supervisor,
            child_name,
            active,
            reads,
        })
    }
}

/// Serves the endpoints of a kind until dropped.
struct Registration {
    mesh: Mesh,
    requests: ServedEndpoint,
    endpoints: KindEndpoints,
}

impl Registration {
    fn new<A: Actor>(
        mesh: &Mesh,
        table: &Arc<ActivationTable<A>>,
        endpoints: &KindEndpoints,
    ) -> Result<Self, RpcError> {
        let activations = table.clone();
        let handler = handlers::streaming(move |request| ready(dispatch(&activations, request)));
        let requests = ServedEndpoint::register(mesh, &endpoints.requests, MAX_IN_FLIGHT, handler);
        let requests = requests.map_err(|error| match error {
            ServeError::AlreadyRegistered(_) => RpcError::invalid(error.to_string()),
            error => RpcError::unavailable(error.to_string()),
        })?;

        let activations = table.clone();
        let list = move |request| ready(Ok(activations.list(request)));
        let table = table.clone();
        let hand_over = move |(key, selector): (String, LabelSelector)| {
            let released = table.hand_over(&key, &selector);
            ready(released.map(|released| stream::once(released).map(Ok)))
        };

        for (name, handler) in [
            (&endpoints.handover, handlers::streaming(hand_over)),
            (&endpoints.list, handlers::streaming(list)),
        ] {
            // Has its own node limiter, because the shared one rejects requests during a drain.
            let handler = EndpointHandler {
                endpoint_limiter: ConcurrencyLimiter::new(MAX_IN_FLIGHT),
                node_limiter: ConcurrencyLimiter::new(MAX_IN_FLIGHT),
                local_node: mesh.node().clone(),
                handler,
            };
            mesh.endpoints().serve(name.clone(), Arc::new(handler));
        }

        Ok(Self {
            mesh: mesh.clone(),
            requests,
            endpoints: endpoints.clone(),
        })
    }

    /// Waits for the other members first, because a host that saw none would own every key.
    async fn publish<A: Actor>(&self, table: &ActivationTable<A>) {
        InitialSync::wait(&self.mesh).await;
        while let Err(error) = table.check_store() {
            tracing::error!(%error, "not hosting keyed actors");
            tokio::time::sleep(STORE_RECHECK_INTERVAL).await;
        }

        let label = |id: &str| (STORE_LABEL.to_owned(), id.to_owned());
        let labels = BTreeMap::from_iter(table.store_id().map(label));
        if !table.active.is_closed()
            && let Err(error) = self.requests.publish(labels)
        {
            tracing::error!(%error, "failed to publish a host of keyed actors");
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.mesh.endpoints().remove(&self.endpoints.handover);
        self.mesh.endpoints().remove(&self.endpoints.list);
    }
}

fn dispatch<A: Actor>(
    table: &Arc<ActivationTable<A>>,
    request: KeyedRequest,
) -> Result<Replies<A::Reply>, RpcError> {
    check_key(&request.key)?;
    let message = decode_request(&request.body)?;
    let (envelope, replies) = match request.mode {
        CallMode::Call => {
            let (envelope, reply) = Envelope::call(message);
            (envelope, stream::once(reply).boxed())
        }
        CallMode::Stream => Envelope::stream(message),
        CallMode::Send => {
            let envelope = Envelope::one_way(message, current_call());
            (envelope, stream::empty().boxed())
        }
    };

    table.enqueue(&request.key, request.selector, envelope)?;
    Ok(replies)
}

/// A kind that this node hosts. Dropping the handle does not stop the host.
#[derive(Debug)]
pub struct KeyedHost {
    mesh: Mesh,
    endpoint: EndpointName,
    supervisor: SupervisorHandle,
    child_name: String,
    active: Arc<ConcurrencyLimiter>,
    reads: Arc<ConcurrencyLimiter>,
}

impl KeyedHost {
    /// Returns the number of keys that are active on this node.
    pub fn num_activations(&self) -> usize {
        self.active.in_flight()
    }

    /// Moves every key to another host after its current request, until [`Self::resume`].
    pub fn pause(&self) {
        // `Draining` would be irreversible.
        self.set_lifecycle(Lifecycle::Warming).ok();
    }

    /// Takes keys again after [`Self::pause`], unless the host or its node is draining.
    pub fn resume(&self) {
        if !self.active.is_closed()
            && DrainState::from_mesh(&self.mesh)
                .ensure_not_draining()
                .is_ok()
        {
            self.set_lifecycle(Lifecycle::Serving).ok();
        }
    }

    /// Moves every key to another host after its current request, and then stops hosting.
    pub async fn drain(&self) {
        let published = self.set_lifecycle(Lifecycle::Draining);
        self.active.close();
        self.reads.close();
        match published {
            // The handler timeout and the capacity of a mailbox bound this, unless a handler that
            // cannot be interrupted keeps saving checkpoints.
            Ok(()) => {
                self.active.wait_idle().await;
                self.reads.wait_idle().await;
            }
            Err(error) => tracing::warn!(%error, "stopping keyed actors without a drain"),
        }

        if let Err(error) = self.supervisor.remove(&self.child_name).await {
            tracing::debug!(%error, "host of keyed actors had already stopped");
        }
    }

    fn set_lifecycle(&self, lifecycle: Lifecycle) -> Result<(), PublishError> {
        update_instance(&self.mesh, &self.endpoint, move |instance| {
            instance.lifecycle = lifecycle;
        })
    }
}
