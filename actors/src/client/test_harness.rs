//! Fixtures for the client's unit tests.

use std::sync::Arc;

use starling_ids::{Incarnation, NodeId, WorkerId};
use starling_protocol::constraints::WorkerAttributes;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::model::EngineLimits;

use crate::catalog::snapshot::CatalogWorker;

/// Returns a healthy worker.
pub(super) fn catalog_worker(
    index: u16,
    role: WorkerRole,
    attributes: WorkerAttributes,
) -> CatalogWorker {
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
        attributes: Arc::new(attributes),
    }
}
