//! Brings a node's engine to the [desired state](crate::desired_state), through the engine's own API.
//!
//! One loop loads and unloads [adapters] for waiting requests. Another changes [weights], and puts
//! the engine to sleep. An [operator]'s commands become changes that the [writer] saves. Each node
//! [derives](plan) its next step from them, and reports its progress to the writer in its status.

mod adapters;
mod device_sharing;
mod engine;
pub(crate) mod foreign_state;
pub mod operator;
mod plan;
mod probe;
mod rpc;
mod sleep_plan;
pub(crate) mod training_run;
mod weights;
pub mod writer;
pub mod writer_wait;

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
            tokio::join!(adapters::run(&engine), weights::run(&engine));
        }
    })
}
