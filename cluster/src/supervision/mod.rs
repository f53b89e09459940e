//! OTP-style supervision trees on top of ractor.
//!
//! This module adds child specifications, restarts with exponential backoff and an intensity limit
//! ([`RestartPolicy`]), ordered shutdown, handles that survive restarts ([`Handle`]) and an
//! [`ActorRegistry`]. Actors implement plain [`ractor::Actor`] and keep their resources in their
//! state, which is dropped on every exit path.

mod registry;
mod child;
mod failure;
mod handle;
mod restart_policy;
mod supervisor;
mod tasks;
mod supervisor_handle;

#[cfg(test)]
mod tests;

pub use registry::ActorRegistry;
pub use registry::ActorInfo;
pub use registry::ActorState;
pub use registry::ActorStats;
pub use child::ChildSpec;
pub use child::Restart;
pub use child::child;
pub use failure::FailureSignal;
pub use failure::StateGuard;
pub use failure::StateLock;
pub use handle::Handle;
pub use handle::ActorUnavailable;
pub use restart_policy::RestartPolicy;
pub use tasks::TaskOwner;
pub use tasks::TaskSpawner;
pub use supervisor_handle::SupervisorError;
pub use supervisor_handle::SupervisorHandle;
