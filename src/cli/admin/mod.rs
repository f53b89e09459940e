//! The admin commands, which talk to a running cluster.
//!
//! Each command has a file of its name, in [`inspect`] if it only reads and in [`operate`] if it can
//! change the cluster. That file holds the flags and the output. What the node does in response is
//! in [`crate::admin`].

pub(super) mod args;
pub(super) mod inspect;
pub(super) mod operate;
