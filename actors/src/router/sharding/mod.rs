//! Partitions each model's requests and assigns the partitions to router shards.

pub mod partitioning;
pub mod rendezvous;
