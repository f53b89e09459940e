//! The settings of each kind of engine: one that the node starts, a remote one and the simulated one.

pub(super) mod command;
pub(super) mod remote;
pub(crate) mod simulated_timing;
