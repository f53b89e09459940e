//! Fixtures for the client's unit tests.

use std::sync::Arc;

use starling_ids::{Incarnation, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::model::EngineLimits;
use starling_router::catalog::CatalogWorker;

/// Returns a healthy worker on which each of `labels` is set to `on`.
pub(super) fn catalog_worker(index: u16, role: WorkerRole, labels: &[&str]) -> CatalogWorker {
    let labels = labels.iter().map(|&key| (key.to_owned(), "on".to_owned()));
    CatalogWorker {
        id: WorkerId {
            node: NodeId::new("a").expect("a valid name"),
            index,
        },
        incarnation: Incarnation(1),
        limits: EngineLimits {
            max_num_seqs: 1,
            max_waiting: 1,
            max_num_batched_tokens: 1,
            kv_blocks: 1,
        },
        role,
        suspect: false,
        labels: Arc::new(labels.collect()),
    }
}
