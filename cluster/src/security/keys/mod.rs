//! Cluster keys, the key ring and its file format.

pub(crate) mod cluster_key;
pub(crate) mod file;
pub(crate) mod live_ring;
pub(crate) mod ring;
