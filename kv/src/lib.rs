//! KV cache management: block hashes, events, prefix index, block pool and offloading.
//!
//! Only the `offload` module performs I/O or spawns threads.

pub mod bucket_map;
pub mod engine_events;
pub mod events;
pub mod groups;
pub mod hash;
pub mod index;
pub mod offload;
pub mod pool;
mod tier;
