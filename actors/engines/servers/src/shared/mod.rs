//! What the servers' folders are built from.
//!
//! A folder implements [`api`], with the request and response types of [`protocol`] over [`http`]. It
//! completes its command with [`launch`], and reports its load and weights in the terms of [`state`].

pub(crate) mod api;
pub(crate) mod checkpoint_identity;
pub(crate) mod data_parallel;
pub(crate) mod http;
pub(crate) mod launch;
pub(crate) mod options;
pub(crate) mod protocol;
pub(crate) mod state;
