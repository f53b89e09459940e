//! Brings a node's engine to the [desired state](crate::desired_state), through the engine's own API.
//!
//! One loop loads and unloads [adapters] for waiting requests. Another changes [weights], and puts
//! the engine to sleep. No node coordinates an update: each one [decides](plan) from the desired
//! state and its peers' labels, so any node may fail. [`Operator`] writes the desired state.

mod adapters;
mod device_sharing;
mod engine;
mod operator;
mod plan;
mod rpc;
mod sleep_plan;
mod weights;

use std::sync::Arc;

use starling_cluster::supervision::{SupervisorError, SupervisorHandle};

pub use self::engine::ControlledEngine;
pub use self::operator::{Operator, UpdateOptions, UpdateStatus};
pub use self::plan::WorkerProgress;
use crate::task_actor::supervise;

/// Starts the reconciler of `engine`.
pub(crate) async fn start(
    supervisor: &SupervisorHandle,
    engine: Arc<ControlledEngine>,
) -> Result<(), SupervisorError> {
    rpc::serve(&engine);
    supervise(supervisor, "reconciler", move || {
        let engine = engine.clone();
        async move {
            let timeout = weights::enforce_timeout(&engine);
            tokio::join!(adapters::run(&engine), weights::run(&engine), timeout);
        }
    })
    .await
}
