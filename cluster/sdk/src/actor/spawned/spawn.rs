//! Spawns an actor on this node, and serves its endpoint.

use std::future::ready;
use std::sync::Arc;

use bytes::Buf;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{Handle, Restart, SupervisorError};
use tokio::sync::{Mutex, watch};

use super::lifecycle::ActorStatus;
use super::link_owners::Owner;
use super::local::{self, ActorHandle};
use super::outbox;
use super::owner_watch::watch_owners;
use super::protocol::{STREAM_MARKER, SpawnError, actor_endpoint};
use super::registry::SdkRegistry;
use super::supervised::{Exited, KIND, SpawnedActor};
use crate::actor::definition::Actor;
use crate::actor::mailbox::{Mailbox, MailboxSender};
use crate::actor::spec::Constructor;
use crate::server::concurrency_limit::ConcurrencyLimiter;
use crate::server::drain::DrainState;
use crate::server::handlers::{self, AdmittedRequest, HandlerFn};

/// Concurrency limit of an actor's endpoint.
const MAX_REQUESTS_PER_ACTOR: usize = 1_024;

pub(crate) struct SpawnParams {
    pub(crate) restart: Restart,
    pub(crate) id: u64,
    pub(crate) owner: Option<Owner>,
}

/// Returns once the actor has started. An actor whose first start fails is not restarted.
pub(crate) async fn spawn_named<A: Actor>(
    mesh: &Mesh,
    name: &str,
    params: SpawnParams,
    constructor: Arc<Constructor<A>>,
) -> Result<ActorHandle<A>, SpawnError> {
    let SpawnParams { restart, id, owner } = params;
    let registry = SdkRegistry::from_mesh(mesh);
    let endpoint = actor_endpoint(name)?;
    let drain = DrainState::from_mesh(mesh);
    drain.ensure_not_draining()?;
    let supervisor = registry.supervisor(mesh).await?;

    let status = Arc::new(watch::Sender::new(ActorStatus::default()));
    let registration = registry.register(mesh, name, &endpoint, id, status.clone())?;

    let mailbox = Mailbox::<A>::new(KIND, name);
    let sender = mailbox.sender.clone();
    let limiter = ConcurrencyLimiter::new(MAX_REQUESTS_PER_ACTOR);
    let handler = drain.endpoint_handler(mesh, limiter, actor_handler(&sender));
    mesh.endpoints().serve(endpoint, Arc::new(handler));

    let shell = Handle::<Exited>::new();
    let counted = sender.clone();
    shell
        .stats()
        .set_external_mailbox(move || counted.num_queued());

    let actor = SpawnedActor {
        mesh: mesh.downgrade(),
        node: mesh.node().clone(),
        name: name.into(),
        constructor,
        mailbox: Arc::new(Mutex::new(mailbox)),
        status: status.clone(),
    };
    let child = actor.start_child(restart, &shell, registration).await?;

    // Only now, because the owner's exit could not stop an actor that is not about to be supervised.
    let is_linked = owner.is_some();
    if let Some(owner) = owner {
        shell.stats().set_owner(&owner.to_string());
        registry.link(name, owner);
    }

    let (supervisor, watching_mesh) = (supervisor.clone(), mesh.clone());
    #[expect(
        clippy::disallowed_methods,
        reason = "a spawner that gives up between the two steps must leave no actor unwatched"
    )]
    let supervise = tokio::spawn(async move {
        supervisor.add(child).await?;
        if is_linked {
            watch_owners(&watching_mesh).await?;
        }
        Ok::<(), SupervisorError>(())
    });
    supervise.await.map_err(|error| SupervisorError::Start {
        path: name.to_owned(),
        reason: error.to_string(),
    })??;

    // A stop that came during the first start found no child to remove.
    let requested_stop = status.borrow().requested_stop();
    if let Some(reason) = requested_stop {
        registry.stop(mesh, name, reason).await?;
    }

    Ok(ActorHandle {
        mesh: mesh.clone(),
        name: name.to_owned(),
        mailbox: sender,
    })
}

/// Builds the actor's endpoint handler. A stream opened with a body is a request that expects
/// replies; one opened without a body carries one-way messages.
fn actor_handler<A: Actor>(mailbox: &MailboxSender<A>) -> Arc<HandlerFn> {
    let call_mailbox = mailbox.clone();
    let call_handler = handlers::unary(move |request: A::Request| {
        let mailbox = call_mailbox.clone();
        async move { local::call(&mailbox, request).await }
    });
    let send_handler = outbox::receive_handler(mailbox.clone());
    let mailbox = mailbox.clone();
    let stream_handler =
        handlers::streaming(move |request: A::Request| ready(local::stream(&mailbox, request)));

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
