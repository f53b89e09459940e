//! OTP-style supervision trees on top of ractor.
//!
//! This module adds child specifications, restarts with exponential backoff and an intensity limit
//! ([`RestartPolicy`]), ordered shutdown, handles that survive restarts ([`Handle`]) and an
//! [`ActorRegistry`]. Actors implement plain [`ractor::Actor`] and keep their resources in their
//! state, which is dropped on every exit path.

mod child;
mod handle;
mod panic_propagation;
mod registry;
mod restart_policy;
mod supervisor;
mod supervisor_handle;
mod task_set;

#[cfg(test)]
mod tests;

pub use child::{ChildSpec, Restart, child, supervised_task};
pub(crate) use child::{PassiveActor, announced_child, permanent_child, task_child};
pub use handle::{ActorUnavailable, Handle};
pub use panic_propagation::FailureSignal;
pub use registry::{ActorInfo, ActorRegistry, ActorState, ActorStats};
pub use restart_policy::RestartPolicy;
pub use supervisor_handle::{SupervisorError, SupervisorHandle};
pub use task_set::{TaskOwner, TaskSpawner};
