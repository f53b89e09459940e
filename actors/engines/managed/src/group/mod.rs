//! Engine groups: one vLLM or SGLang engine whose ranks run on several nodes.
//!
//! The nodes find each other through their statuses in service discovery. The leader runs rank 0 and the
//! group's worker, and the followers run no worker, so routers and planners see one replica. If each
//! member has whole data-parallel ranks, it runs their workers instead.
//!
//! - **The [`actor`] owns** this node's rank, and the I/O-free [`formation`] that decides when the rank
//!   runs. Members exchange no messages: each publishes its state in its node's status, and random,
//!   single-use tickets keep stale views from mixing generations, though they can delay a group.
//! - **A silent member** keeps its last announcement until its port refuses connections, another node
//!   claims its rank, or a timeout passes.
//! - **Restarts** follow the worker's verdict. One [history](crate::run_history) holds the deadlines for
//!   a start and a recovery, and finds futile restarts, for a group's rank as for an engine on one machine.
//! - **Draining** a group suspends the leader's worker. Unlike the drain of a node, a suspension ends
//!   with the next generation.
//! - **Messages:** `Tick`, one at a time, and `Exited`, once per process.
//! - **A restart loses** the rank, which restarts the group.

mod actor;
mod directory;
mod exit_probe;
mod formation;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use actor::{GroupActor, GroupContext, GroupStatus};
pub use directory::{is_member, is_standby, leader_of, unready_reason};
use formation::GroupRole;
use starling_actors::worker::context::WorkerContext;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{Handle, Restart, SupervisorError, child};
use tokio::sync::watch;

use super::monitor::EngineMonitor;
use super::process::ProcessSpec;
use starling_backend_remote::GroupPlan;

/// A node's membership in an engine group. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("EngineGroup({})", context.plan.name)]
pub struct EngineGroup {
    context: Arc<GroupContext>,
}

impl EngineGroup {
    pub(super) fn new(plan: GroupPlan, process: ProcessSpec, monitor: Arc<EngineMonitor>) -> Self {
        let status = GroupStatus {
            role: None,
            has_left: false,
            summary: "joining the cluster".to_owned(),
        };
        let context = Arc::new(GroupContext {
            plan,
            process,
            monitor,
            workers: OnceLock::new(),
            is_leaving: AtomicBool::new(false),
            status: watch::Sender::new(status),
        });
        Self { context }
    }

    /// Starts the actor that runs this node's rank. It stops when the node leaves the cluster.
    pub async fn join(&self, mesh: &Mesh) -> Result<(), SupervisorError> {
        let supervisor = mesh.supervisor();
        let mesh = mesh.clone();
        let context = self.context.clone();
        let factory = move || {
            let mesh = mesh.clone();
            let context = context.clone();
            (GroupActor { mesh, context }, ())
        };

        let name = "engine-group";
        let spec = child(name, name, Restart::Permanent, &Handle::new(), factory);
        supervisor.add(spec).await
    }

    /// Waits until this node starts rank 0, or runs another rank of an engine that serves. Returns
    /// whether the node has workers. There is no deadline, because a standby may never get a rank.
    pub async fn wait_for_rank(&self) -> bool {
        let mut status = self.context.status.subscribe();
        loop {
            if let Some(role) = status.borrow_and_update().role {
                return role == GroupRole::Leader || self.context.plan.has_local_ranks;
            }
            // The sender lives in `self`, so waiting cannot fail.
            status.changed().await.ok();
        }
    }

    /// Lets the group suspend the node's workers while it drains or restarts.
    pub fn attach_workers(&self, workers: &[Arc<WorkerContext>]) {
        self.context.workers.get_or_init(|| workers.to_vec());
    }

    /// Names the group and says what it is doing or waiting for.
    pub fn describe(&self) -> String {
        let status = self.context.status.borrow();
        directory::describe(&self.context.plan.name, &status.summary)
    }

    /// Has the leader drain, and waits until `deadline` for this node's rank to exit.
    pub async fn leave(&self, deadline: Instant) {
        self.context.is_leaving.store(true, Ordering::Relaxed);

        let mut status = self.context.status.subscribe();
        let left = async { status.wait_for(|status| status.has_left).await.is_ok() };
        if tokio::time::timeout_at(deadline.into(), left)
            .await
            .is_err()
        {
            tracing::warn!("the engine group did not drain within --drain-timeout-secs");
        }
    }
}
