//! Spawns SDK actors on this node and handles remote spawn and stop requests.

use std::future::ready;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures::FutureExt;
use parking_lot::Mutex;
use starling_cluster::mesh::{Mesh, WeakMesh};
use starling_cluster::supervision::{Restart, SupervisorError, child};
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;
use tokio::sync::watch;

use super::lifecycle::{ActorStatus, StopReason};
use super::link_owners::Owner;
use super::owner_watch::watch_owners;
use super::spawn_protocol::{
    MAX_ACTORS, OP_SPAWN, OP_STOP, STREAM_MARKER, SpawnError, SpawnRequest, actor_endpoint,
};
use crate::actor::definition::Actor;
use crate::actor::local::{ActorConstructor, ActorHandle, ActorHost, HostArgs, Mailbox};
use crate::actor::registry::{ActorEntry, SdkRegistry};
use crate::actor::{monitor, outbox};
use crate::call::codec::{decode_request, encode_reply};
use crate::server::concurrency_limit::ConcurrencyLimiter;
use crate::server::drain::DrainState;
use crate::server::handlers::{self, AdmittedRequest, HandlerFn};

/// Concurrency limit of an actor's endpoint.
const MAX_REQUESTS_PER_ACTOR: usize = 1_024;

/// Registers the spawn, stop and monitor handlers. Idempotent.
pub(crate) fn install(mesh: &Mesh) {
    let weak = mesh.downgrade();
    let spawn = move |from, body| handle_spawn(weak.clone(), from, body).boxed();
    mesh.serve_op(OP_SPAWN, Arc::new(spawn));
    let weak = mesh.downgrade();
    let stop = move |_from, body| handle_stop(weak.clone(), body).boxed();
    mesh.serve_op(OP_STOP, Arc::new(stop));
    monitor::serve(mesh);
}

pub(crate) struct SpawnParams {
    pub(crate) restart: Restart,
    pub(crate) id: u64,
    pub(crate) owner: Option<Owner>,
}

pub(crate) async fn spawn_named<A: Actor>(
    mesh: &Mesh,
    name: &str,
    params: SpawnParams,
    constructor: ActorConstructor<A>,
) -> Result<ActorHandle<A>, SpawnError> {
    let registry = SdkRegistry::from_mesh(mesh);
    let endpoint = actor_endpoint(name)?;
    let drain = DrainState::from_mesh(mesh);
    drain.ensure_not_draining()?;
    let supervisor = registry.supervisor(mesh).await?;

    let SpawnParams { restart, id, owner } = params;
    let linked = owner.is_some();
    let status = Arc::new(watch::Sender::new(ActorStatus::default()));
    let mailbox = Mailbox::<A>::new();
    if let Some(owner) = &owner {
        mailbox.handle.stats().set_owner(&owner.to_string());
    }

    let entry = ActorEntry {
        spawn_id: id,
        status: status.clone(),
        owner,
    };
    register_actor(&registry, name, entry)?;
    let registration = registry.registration_guard(mesh, name, &endpoint, status.clone());

    let limiter = ConcurrencyLimiter::new(MAX_REQUESTS_PER_ACTOR);
    let handler = drain.endpoint_handler(mesh, limiter, actor_handler(&mailbox, &status));
    mesh.endpoints().serve(endpoint, Arc::new(handler));

    // The supervisor reports start failures as text, so keep the typed error for the caller.
    let constructor_error = Arc::new(Mutex::new(None::<RpcError>));
    let error_slot = constructor_error.clone();
    let constructor: ActorConstructor<A> = Arc::new(move || {
        constructor().inspect_err(|error| *error_slot.lock() = Some(error.clone()))
    });
    let weak = mesh.downgrade();
    let own_mailbox = mailbox.clone();
    let actor_name: Arc<str> = name.into();

    // Publish the start only once the mailbox is open, so that the actor can be called as soon as a
    // monitor reports `Started`.
    let status_tx = status.clone();
    let on_ready = move || {
        status_tx.send_modify(|status| {
            status.starts += 1;
            // The actor may already have crashed on its first request.
            status.running = status.last_exited_epoch < status.epoch;
        });
    };

    let make_host = move || {
        let _owned_by_child_spec = &registration;
        let args = HostArgs {
            constructor: constructor.clone(),
            status: status.clone(),
            mesh: weak.clone(),
            mailbox: own_mailbox.clone(),
            name: actor_name.clone(),
        };
        (ActorHost::<A>(PhantomData), args)
    };

    let spec = child(name, "sdk-actor", restart, &mailbox.handle, make_host).on_started(on_ready);
    if let Err(error) = supervisor.add(spec).await {
        let constructor_error = constructor_error.lock().take();
        return Err(constructor_error.map_or_else(|| error.into(), SpawnError::Rejected));
    }
    if linked {
        watch_owners(mesh).await?;
    }

    Ok(ActorHandle {
        mesh: mesh.clone(),
        name: name.to_owned(),
        mailbox,
    })
}

/// Adds an actor to the registry, unless the name is in use or the node is at its limit.
fn register_actor(registry: &SdkRegistry, name: &str, entry: ActorEntry) -> Result<(), SpawnError> {
    let mut actors = registry.actors();
    if actors.contains_key(name) {
        return Err(SupervisorError::Duplicate(format!("sdk/{name}")).into());
    }
    if actors.len() >= MAX_ACTORS {
        return Err(SpawnError::Full);
    }
    actors.insert(name.to_owned(), entry);
    Ok(())
}

/// Builds the actor's endpoint handler. A stream opened with a body is a request that expects
/// replies; one opened without a body carries one-way messages.
fn actor_handler<A: Actor>(
    mailbox: &Mailbox<A>,
    status: &Arc<watch::Sender<ActorStatus>>,
) -> Arc<HandlerFn> {
    let call_mailbox = mailbox.clone();
    let call_handler = handlers::unary(move |request| {
        let mailbox = call_mailbox.clone();
        async move { mailbox.call(request).await }
    });
    let send_handler = outbox::receive_handler(mailbox.clone(), status.clone());
    let mailbox = mailbox.clone();
    let stream_handler = handlers::streaming(move |request| ready(mailbox.stream(request)));

    Arc::new(
        move |mut request: AdmittedRequest| match request.body.first() {
            None => send_handler(request),
            Some(&STREAM_MARKER) => {
                request.body.advance(1);
                stream_handler(request)
            }
            Some(_) => call_handler(request),
        },
    )
}

fn shutdown_error() -> RpcError {
    RpcError::unavailable("node has shut down")
}

async fn handle_spawn(mesh: WeakMesh, from: NodeId, body: Bytes) -> Result<Bytes, RpcError> {
    let request: SpawnRequest = decode_request(&body)?;
    let mesh = mesh.upgrade().ok_or_else(shutdown_error)?;
    let registry = SdkRegistry::from_mesh(&mesh);
    let existing_id = registry
        .actors()
        .get(&request.name)
        .map(|entry| entry.spawn_id);
    if existing_id != Some(request.id) {
        if let Some(owner) = &request.owner {
            owner.validate(&mesh, &from)?;
        }
        registry.factory(&request.factory)?(mesh.clone(), request).await?;
    }
    encode_reply(&mesh.incarnation())
}

async fn handle_stop(mesh: WeakMesh, body: Bytes) -> Result<Bytes, RpcError> {
    let name: String = decode_request(&body)?;
    let mesh = mesh.upgrade().ok_or_else(shutdown_error)?;
    let registry = SdkRegistry::from_mesh(&mesh);
    encode_reply(&registry.stop(&mesh, &name, StopReason::Requested).await?)
}
