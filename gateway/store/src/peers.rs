//! Finds and calls the other gateways that store responses.

use std::collections::HashSet;
use std::time::Duration;

use parking_lot::Mutex;
use starling_gateway::responses::store::LogError;
use starling_sdk::{CallError, Mesh, NodeId, NodeView, RequestError, RpcErrorKind};
use tokio::time::{Instant, sleep};

/// Time for one message of at most a megabyte.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The nodes that did not respond during one operation, which does not wait for them again.
pub(super) type FailedNodes = Mutex<HashSet<NodeId>>;

/// Lists the other members that may know a response. Unlike the hosts of its key, they include
/// gateways that are draining, and members whose roles are not known yet.
pub(super) fn other_gateways(mesh: &Mesh) -> Vec<NodeView> {
    let may_know = |view: &&NodeView| {
        let record = &view.record;
        let is_gateway = record.roles.iter().any(|role| role == "gateway");
        record.node != *mesh.node() && (is_gateway || record.version == 0)
    };
    let snapshot = mesh.snapshot();
    snapshot.nodes.iter().filter(may_know).cloned().collect()
}

/// Returns whether the called process stores no responses, or has not begun to.
pub(super) fn has_no_store(error: &CallError) -> bool {
    matches!(
        error,
        CallError::Request(RequestError::Rejected(error)) if error.kind == RpcErrorKind::NotFound
    )
}

/// Repeats an operation that fails quickly, as calls do while a gateway joins or leaves.
pub(super) async fn retry<T, F>(operation: impl Fn() -> F) -> Result<T, LogError>
where
    F: Future<Output = Result<T, LogError>>,
{
    let deadline = Instant::now() + CALL_TIMEOUT;
    loop {
        match operation().await {
            Err(LogError::Unreachable) if Instant::now() < deadline => {}
            result => return result,
        }
        sleep(RETRY_DELAY).await;
    }
}
