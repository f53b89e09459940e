//! Decides which requests give up their place on a worker for a more deserving one.

mod occupancy;
mod pass;
mod victims;

pub(crate) use occupancy::{Occupant, WorkerOccupancy};
pub(crate) use pass::PreemptionPass;
