//! The admin commands that show the state of a cluster, one file each.

pub(crate) mod actors;
mod decision;
mod explain;
pub(crate) mod instances;
pub(crate) mod nodes;
pub(crate) mod plan;
pub(crate) mod requests;
pub(crate) mod status;
pub(crate) mod usage;
