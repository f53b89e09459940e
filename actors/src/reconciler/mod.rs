//! Brings a node's engine to the [desired state](crate::desired_state), through the engine's own API.
//!
//! One loop loads and unloads [adapters] for waiting requests. Another changes [weights], and puts
//! the engine to sleep. An [operator]'s commands become changes that the [writer] saves. Each node
//! [derives](plan) its next step from them, and reports its progress to the writer in its status.
//!
//! - **Owns** those two loops, which act through `EngineControl`. The second drains the workers for
//!   new weights, or preempts their requests for sleep. It [tests](probe) new weights, and has a
//!   managed engine with unknown weights restarted.
//! - **Messages:** the loops take none. Commands from other nodes arrive through [`rpc`].
//! - **Bound:** every engine action has a deadline, and the workers' task limits bound the requests
//!   that wait for adapters.
//! - **A restart loses** the step in progress, which is derived again.
//!
//! A worker only reports: the next step follows from the desired state and the peers' statuses. The
//! engine stores the tag of its weights, so a restarted engine is seen to be stale. During a load
//! the tag is `UNKNOWN`, which never serves.
//!
//! A registered adapter is named `NAME@DIGEST` behind the gateway, so no cache or engine can
//! confuse it with its replacement. A request holds a [lease](crate::worker::adapters) that keeps
//! its adapter loaded.
//!
//! An engine that shares devices starts or wakes only while it holds their [file
//! locks](crate::worker::shared_devices).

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

use starling_cluster::supervision::{SupervisorError, SupervisorHandle, supervised_task};

pub use self::engine::ControlledEngine;
pub use self::operator::UpdateStatus;
pub use self::plan::WorkerProgress;
pub use self::rpc::set_asleep;

/// Starts the reconciler of `engine` and its inbox.
pub(crate) async fn start(
    supervisor: &SupervisorHandle,
    engine: Arc<ControlledEngine>,
) -> Result<(), SupervisorError> {
    let inbox = rpc::ReconcilerInbox(engine.clone());
    engine.mesh.expose(inbox).await?;

    let spec = supervised_task("reconciler", "reconciler", move || {
        let engine = engine.clone();
        async move {
            tokio::join!(adapters::run(&engine), weights::run(&engine));
        }
    });
    supervisor.add(spec).await
}
