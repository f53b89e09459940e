//! An empty crate whose manifest enables the features that test-only dependencies would enable.
//!
//! Cargo compiles a crate, and everything that depends on it, once per feature set. With equal
//! feature sets, `make test` reuses what `make up` has built. `tests/arch.rs` reports differences.
#![forbid(unsafe_code)]
