//! The `records` actor of a gateway.
//!
//! **Owns** the gateway's file of request records and usage. `records/writer` writes what has ended
//! every [`WRITE_DELAY`], and `records/usage-sync` passes changed usage on to the next gateway in the
//! order of names that takes it. That gateway does the same, so all copies converge, and an idle cluster is silent.
//!
//! **Messages** are [`RecordsMessage`]s, at most 16 at a time. The file is used by one thread at a time.
//!
//! **A restart** of the actors loses nothing. A killed process loses its running requests and those of
//! its last [`WRITE_DELAY`]. If its disk is lost too, so are its records, and the usage of its last
//! [`SYNC_INTERVAL`]. While the file cannot be written, the gateway serves, `starling status` reports
//! it, and records wait in memory up to a limit.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_cluster::control::{EncodedReply, Inbox, LARGE_MESSAGE_BYTES, RemoteMessage, Reply};
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{
    RestartPolicy, SupervisorError, SupervisorHandle, supervised_task,
};
use starling_cluster::transport::stream::RpcError;
use starling_ids::{Incarnation, NodeId};
use starling_platform::thread::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::database::RecordsError;
use crate::filter::{FoundRequests, RequestFilter};
use crate::recorder::Recorder;
use crate::store::{Retention, Store};
use crate::usage::{SourceVersion, UsageChange, UsageQuery, UsageRow};

/// The requests that end within this time share one transaction.
pub const WRITE_DELAY: Duration = Duration::from_millis(250);
/// How often a gateway without requests removes expired records, or tries a failed write again.
const IDLE_WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// How often changed usage is passed on.
pub const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Limits one copy of usage. An unfinished one continues where it stopped.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum rows of usage in one response.
const SYNC_PAGE_ROWS: usize = 2_000;
/// How long the status reports an eviction of records.
const EVICTION_REPORT_TIME: SignedDuration = SignedDuration::from_mins(10);

/// What the admin API and other gateways ask a gateway.
#[derive(Debug, Serialize, Deserialize)]
pub enum RecordsMessage {
    /// Searches the gateway's own requests.
    Find(RequestFilter, Reply<FoundRequests>),
    /// Reports the usage of the whole cluster, after copying what the other gateways have.
    Usage(UsageQuery, Reply<UsageReport>),
    /// Returns some of the usage that a copy with these versions lacks; nothing if it is complete.
    UsageChanges(Vec<SourceVersion>, Reply<Vec<UsageChange>>),
    /// Copies the sender's usage.
    CopyUsage(Reply<()>),
}

impl RemoteMessage for RecordsMessage {
    const ACTOR: &'static str = "records";
    const MAX_BYTES: usize = LARGE_MESSAGE_BYTES;
}

/// The result of a [`UsageQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReport {
    /// Sorted by day, tenant, key and model.
    pub rows: Vec<UsageRow>,
    /// The gateways whose latest usage may be missing, each with the reason.
    pub missing: Vec<(NodeId, String)>,
}

/// A gateway's records. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Records {
    mesh: Mesh,
    recorder: Arc<Recorder>,
    store: Arc<Mutex<Store>>,
}

impl Records {
    /// Starts the actor under `supervisor`, with its file in `dir`. After each write, `on_write` is
    /// called with whether records were recently evicted.
    ///
    /// # Errors
    /// Fails if an actor does not start. An unusable file is reported in the status instead.
    pub async fn start(
        mesh: &Mesh,
        supervisor: &SupervisorHandle,
        dir: PathBuf,
        retention: Retention,
        on_write: fn(&Mesh, bool),
    ) -> Result<Self, SupervisorError> {
        let recorder = Arc::new(Recorder::default());
        let records = Self {
            mesh: mesh.clone(),
            store: Arc::new(Mutex::new(Store::new(recorder.clone(), dir, retention))),
            recorder,
        };

        // Requests are served without records, so a fault here must not stop the node.
        let policy = RestartPolicy::without_escalation();
        let supervisor = supervisor.child_supervisor("records", policy).await?;
        let writer = records.clone();
        let write = move || writer.clone().write_continually(on_write);
        let writer = supervised_task("writer", "records-writer", write);
        supervisor.add(writer).await?;

        let syncer = records.clone();
        let sync = move || syncer.clone().sync_continually();
        let syncer = supervised_task("usage-sync", "usage-sync", sync);
        supervisor.add(syncer).await?;

        mesh.expose(records.clone()).await?;
        Ok(records)
    }

    /// Returns the recorder to which the gateway gives its requests.
    pub fn recorder(&self) -> Arc<Recorder> {
        self.recorder.clone()
    }

    /// Writes what has ended, and passes the usage on, since this gateway may never return.
    pub async fn hand_over(&self) {
        let flushed = timeout(SYNC_TIMEOUT, self.with_store(Store::flush)).await;
        if !matches!(flushed, Ok(Ok(()))) {
            tracing::warn!("failed to write the latest request records and usage");
        }

        // Gateways that stop together cannot take each other's usage, so any may be the one that stays.
        let peers = peers(&self.mesh).into_iter();
        let copies = peers.map(async |(peer, _)| self.offer_usage(&peer).await);
        let results = join_all(copies).await;
        if let (false, Some(Err(error))) = (results.iter().any(Result::is_ok), results.first()) {
            tracing::warn!(%error, "no other gateway took this gateway's latest usage");
        }
    }

    async fn write_continually(self, on_write: fn(&Mesh, bool)) {
        loop {
            let (flushed, is_evicting) = self
                .with_store(|store, now| {
                    let flushed = store.flush(now);
                    let is_recent = |at| now.duration_since(at) < EVICTION_REPORT_TIME;
                    (flushed, store.evicted_at.is_some_and(is_recent))
                })
                .await;
            self.mesh.report_write("request-records", &flushed);
            on_write(&self.mesh, is_evicting);

            let pending = self.recorder.wait_for_pending();
            timeout(IDLE_WRITE_INTERVAL, pending).await.ok();
            sleep(WRITE_DELAY).await;
        }
    }

    async fn sync_continually(self) {
        let mut last_synced = None;
        loop {
            sleep(SYNC_INTERVAL).await;
            let peers = peers(&self.mesh);
            let num_changes = self.with_store(|store, _| store.num_usage_changes).await;

            for peer in peers {
                let state = (peer, num_changes);
                if last_synced.as_ref() == Some(&state) {
                    break;
                }
                // A gateway whose disk is full takes nothing, and must not break the ring.
                if let Err(error) = self.offer_usage(&state.0.0).await {
                    tracing::debug!(%error, "failed to pass usage on");
                    continue;
                }
                last_synced = Some(state);
                break;
            }
        }
    }

    async fn offer_usage(&self, peer: &NodeId) -> Result<(), RpcError> {
        let message = RecordsMessage::CopyUsage;
        self.mesh.call(peer, message, SYNC_TIMEOUT).await
    }

    async fn copy_usage(&self, peer: &NodeId) -> Result<(), RpcError> {
        let copy = async {
            loop {
                let known = self.with_store(|store, _| store.database()?.usage_versions());
                let known = known.await?;
                let message = |reply| RecordsMessage::UsageChanges(known, reply);
                let changes = self.mesh.call(peer, message, SYNC_TIMEOUT).await?;

                let is_last = changes.len() < SYNC_PAGE_ROWS;
                if !changes.is_empty() {
                    self.with_store(move |store, _| store.merge_usage(&changes))
                        .await?;
                }
                if is_last {
                    return Ok(());
                }
            }
        };
        let copied = timeout(SYNC_TIMEOUT, copy).await;
        copied.unwrap_or_else(|_| Err(RpcError::deadline_exceeded("copying its usage timed out")))
    }

    async fn report_usage(&self, query: UsageQuery) -> Result<UsageReport, RpcError> {
        let copy = async |(peer, _)| {
            let error = self.copy_usage(&peer).await.err()?;
            Some((peer, error.to_string()))
        };
        let missing = join_all(peers(&self.mesh).into_iter().map(copy)).await;

        let rows = self.with_store(move |store, now| store.flush_for_reading(now)?.usage(&query));
        Ok(UsageReport {
            rows: rows.await?,
            missing: missing.into_iter().flatten().collect(),
        })
    }

    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Store, Timestamp) -> T + Send + 'static,
    ) -> T {
        let store = self.store.clone();
        let done = spawn_blocking(move || work(&mut store.lock(), Timestamp::now()));
        done.await.expect("the store does not panic")
    }
}

impl Inbox for Records {
    type Message = RecordsMessage;

    const MAX_IN_FLIGHT: usize = 16;

    async fn receive(
        &self,
        from: NodeId,
        message: RecordsMessage,
    ) -> Result<EncodedReply, RpcError> {
        match message {
            RecordsMessage::Find(filter, reply) => {
                let found = self.with_store(move |store, now| store.find(&filter, now));
                reply.with_compact(&found.await?)
            }
            RecordsMessage::Usage(query, reply) => {
                reply.with_compact(&Box::pin(self.report_usage(query)).await?)
            }
            RecordsMessage::UsageChanges(known, reply) => {
                let changes = self.with_store(move |store, now| {
                    (store.flush_for_reading(now)?).usage_changes(&known, SYNC_PAGE_ROWS)
                });
                reply.with_compact(&changes.await?)
            }
            RecordsMessage::CopyUsage(reply) => {
                reply.with(&Box::pin(self.copy_usage(&from)).await?)
            }
        }
    }
}

impl From<RecordsError> for RpcError {
    fn from(error: RecordsError) -> Self {
        match error {
            RecordsError::TooManyRows => Self::invalid(error.to_string()),
            _ => Self::unavailable(error.to_string()),
        }
    }
}

/// Returns the other gateways in the order of names, starting after this node.
fn peers(mesh: &Mesh) -> Vec<(NodeId, Incarnation)> {
    let snapshot = mesh.snapshot();
    let gateways = snapshot.instances(InstanceKind::Gateway);
    let gateways = gateways.map(|(view, _)| (view.record.node.clone(), view.record.incarnation));

    let mut peers = Vec::from_iter(gateways.filter(|(node, _)| node != mesh.node()));
    peers.sort_by_key(|(node, _)| (node < mesh.node(), node.clone()));
    peers
}
