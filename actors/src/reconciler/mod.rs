//! Brings a node's engine to the [desired state](crate::desired_state), through the engine's own API.
//!
//! One loop loads and unloads [adapters] for waiting requests. Another changes [weights], and puts
//! the engine to sleep. No node coordinates an update: each one [decides](plan) from the desired
//! state and its peers' statuses, so any node may fail. An [operator] writes the desired state.

mod adapters;
mod device_sharing;
mod engine;
pub mod operator;
mod plan;
mod rpc;
mod sleep_plan;
mod weights;

use std::sync::Arc;

use starling_cluster::supervision::{ChildSpec, supervised_task};

pub use self::engine::ControlledEngine;
pub use self::operator::UpdateStatus;
pub use self::plan::WorkerProgress;

/// Serves the RPCs of `engine`, and returns its reconciler.
pub(crate) fn child(engine: Arc<ControlledEngine>) -> ChildSpec {
    rpc::serve(&engine);
    supervised_task("reconciler", "reconciler", move || {
        let engine = engine.clone();
        async move {
            let timeout = weights::enforce_timeout(&engine);
            tokio::join!(adapters::run(&engine), weights::run(&engine), timeout);
        }
    })
}
