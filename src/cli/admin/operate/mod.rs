//! The admin commands that can change a cluster, one file each.

pub(crate) mod adapters;
pub(crate) mod aliases;
pub(crate) mod debug;
pub(crate) mod fault;
pub(crate) mod keys;
pub(crate) mod quarantine;
pub(crate) mod weights;
pub(crate) mod workers;
pub(crate) mod writer;
