//! Finds and queries the workers that can use each other's KV blocks.

use std::time::Duration;

use futures::future::join_all;
use rand::seq::IteratorRandom;
use serde::de::DeserializeOwned;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::mesh::Mesh;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::status::WorkerStatus;

use super::commands::{WorkerCommand, send};
use crate::catalog::builder::worker_id;
use crate::transfer::TransferPeer;
use crate::worker::context::WorkerContext;

/// A peer that takes longer to answer is left out.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a random sample of the other serving workers that get the same requests as `worker`.
pub(super) fn sample_peers(worker: &WorkerContext, count: usize) -> Vec<TransferPeer> {
    let version = worker.state().version();
    let is_decode_only = worker.role() == WorkerRole::Decode;
    let gets_same_requests = |status: WorkerStatus| {
        let has_role = match is_decode_only {
            true => status.role.can_decode(),
            false => status.role.can_prefill(),
        };
        has_role && status.model_version == version
    };
    let is_peer = |instance: &Instance| {
        instance.lifecycle == Lifecycle::Serving
            && instance.layout.is_some()
            && instance.model.as_ref() == Some(&worker.model.card().id)
            && WorkerStatus::decode(&instance.status).is_ok_and(gets_same_requests)
    };

    let snapshot = worker.mesh.snapshot();
    let peers = snapshot
        .instances(InstanceKind::Worker)
        .filter(|(_, instance)| is_peer(instance))
        .filter_map(|(node, instance)| {
            let worker = worker_id(node, instance)?;
            Some(TransferPeer {
                worker,
                incarnation: node.record.incarnation,
            })
        });
    peers
        .filter(|peer| peer.worker != worker.id)
        .sample(&mut rand::rng(), count)
}

/// Sends `command` to all `peers` at once, and returns the responses that arrive in time.
pub(super) async fn query_peers<Resp: DeserializeOwned + Send + 'static>(
    mesh: &Mesh,
    peers: Vec<TransferPeer>,
    command: fn(&Mesh) -> WorkerCommand<(), Resp>,
) -> Vec<(TransferPeer, Resp)> {
    let query = |peer: TransferPeer| async move {
        let response = send(command(mesh), &peer.worker, (), QUERY_TIMEOUT).await;
        Some((peer, response.ok()?))
    };
    let responses = join_all(peers.into_iter().map(query)).await;
    responses.into_iter().flatten().collect()
}
