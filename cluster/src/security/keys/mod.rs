//! Cluster keys, the key ring and its file format.

pub(crate) mod ring;
pub(crate) mod live_ring;
pub(crate) mod file;
pub(crate) mod cluster_key;
