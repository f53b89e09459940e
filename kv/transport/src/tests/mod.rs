//! Tests of regions and their locks.

mod memory;
