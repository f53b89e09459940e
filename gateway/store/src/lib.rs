//! Keeps each stored response on two gateways.
//!
//! A response is a keyed actor, hosted by the gateways that have a store. The actor writes to the
//! host that would take over from it, and then to its own node's table. When hosts come and go,
//! `repair` moves the copies along with the keys.
//!
//! Each side of a partition may have an actor for the same response. So an actor ends, deletes or
//! serves a response only with a quorum of its voters, which `voting` reaches.
#![forbid(unsafe_code)]

mod actor;
#[cfg(test)]
mod golden_tests;
mod peers;
mod repair;
mod replicas;
mod voting;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use actor::{Reply, Request, ResponseActor};
use futures::future::BoxFuture;
use replicas::Replicas;
use starling_cluster::supervision::{SupervisorHandle, supervised_task};
use starling_gateway::Limits;
use starling_gateway::responses::ResponseStorage;
use starling_gateway::responses::store::{
    LogError, LogRead, LogWrite, Page, Position, ResponseId, ResponseLogs, ResponseTable, Writer,
};
use starling_sdk::{CallError, KeyedActors, KeyedHost, Mesh, SpawnError};
use tokio::time::{sleep, timeout};

const KIND: &str = "starling.response";
/// Time for one operation, including the detection of a dead host.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for a gateway that shuts down to pass its copies on.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(15);
const HANDOVER_RETRY_DELAY: Duration = Duration::from_millis(250);
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// This gateway's part in storing responses.
#[derive(derive_more::Debug)]
#[debug("ResponseStore")]
pub struct ResponseStore {
    /// What the gateway reads and writes responses through.
    pub storage: ResponseStorage,
    /// `None` if the gateway has no memory for responses.
    host: Option<(KeyedHost, Arc<Replicas>)>,
}

impl ResponseStore {
    /// Hosts responses on this node, unless `limits` give them no memory.
    pub async fn start(
        mesh: &Mesh,
        supervisor: &SupervisorHandle,
        limits: &Limits,
    ) -> Result<Self, SpawnError> {
        let actors = mesh.actors(KIND)?.deadline(CALL_TIMEOUT).idempotent();
        let mut logs = ActorLogs {
            mesh: mesh.clone(),
            actors: actors.clone(),
            replicas: None,
        };
        if limits.response_store_size == 0 {
            let storage = ResponseStorage::new(Arc::new(logs), None);
            return Ok(Self {
                storage,
                host: None,
            });
        }

        let table = ResponseTable::new(limits.response_store_size, limits.response_store_ttl);
        let replicas = Replicas::serve(mesh, Arc::new(table), move |key| actors.hosts(key));
        logs.replicas = Some(replicas.clone());

        let repaired = replicas.clone();
        let repair = move || repair::run(repaired.clone());
        supervisor
            .add(supervised_task(
                "response-repair",
                "response-repair",
                repair,
            ))
            .await?;

        let shared = replicas.clone();
        let host = mesh
            .host(KIND, move |key| ResponseActor::new(key, shared.clone()))
            .idle_timeout(IDLE_TIMEOUT)
            .handler_timeout(CALL_TIMEOUT);
        Ok(Self {
            storage: ResponseStorage::new(Arc::new(logs), Some(replicas.table.clone())),
            host: Some((host.start().await?, replicas)),
        })
    }

    /// Leaves this gateway's responses to the others.
    pub async fn hand_over(&self) {
        let Some((host, replicas)) = &self.host else {
            return;
        };
        let handover = async {
            host.drain().await;
            replicas.voting.stop_enlisting();
            if replicas.table.ids().is_empty() {
                return true;
            }

            // A gateway that has just reported ready may not be listed yet.
            let listed = async {
                while replicas.mesh.snapshot().nodes.len() > 1 && replicas.hosts("").is_empty() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            timeout(SUCCESSOR_TIMEOUT, listed).await.ok();

            if replicas.hosts("").is_empty() {
                return false;
            }

            // These may be the last copies, so a successor that stalls gets until the deadline.
            while !copy_to_successors(replicas).await {
                sleep(HANDOVER_RETRY_DELAY).await;
            }
            true
        };
        if timeout(HANDOVER_TIMEOUT, handover).await != Ok(true) {
            tracing::warn!("no other gateway took this one's stored responses");
        }
    }
}

/// Returns whether the voters were replaced, and some host was listed and responded throughout.
async fn copy_to_successors(replicas: &Replicas) -> bool {
    let nodes = || -> HashSet<_> {
        let hosts = replicas.hosts("").into_iter();
        hosts.map(|host| host.record.node.clone()).collect()
    };

    let before = nodes();
    let report = repair::repair_where(replicas, |_| true).await;
    report.without_quorum.is_empty() && !(&before & &nodes()).is_subset(&report.failed)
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
            if let (Some(replicas), Some(tenant)) = (&self.replicas, write.creates_for()) {
                replicas.create(id, tenant).await?;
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
