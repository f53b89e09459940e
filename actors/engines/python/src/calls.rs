//! Makes the calls of Python processes: to endpoints, actors, models and launchers.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use starling_actors::planner::launcher::command::{LauncherCommand, parse_selector};
use starling_cluster::transport::stream::{Context, RpcError, RpcErrorKind};
use starling_sdk::{CallError, Client, KeyedActors, Mesh, ResponseStream};

use super::actors::PythonActor;
use super::endpoints::parse_endpoint;
use super::handler::Responses;
use super::wire::{ActorMode, ActorTarget, Call, Target, decode, encode, invalid};

/// A cache of clients is cleared at this size.
const MAX_CLIENTS: usize = 1_024;

/// Keeps load-balancing state, retry budgets and placements between calls.
pub(super) struct Caller {
    mesh: Mesh,
    endpoints: Mutex<HashMap<String, Client<Bytes, Bytes>>>,
    actors: Mutex<HashMap<String, KeyedActors<PythonActor>>>,
}

impl Caller {
    pub(super) fn new(mesh: &Mesh) -> Self {
        Self {
            mesh: mesh.clone(),
            endpoints: Mutex::default(),
            actors: Mutex::default(),
        }
    }

    pub(super) async fn call(&self, call: Call, request: Bytes) -> Result<Responses, RpcError> {
        let Call {
            target,
            timeout_ms,
            context: parent,
            tenant,
        } = call;
        let timeout = Duration::from_millis(timeout_ms.into());
        let inherit = move |context: &mut Context| {
            if let Some(parent) = &parent {
                parent.apply_to(context);
            }
            if let Some(tenant) = &tenant {
                context.tenant.clone_from(tenant);
            }
        };

        match target {
            Target::Endpoint {
                name,
                wait_for_ready,
            } => {
                let client = cached(&self.endpoints, &name, || {
                    Ok(parse_endpoint(&self.mesh, &name)?.client())
                })?;
                let started = Instant::now();
                if wait_for_ready && !client.wait_for(1, timeout).await {
                    let message = format!("no instance of {name} appeared within {timeout:?}");
                    return Err(RpcError::deadline_exceeded(message));
                }
                // The idle timeout exceeds the deadline, so only the deadline applies.
                let client = client
                    .deadline(timeout.saturating_sub(started.elapsed()))
                    .idle_timeout(timeout * 2);
                Ok(relay(client.context(inherit).stream_raw(request).await?))
            }
            Target::Actor(target) => {
                let kind = &target.kind;
                let actors = cached(&self.actors, kind, || {
                    self.mesh.actors(kind).map_err(invalid)
                })?;
                call_actor(actors.deadline(timeout).context(inherit), target, &request).await
            }
            Target::ListActors => {
                let kind: String = decode(&request)?;
                let actors = self.mesh.list_actors(&kind, None).await?;
                Ok(stream::iter(actors).map(|actor| encode(&actor)).boxed())
            }
            Target::Model { api, session } => {
                let mut model = self.mesh.model("").deadline(timeout).context(inherit);
                if let Some(session) = session {
                    model = model.session(session);
                }
                Ok(relay(model.call_raw(api, request).await?))
            }
            Target::Launcher => {
                let report = decode::<LauncherCommand>(&request)?
                    .execute(&self.mesh)
                    .await?;
                Ok(stream::iter([encode(&report)]).boxed())
            }
        }
    }
}

async fn call_actor(
    actors: KeyedActors<PythonActor>,
    target: ActorTarget,
    request: &[u8],
) -> Result<Responses, RpcError> {
    let actor = actors
        .select(parse_selector(target.selector.as_deref())?)
        .get(target.key);
    let request = decode(request)?;

    Ok(match target.mode {
        ActorMode::Call => {
            let reply = actor.call(&request).await.map_err(actor_error)?;
            stream::iter([encode(&reply)]).boxed()
        }
        ActorMode::Stream => {
            let replies = actor.stream(&request).await.map_err(actor_error)?;
            replies
                .map(|reply| encode(&reply.map_err(actor_error)?))
                .boxed()
        }
        ActorMode::Send => {
            actor.send(&request).await.map_err(actor_error)?;
            stream::empty().boxed()
        }
    })
}

/// Python sees only an error's kind, so a request that may have run must not look safe to retry.
fn actor_error(error: CallError) -> RpcError {
    let may_have_executed = error.may_have_executed();
    let error = RpcError::from(error);
    if may_have_executed
        && error.kind.is_retryable_elsewhere()
        && error.kind != RpcErrorKind::Internal
    {
        return RpcError::internal(format!("the request may have run: {error}"));
    }
    error
}

fn relay(responses: ResponseStream<Bytes>) -> Responses {
    responses.map_err(RpcError::from).boxed()
}

fn cached<T: Clone>(
    cache: &Mutex<HashMap<String, T>>,
    name: &str,
    create: impl FnOnce() -> Result<T, RpcError>,
) -> Result<T, RpcError> {
    let mut cache = cache.lock();
    if let Some(client) = cache.get(name) {
        return Ok(client.clone());
    }
    if cache.len() >= MAX_CLIENTS {
        cache.clear();
    }
    Ok(cache.entry(name.to_owned()).or_insert(create()?).clone())
}
