//! What the scheduler consults to decide who runs and who waits.
//!
//! Requests wait in the [`queue`], and the [`ledger`] counts what each tenant holds. [`preemption`]
//! frees capacity for a more deserving request, and [`sessions`] keeps agents from evicting each other.
//! The lines of batches get the [`spare_capacity`]. An operator can turn off the optional [`mechanisms`].

pub(crate) mod ledger;
pub mod mechanisms;
pub(crate) mod preemption;
pub mod queue;
pub(crate) mod sessions;
pub(crate) mod spare_capacity;
