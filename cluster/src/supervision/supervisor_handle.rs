//! Supervisor handle for adding and removing children and stopping a subtree.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use ractor::{Actor, ActorCell, RpcReplyPort};
use thiserror::Error;

use super::child::{Supervised, child};
use super::supervisor::Supervisor;
use super::{
    ActorRegistry, ActorState, ActorUnavailable, ChildSpec, Handle, Restart, RestartPolicy,
};

/// Timeout for supervisor calls, including the child's startup.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Error from a supervisor operation.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum SupervisorError {
    /// A child with this name already exists.
    #[error("actor {0} already exists")]
    Duplicate(String),
    /// No child has this name.
    #[error("actor {0} does not exist")]
    Unknown(String),
    /// The child failed to start and was not added.
    #[error("actor {path} did not start: {reason}")]
    Start {
        /// Path in the supervision tree.
        path: String,
        /// The child's startup error.
        reason: String,
    },
    /// The supervisor did not respond.
    #[error(transparent)]
    Unavailable(#[from] ActorUnavailable),
}

pub(super) type Reply = RpcReplyPort<Result<(), SupervisorError>>;

pub(crate) enum SupervisorMsg {
    Add(Box<ChildSpec>, Reply),
    Remove(String, Reply),
    /// A child's restart backoff expired. `epoch` numbers the child's scheduled restarts, so that
    /// an outdated timer can be ignored.
    Restart {
        name: String,
        epoch: u64,
    },
}

impl ractor::Message for SupervisorMsg {}

/// State that survives supervisor restarts.
pub(crate) struct SupervisorShared {
    path: String,
    pub(super) registry: ActorRegistry,
    pub(super) policy: RestartPolicy,
    specs: Mutex<Vec<ChildSpec>>,
}

impl SupervisorShared {
    pub(super) fn child_path(&self, name: &str) -> String {
        if self.path.is_empty() {
            name.to_owned()
        } else {
            format!("{}/{name}", self.path)
        }
    }

    pub(super) fn specs(&self) -> MutexGuard<'_, Vec<ChildSpec>> {
        self.specs.lock()
    }

    pub(super) fn unregister(&self, spec: &ChildSpec) {
        self.specs().retain(|existing| existing.name != spec.name);
        spec.stats.set_state(ActorState::Stopped);
        self.registry.remove(&self.child_path(&spec.name));
    }
}

/// Adds and removes children of one supervisor. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("SupervisorHandle({})", self.shared.path)]
pub struct SupervisorHandle {
    handle: Handle<SupervisorMsg>,
    shared: Arc<SupervisorShared>,
    /// The parent and this supervisor's name under it. `None` for the root.
    parent: Option<(Box<SupervisorHandle>, String)>,
}

impl SupervisorHandle {
    /// Starts a node's root supervisor, registered as `root`. Paths of its children have no prefix.
    pub async fn root(
        registry: ActorRegistry,
        policy: RestartPolicy,
    ) -> Result<Self, SupervisorError> {
        let handle = Handle::new();
        let shared = Arc::new(SupervisorShared {
            path: String::new(),
            registry,
            policy,
            specs: Mutex::default(),
        });
        handle.stats().set_path("root");

        let actor = Supervised {
            inner: Supervisor,
            stats: handle.stats().clone(),
        };
        let started = Actor::spawn(None, actor, shared.clone()).await;
        let (actor, _join_handle) = started.map_err(|error| SupervisorError::Start {
            path: "root".to_owned(),
            reason: error.to_string(),
        })?;

        let cell = handle.set(actor);
        shared
            .registry
            .insert("root", "supervisor", handle.stats().clone(), cell);
        Ok(Self {
            handle,
            shared,
            parent: None,
        })
    }

    /// Starts a child and keeps it running. A child that fails its first start is not added.
    pub async fn add(&self, spec: ChildSpec) -> Result<(), SupervisorError> {
        let request = |reply| SupervisorMsg::Add(Box::new(spec), reply);
        self.handle.call(request, START_TIMEOUT).await?
    }

    /// Stops a child and waits for it to exit, killing it after the policy's `stop_timeout`.
    pub async fn remove(&self, name: &str) -> Result<(), SupervisorError> {
        let timeout = self.shared.policy.stop_timeout * 2 + START_TIMEOUT;
        let request = |reply| SupervisorMsg::Remove(name.to_owned(), reply);
        self.handle.call(request, timeout).await?
    }

    /// Adds a supervisor as a child.
    pub async fn child_supervisor(
        &self,
        name: &str,
        policy: RestartPolicy,
    ) -> Result<Self, SupervisorError> {
        let shared = Arc::new(SupervisorShared {
            path: self.shared.child_path(name),
            registry: self.shared.registry.clone(),
            policy,
            specs: Mutex::default(),
        });
        let handle = Handle::new();
        let args = shared.clone();
        let factory = move || (Supervisor, args.clone());
        let spec = child(name, "supervisor", Restart::Permanent, &handle, factory);
        self.add(spec).await?;
        Ok(Self {
            handle,
            shared,
            parent: Some((Box::new(self.clone()), name.to_owned())),
        })
    }

    /// Recursively stops all children in reverse start order, then the supervisor.
    pub async fn stop_all(&self) -> Result<(), SupervisorError> {
        if let Some((parent, name)) = &self.parent {
            return parent.remove(name).await;
        }
        if let Some(actor) = self.handle.actor() {
            stop(&actor.get_cell(), Duration::from_secs(60)).await;
        }
        self.shared.registry.remove("root");
        Ok(())
    }

    /// Resolves when the current supervisor instance exits. For the root, this means that the node
    /// has stopped.
    pub async fn stopped(&self) {
        if let Some(actor) = self.handle.actor() {
            // `wait` can fail only on a timeout.
            actor.get_cell().wait(None).await.ok();
        }
    }

    /// Returns the latest instance of a child, which has stopped if the child awaits its restart.
    pub(crate) fn find_child(&self, name: &str) -> Option<ActorCell> {
        self.shared.registry.find(&self.shared.child_path(name))
    }

    /// Returns the node's actor registry.
    pub fn registry(&self) -> &ActorRegistry {
        &self.shared.registry
    }

    /// Returns the path in the supervision tree, which is empty for the root.
    pub fn path(&self) -> &str {
        &self.shared.path
    }
}

/// Stops an actor, killing it after `timeout`.
pub(super) async fn stop(cell: &ActorCell, timeout: Duration) {
    if cell.stop_and_wait(None, Some(timeout)).await.is_err() {
        // Killing only fails for an actor that is already gone.
        cell.kill_and_wait(Some(Duration::from_secs(1))).await.ok();
    }
}
