//! Actors of programs on this node: started by name, here or by another node through a registered factory.
//!
//! Called through [`Mesh`] and by the control operations `program/spawn` and `program/stop`. Bounds: [`ACTORS_MAX`]
//! actors, [`ASKERS_MAX`] requests of other nodes at one of them.

use super::protocol::OP_SPAWN;
use super::protocol::OP_STOP;
use super::protocol::ACTORS_MAX;
use super::protocol::SpawnError;
use super::protocol::SpawnRequest;
use super::protocol::endpoint_of;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

use bytes::Bytes;
use futures::FutureExt;
use starling_ids::NodeId;
use tokio::sync::watch;

use crate::actor::local::Actor;
use crate::actor::local::ActorHandle;
use crate::actor::local::Begin;
use crate::actor::local::Host;
use crate::actor::local::Mailbox;
use crate::actor::local::Make;
use crate::codec::decode_request;
use crate::codec::encode_reply;
use crate::server::admission::Gate;
use crate::server::handlers;
use crate::server::handlers::Asked;
use crate::server::handlers::Run;
use crate::actor::monitor;
use super::lifecycle::Life;
use super::lifecycle::StopReason;
use crate::actor::owner::Owner;
use crate::actor::registry::Entry;
use crate::actor::registry::Programs;
use crate::actor::outbox;
use super::owner_watch::watch_owners;
use starling_cluster::mesh::Mesh;
use starling_cluster::mesh::WeakMesh;
use starling_cluster::supervision::Restart;
use starling_cluster::supervision::SuperviseError;
use starling_cluster::supervision::child;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use crate::server::drain::DrainState;

/// Requests of other nodes that one actor is asked at a time; they wait in its mailbox.
const ASKERS_MAX: usize = 1_024;



/// Serves what other nodes ask for. Idempotent.
pub(crate) fn install(mesh: &Mesh) {
    let weak = mesh.downgrade();
    mesh.serve_op(OP_SPAWN, Arc::new(move |from, body| answer_spawn(weak.clone(), from, body).boxed()));
    let weak = mesh.downgrade();
    mesh.serve_op(OP_STOP, Arc::new(move |_from, body| answer_stop(weak.clone(), body).boxed()));
    monitor::serve(mesh);
}

/// How an actor comes into the world.
pub(crate) struct Birth {
    pub(crate) restart: Restart,
    pub(crate) id: u64,
    pub(crate) owner: Option<Owner>,
}

pub(crate) async fn spawn_named<A: Actor>(
    mesh: &Mesh,
    name: &str,
    birth: Birth,
    make: Make<A>,
) -> Result<ActorHandle<A>, SpawnError> {
    let (programs, endpoint) = (Programs::of(mesh), endpoint_of(name)?);
    let drain = DrainState::of(mesh);
    drain.check_staying()?;
    let supervisor = programs.supervisor(mesh).await?;
    let Birth { restart, id, owner } = birth;
    let (linked, life) = (owner.is_some(), Arc::new(watch::Sender::new(Life::default())));
    let mailbox = Mailbox::<A>::new();
    if let Some(owner) = &owner {
        mailbox.handle().stats().set_owner(&owner.to_string());
    }
    enter(&programs, name, Entry { id, life: life.clone(), owner })?;
    let gone = programs.gone(mesh, name, &endpoint, life.clone());
    let door = drain.door(mesh, Gate::new(ASKERS_MAX), run(&mailbox, &life));
    mesh.endpoints().serve(endpoint, Arc::new(door));
    // The supervisor tells a failed start in words; the fault itself is kept for whoever asked.
    let refused = Arc::new(Mutex::new(None::<Fault>));
    let noted = refused.clone();
    let make: Make<A> = Arc::new(move || {
        make().inspect_err(|fault| *noted.lock().unwrap_or_else(PoisonError::into_inner) = Some(fault.clone()))
    });
    let (node, actor): (NodeId, Arc<str>) = (mesh.node().clone(), name.into());
    // Told when it can be asked: whoever hears of a new life and asks it at once is answered.
    let lives = life.clone();
    let reachable = move || {
        lives.send_modify(|life| {
            life.starts += 1;
            // It may have failed at its first request already.
            life.running = life.over < life.begun;
        });
    };
    let begin = move || {
        let _kept_with_the_specification = &gone;
        let begin = Begin { make: make.clone(), life: life.clone(), node: node.clone(), name: actor.clone() };
        (Host::<A>::new(), begin)
    };
    let spec = child(name, "program", restart, mailbox.handle(), begin).then(reachable);
    if let Err(error) = supervisor.add(spec).await {
        let refused = refused.lock().unwrap_or_else(PoisonError::into_inner).take();
        return Err(refused.map_or_else(|| error.into(), SpawnError::Refused));
    }
    if linked {
        watch_owners(mesh).await?;
    }
    Ok(ActorHandle::new(mesh, name.to_owned(), mailbox))
}

/// Writes an actor into the book, under a name that is free.
fn enter(programs: &Programs, name: &str, entry: Entry) -> Result<(), SpawnError> {
    let mut actors = programs.actors();
    if actors.contains_key(name) {
        return Err(SuperviseError::Duplicate(format!("programs/{name}")).into());
    }
    if actors.len() >= ACTORS_MAX {
        return Err(SpawnError::Full);
    }
    actors.insert(name.to_owned(), entry);
    Ok(())
}

/// What an actor's endpoint does: one question with a body, or a stream of messages without.
fn run<A: Actor>(mailbox: &Mailbox<A>, life: &Arc<watch::Sender<Life>>) -> Arc<Run> {
    let asked = mailbox.clone();
    let ask = handlers::unary(move |request| {
        let asked = asked.clone();
        async move { asked.ask(request).await }
    });
    let told = outbox::listen(mailbox.clone(), life.clone());
    Arc::new(move |asked: Asked| if asked.body.is_empty() { told(asked) } else { ask(asked) })
}

fn no_node() -> Fault {
    Fault::new(FaultKind::Unavailable, "the node has ended")
}

async fn answer_spawn(mesh: WeakMesh, from: NodeId, body: Bytes) -> Result<Bytes, Fault> {
    let request: SpawnRequest = decode_request(&body)?;
    let mesh = mesh.upgrade().ok_or_else(no_node)?;
    let programs = Programs::of(&mesh);
    let known = programs.actors().get(&request.name).map(|entry| entry.id);
    if known != Some(request.id) {
        if let Some(owner) = &request.owner {
            owner.check(&mesh, &from)?;
        }
        programs.factory(&request.factory)?(mesh.clone(), request).await?;
    }
    encode_reply(&mesh.incarnation())
}

async fn answer_stop(mesh: WeakMesh, body: Bytes) -> Result<Bytes, Fault> {
    let name: String = decode_request(&body)?;
    let mesh = mesh.upgrade().ok_or_else(no_node)?;
    encode_reply(&Programs::of(&mesh).stop(&mesh, &name, StopReason::Asked).await?)
}
