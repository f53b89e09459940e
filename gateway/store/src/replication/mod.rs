//! Keeps each stored response on two gateways.
//!
//! A response is a keyed actor, hosted by the gateways that have a store. The actor writes to the
//! host that would take over from it, and then to its own node's table. When hosts come and go,
//! `repair` moves the copies along with the keys. A gateway that stops waits for its `handover`, and
//! one that starts is ready after its `catch_up`.
//!
//! Each side of a partition may have an actor for the same response. So an actor ends, deletes or
//! serves a response only with a quorum of its voters, which `voting` reaches.

mod actor;
mod catch_up;
#[cfg(test)]
mod golden_tests;
mod handover;
mod peers;
mod repair;
mod replicas;
mod responder;
mod voting;

use std::sync::Arc;
use std::time::Duration;

use crate::{
    LogError, LogRead, LogWrite, Page, Position, ResponseId, ResponseLogs, ResponseTable, Writer,
};
use actor::{Reply, Request, ResponseActor};
use catch_up::CatchUp;
use futures::future::BoxFuture;
use peers::Peers;
use replicas::Replicas;
use starling_cluster::supervision::{SupervisorHandle, supervised_task};
use starling_sdk::{CallError, KeyedActors, KeyedHost, Mesh, SpawnError};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

const KIND: &str = "starling.response";
/// Time for one operation, including the detection of a dead host.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// How far a handover may exceed the drain timeout, which requests may have used up.
const HANDOVER_OVERTIME: Duration = Duration::from_secs(15);
/// A start waits this long for the catch-up, so that a gateway with little to receive is ready at once.
const QUICK_CATCH_UP: Duration = Duration::from_millis(250);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// This gateway's part in storing responses.
#[derive(derive_more::Debug)]
#[debug("ResponseStore")]
pub struct ResponseStore {
    /// What the gateway reads and writes responses through.
    pub logs: Arc<dyn ResponseLogs>,
    /// `None` if the gateway has no memory for responses.
    host: Option<(KeyedHost, Arc<Replicas>)>,
    has_caught_up: watch::Receiver<bool>,
}

impl ResponseStore {
    /// Hosts responses on this node, if it has a `table` for them.
    pub async fn start(
        mesh: &Mesh,
        supervisor: &SupervisorHandle,
        table: Option<Arc<ResponseTable>>,
    ) -> Result<Self, SpawnError> {
        let actors = mesh.actors(KIND)?.deadline(CALL_TIMEOUT).idempotent();
        let mut logs = ActorLogs {
            mesh: mesh.clone(),
            actors: actors.clone(),
            replicas: None,
        };
        let Some(table) = table else {
            // Without a reply, peers would take this gateway for one that is loading its responses.
            Peers::serve(mesh, Arc::new(ResponseTable::new(0, Duration::ZERO)));
            return Ok(Self {
                logs: Arc::new(logs),
                host: None,
                has_caught_up: watch::channel(true).1,
            });
        };

        let replicas = Replicas::serve(mesh, table, move |key| actors.hosts(key));
        logs.replicas = Some(replicas.clone());

        let shared = replicas.clone();
        let host = mesh
            .host(KIND, move |key| ResponseActor::new(key, shared.clone()))
            .idle_timeout(IDLE_TIMEOUT)
            .handler_timeout(CALL_TIMEOUT);
        let host = host.start().await?;

        let (catch_up, mut has_caught_up) = CatchUp::serve(&replicas);
        let shared = (replicas.clone(), Arc::new(catch_up));
        let repair = move || {
            let (replicas, catch_up) = shared.clone();
            async move {
                tokio::join!(repair::run(replicas), catch_up.run());
            }
        };
        supervisor
            .add(supervised_task(
                "response-repair",
                "response-repair",
                repair,
            ))
            .await?;

        let caught_up = has_caught_up.wait_for(|is_done| *is_done);
        drop(timeout(QUICK_CATCH_UP, caught_up).await);
        Ok(Self {
            logs: Arc::new(logs),
            host: Some((host, replicas)),
            has_caught_up,
        })
    }

    /// Returns this gateway's copies, or `None` if it stores no responses.
    pub fn table(&self) -> Option<Arc<ResponseTable>> {
        let (_, replicas) = self.host.as_ref()?;
        Some(replicas.table.clone())
    }

    /// Turns true once this gateway has its share of the responses, so that another one may stop.
    pub fn has_caught_up(&self) -> watch::Receiver<bool> {
        self.has_caught_up.clone()
    }

    /// Leaves this gateway's responses to the others. Ends at most 15 s after `drain_deadline` or
    /// the call, whichever is later.
    pub async fn hand_over(&self, drain_deadline: std::time::Instant) {
        let Some((host, replicas)) = &self.host else {
            return;
        };
        let remaining = drain_deadline.saturating_duration_since(std::time::Instant::now());
        let deadline = Instant::now() + remaining + HANDOVER_OVERTIME;

        timeout_at(deadline, host.drain()).await.ok();
        replicas.begin_leaving();
        Box::pin(handover::run(replicas, deadline)).await;
    }
}

struct ActorLogs {
    mesh: Mesh,
    actors: KeyedActors<ResponseActor>,
    /// `None` if the gateway has no memory for responses.
    replicas: Option<Arc<Replicas>>,
}

impl ResponseLogs for ActorLogs {
    /// Prefers an ID that this gateway owns, which saves its writes a hop.
    fn new_id(&self) -> ResponseId {
        let mut num_tries = 0;
        loop {
            let id = ResponseId::random();
            let hosts = self.actors.hosts(&id.to_string());
            let owner = hosts.first().map(|host| &host.record.node);
            num_tries += 1;
            if owner == Some(self.mesh.node()) || num_tries > 4 * hosts.len().min(16) {
                return id;
            }
        }
    }

    fn local_writer(&self) -> Writer {
        Writer {
            node: self.mesh.node().clone(),
            incarnation: self.mesh.incarnation(),
        }
    }

    fn should_take_over(&self, id: ResponseId, writer: &Writer) -> bool {
        let is_owner = || {
            let hosts = self.actors.hosts(&id.to_string());
            hosts
                .first()
                .is_some_and(|host| host.record.node == *self.mesh.node())
        };
        self.mesh
            .check_alive(&writer.node, writer.incarnation)
            .is_err()
            && is_owner()
    }

    fn write(&self, id: ResponseId, write: LogWrite) -> BoxFuture<'_, Result<Position, LogError>> {
        Box::pin(async move {
            // Not left to the actor, because a repeated call may reach two of them.
            if let Some(replicas) = &self.replicas
                && write.creates_for().is_some()
                && let Some(end) = replicas.create(id, &write).await?
            {
                return Ok(end);
            }

            let actor = self.actors.get(id.to_string());
            match actor
                .call(&Request::Write(write))
                .await
                .map_err(to_log_error)??
            {
                Reply::Written(position) => Ok(position),
                _ => Err(LogError::Unreachable),
            }
        })
    }

    fn read(&self, id: ResponseId, read: LogRead) -> BoxFuture<'_, Result<Page, LogError>> {
        Box::pin(async move {
            let actor = self.actors.get(id.to_string());
            if self.replicas.is_none() && self.actors.hosts(actor.key()).is_empty() {
                return Err(LogError::NotFound);
            }

            let mut replies = actor
                .stream(&Request::Read(read))
                .await
                .map_err(to_log_error)?;
            match replies
                .next()
                .await
                .transpose()
                .map_err(to_log_error)?
                .transpose()?
            {
                Some(Reply::Page(page)) => Ok(page),
                _ => Err(LogError::Unreachable),
            }
        })
    }
}

fn to_log_error(error: CallError) -> LogError {
    tracing::warn!(%error, "failed to reach a stored response");
    LogError::Unreachable
}
