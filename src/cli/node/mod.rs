//! The commands that start a node, or prepare and check its machine, and the flags that they share.

pub(super) mod check_gpus;
pub(super) mod config;
#[cfg(feature = "kubernetes")]
pub(super) mod disown_replicas;
pub(super) mod doctor;
mod dry_run;
mod engine_flags;
pub(super) mod join;
mod node_flags;
pub(super) mod up;
