//! The interface through which the planner starts and stops workers.

use std::fmt::Debug;

use futures::future::BoxFuture;
use starling_ids::{ModelId, NodeId, WorkerId};

use super::policy::{ReplicaCounts, WorkerObservation};

/// A failure of any orchestrator. Its message is shown to the operator.
pub type ScalerError = Box<dyn std::error::Error + Send + Sync>;

/// Applies replica counts to an orchestrator.
pub trait Scaler: Debug + Send + Sync {
    /// Returns the replicas to start when `model` has none, or `None` if it cannot be scaled.
    fn initial_replicas(&self, model: &ModelId) -> Option<ReplicaCounts>;

    /// Returns whether the scaler can stop the process of `worker`.
    fn can_remove(&self, model: &ModelId, worker: &WorkerId) -> bool;

    /// Checks that `worker` could be removed now, because a drain cannot be undone. Must enforce a
    /// deadline of a few seconds.
    ///
    /// # Errors
    /// On failure, the planner does not drain the worker.
    fn check_removal<'a>(
        &'a self,
        _model: &'a ModelId,
        _worker: &'a WorkerId,
    ) -> BoxFuture<'a, Result<(), ScalerError>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Applies `request` without waiting for workers to start or stop. Must be idempotent and
    /// enforce its own deadline.
    ///
    /// # Errors
    /// On failure, the planner retries with exponential backoff.
    fn scale<'a>(&'a self, request: &'a ScaleRequest) -> BoxFuture<'a, Result<(), ScalerError>>;
}

/// A request to add workers to a model, or to stop drained ones.
#[derive(Debug, Clone)]
pub struct ScaleRequest {
    /// The model to scale.
    pub model: ModelId,
    /// The deciding node.
    pub leader: NodeId,
    /// Unique until the leader's planner restarts.
    pub sequence: u64,
    /// Explanation for operators.
    pub reason: String,
    /// Desired number of workers that accept requests.
    pub desired: ReplicaCounts,
    /// Workers that accept requests.
    pub workers: Vec<WorkerObservation>,
    /// Workers that run but accept no requests, including those in `remove`.
    pub draining: Vec<WorkerId>,
    /// Drained workers to stop. Each has a dedicated process.
    pub remove: Vec<WorkerId>,
}

impl ScaleRequest {
    /// Counts the workers that accept requests.
    pub fn current(&self) -> ReplicaCounts {
        ReplicaCounts::from_workers(&self.workers)
    }
}
