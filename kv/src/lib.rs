//! KV cache management: block hashes, events, prefix index, block pool, layouts and offloading.
//!
//! What decides is pure: no I/O, no clock, no threads. A file that acts says so in its first line (`Shell:`).

mod tier;
pub mod engine_events;
pub mod events;
pub mod hash;
pub mod index;
pub mod layout;
pub mod offload;
pub mod pool;
