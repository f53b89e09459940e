//! Supervision: every actor of a node is a child of a supervisor, is restarted when it dies, and is listed.
//!
//! ractor gives actors, links between parent and child, and the news that a child ended. This module adds
//! what it leaves open: child specifications, restart with exponential backoff and an intensity limit
//! ([`Policy`]), an ordered stop from leaf to root, handles that survive a restart ([`Handle`]), and the book
//! of all actors ([`ActorBook`]). An actor file needs nothing of it: it implements [`ractor::Actor`] and keeps
//! its resources in its state, where they are dropped under panic, error, kill, stop and drain alike.

mod book;
mod child;
mod failure;
mod handle;
mod policy;
mod supervisor;
mod tasks;
mod tree;

#[cfg(test)]
mod tests;

pub use book::ActorBook;
pub use book::ActorRow;
pub use book::ActorState;
pub use book::ActorStats;
pub use child::ChildSpec;
pub use child::Restart;
pub use child::child;
pub use failure::FailureSignal;
pub use failure::StateGuard;
pub use failure::StateLock;
pub use handle::Handle;
pub use handle::Unavailable;
pub use policy::Policy;
pub use tasks::TaskOwner;
pub use tasks::Tasks;
pub use tree::SuperviseError;
pub use tree::SupervisorHandle;
