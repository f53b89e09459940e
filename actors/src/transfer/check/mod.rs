//! Tests the direct paths between devices without an engine, for `starling check-gpus`.
//!
//! It runs the actors, messages and copies of a real transfer on the test pattern.

pub(crate) mod host;

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskOwner;
use starling_cluster::transport::stream::{IncomingStream, RpcError, StreamHandler};
use starling_ids::{Incarnation, NodeId};
use starling_kv_direct::{DirectError, RankPair};
use starling_kv_transport::{
    CacheLayout, Device, DeviceError, EngineCache, Rank, TransportKind, TransportPreference,
};
use starling_protocol::disagg::DirectPath;
use starling_protocol::endpoints;

use super::agent::TransferAgentHandle;
pub use super::check::host::HostReport;
use super::check::host::{CACHE_BYTES, NUM_BLOCKS, PAGE_BYTES, check_rank};
use super::device_actor::{DeviceActors, DeviceAssignment};
use super::path::{Connection, SenderAddress, direct_path};
use super::sender::Sender;
use super::wire::TransferRequest;

/// The result for one pair of devices.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PairReport {
    /// The peer's device.
    pub source: String,
    /// The local device.
    pub target: String,
    /// The first path over which the pattern arrived intact. Without one, blocks would be staged.
    pub path: Option<DirectPath>,
    /// From pages to pages.
    pub bytes_per_second: Option<f64>,
    /// The paths that were tried before, or were ruled out.
    pub failures: Vec<PathFailure>,
}

/// Why a path was not chosen.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct PathFailure {
    /// The path.
    pub path: DirectPath,
    /// Whether it delivered wrong bytes.
    pub is_corrupt: bool,
    /// The cause and its remedy.
    pub reason: String,
}

/// The check could not run at all.
#[derive(Debug, thiserror::Error)]
#[error("cannot test transfers from {node}: {reason}")]
pub struct CheckError {
    node: NodeId,
    reason: String,
}

/// Transfer actors on some devices, which answer other checkers until this is dropped.
#[derive(derive_more::Debug)]
#[debug("PathChecker({})", mesh.node())]
pub struct PathChecker {
    mesh: Mesh,
    assignment: DeviceAssignment,
    _tasks: TaskOwner,
}

impl PathChecker {
    /// Starts an actor on each of `devices`, which must not be empty.
    pub fn start(
        mesh: &Mesh,
        devices: Vec<Arc<dyn Device>>,
        transports: &TransportPreference,
    ) -> Result<Self, DeviceError> {
        let rank = |device: Arc<dyn Device>| {
            Ok(Rank {
                memory: device.allocate(CACHE_BYTES)?,
                device,
                step_events: Vec::new(),
            })
        };
        let ranks: Result<_, DeviceError> = devices.into_iter().map(rank).collect();
        let layout = CacheLayout {
            num_blocks: NUM_BLOCKS,
            groups: Vec::new(),
        };
        let cache = EngineCache::new(layout, 0, ranks?);

        let tasks = TaskOwner::isolated(1);
        let agent = TransferAgentHandle::new(mesh, mesh.supervisor(), transports.clone());
        let actors = DeviceActors::new(&agent, "transfer-".to_owned());
        let assignment = actors.assign(Arc::new(cache), &tasks.spawner());

        let handler = CheckHandler(Arc::new(Sender::new(&agent, &assignment.devices)));
        mesh.endpoints()
            .serve(endpoints::direct_kv_check(), Arc::new(handler));
        Ok(Self {
            mesh: mesh.clone(),
            assignment,
            _tasks: tasks,
        })
    }

    /// Loads and saves a pattern on each local device in turn.
    pub async fn check_host_copies(&self) -> Vec<HostReport> {
        let cache = &self.assignment.devices.cache;
        let mut reports = Vec::new();
        for rank in 0..cache.ranks.len() {
            reports.push(check_rank(cache, rank).await);
        }
        reports
    }

    /// Reads from each device of another process's checker into each local one.
    pub async fn check(
        &self,
        node: &NodeId,
        incarnation: Incarnation,
        mut on_report: impl FnMut(PairReport),
    ) -> Result<(), CheckError> {
        let sender = SenderAddress {
            mesh: self.mesh.clone(),
            node: node.clone(),
            incarnation,
            endpoint: endpoints::direct_kv_check(),
        };
        let connect = Connection::open(sender, &self.assignment.devices);
        let (connection, _closed) = connect.await.map_err(|error| CheckError {
            node: node.clone(),
            reason: error.to_string(),
        })?;

        for source in 0..connection.offer.ranks.len() {
            for target in 0..connection.devices.handles.len() {
                on_report(
                    self.check_pair(&connection, RankPair { source, target })
                        .await,
                );
            }
        }
        Ok(())
    }

    async fn check_pair(&self, connection: &Connection, pair: RankPair) -> PairReport {
        let mut report = PairReport {
            source: connection.offer.ranks[pair.source].device.clone(),
            target: connection.devices.handles[pair.target].offer.device.clone(),
            path: None,
            bytes_per_second: None,
            failures: Vec::new(),
        };

        let mut candidates = connection.candidates(&self.assignment.devices.transports);
        if candidates.is_empty() {
            // Its error tells how to allow it.
            candidates.push(TransportKind::Ucx);
        }

        for kind in candidates {
            let path = direct_path(kind);
            let measure = async {
                connection
                    .open_path(kind, vec![pair], PAGE_BYTES)
                    .await?
                    .measure()
                    .await
            };
            match measure.await {
                Ok(bytes_per_second) => {
                    report.path = Some(path);
                    report.bytes_per_second = Some(bytes_per_second);
                    break;
                }
                Err(error) => report.failures.push(PathFailure {
                    path,
                    is_corrupt: error == DirectError::Corrupt.into(),
                    reason: error.to_string(),
                }),
            }
        }
        report
    }
}

impl Drop for PathChecker {
    fn drop(&mut self) {
        self.mesh.endpoints().remove(&endpoints::direct_kv_check());
    }
}

struct CheckHandler(Arc<Sender>);

impl StreamHandler for CheckHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let sender = self.0.clone();
        async move {
            let acceptor = incoming.acceptor;
            match starling_codec::decode(&incoming.body) {
                Ok(TransferRequest::Connect(digest)) => {
                    sender
                        .serve_connection(&incoming.peer, digest, acceptor)
                        .await
                }
                Ok(TransferRequest::Probe(request)) => sender.serve_probe(request, acceptor).await,
                _ => acceptor.reject(RpcError::invalid("this endpoint serves only test patterns")),
            }
        }
        .boxed()
    }
}
