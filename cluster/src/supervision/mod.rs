//! Supervision: every actor of a node is a child of a supervisor, is restarted when it dies, and is listed.
//!
//! ractor gives actors, links between parent and child, and the news that a child ended. This module adds
//! what it leaves open: child specifications, restart with exponential backoff and an intensity limit
//! ([`Policy`]), an ordered stop from leaf to root, handles that survive a restart ([`Handle`]), and the book
//! of all actors ([`ActorBook`]). An actor file needs nothing of it: it implements [`ractor::Actor`] and keeps
//! its resources in its state, where they are dropped under panic, error, kill, stop and drain alike.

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

pub use registry::ActorBook;
pub use registry::ActorRow;
pub use registry::ActorState;
pub use registry::ActorStats;
pub use child::ChildSpec;
pub use child::Restart;
pub use child::child;
pub use failure::FailureSignal;
pub use failure::StateGuard;
pub use failure::StateLock;
pub use handle::Handle;
pub use handle::Unavailable;
pub use restart_policy::Policy;
pub use tasks::TaskOwner;
pub use tasks::Tasks;
pub use supervisor_handle::SuperviseError;
pub use supervisor_handle::SupervisorHandle;
