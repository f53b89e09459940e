//! Decides whether a request leaves an engine that has stalled.
//!
//! Such an engine may only be compiling a kernel, so it keeps its requests. Only the client knows
//! whether another worker could take one.

use starling_cluster::transport::stream::{RpcError, StreamError};
use starling_ids::WorkerId;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::routing::PREFILL_WORKER_PARAM;

use super::AttemptState;
use crate::catalog::snapshot::{CatalogModel, CatalogWorker};

/// Returns the error with which to fail over, if `attempt` waits for a stalled engine whose work
/// another worker of `model` can do.
pub(super) fn find_avoidable_stall(
    attempt: &AttemptState,
    model: &CatalogModel,
    constraints: &RoutingConstraints,
) -> Option<StreamError> {
    let find_stalled = |id: &WorkerId| {
        let index = model.workers.binary_search_by(|other| other.id.cmp(id));
        Some(&model.workers[index.ok()?]).filter(|worker| worker.status().is_stalled)
    };
    let mut others = model
        .workers
        .iter()
        .filter(|other| !other.suspect && constraints.allows(&other.id, &other.attributes));
    let error = || RpcError::unavailable("the engine has stalled");

    if find_stalled(&attempt.worker).is_some() {
        let can_move = others.any(|other| other.role.can_decode());
        return can_move.then(|| StreamError::Failed(error()));
    }

    let source = find_stalled(attempt.source.as_ref()?)?;
    let awaits_prefill = source.role == WorkerRole::Prefill && !attempt.output.has_begun();
    let can_prefill = |other: &CatalogWorker| {
        other.role == WorkerRole::Prefill || !other.status().is_single_phase
    };
    (awaits_prefill && others.any(can_prefill)).then(|| {
        StreamError::Failed(RpcError {
            param: Some(PREFILL_WORKER_PARAM.to_owned()),
            ..error()
        })
    })
}
