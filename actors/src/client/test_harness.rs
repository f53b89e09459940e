//! Fixtures for the client's unit tests.

use std::sync::Arc;

use starling_ids::{Incarnation, NodeId, RequestId, WorkerId};
use starling_protocol::constraints::WorkerAttributes;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::generate_call::GenerateCall;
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

/// Returns a call with default settings.
pub(super) fn call(spec: GenerateSpec) -> GenerateCall {
    GenerateCall {
        request: RequestId(1),
        spec,
        time_left: std::time::Duration::from_secs(1),
        timeouts: Default::default(),
        part: Default::default(),
        trace_parent: None,
        baggage: Default::default(),
        tenant: String::new(),
        priority: 0,
        weight: 1,
        tokens_per_minute: None,
        session: None,
        ending: Default::default(),
        origin: Default::default(),
        constraints: Default::default(),
        trace: None,
        attempts: Default::default(),
        until_routed: Default::default(),
    }
}
