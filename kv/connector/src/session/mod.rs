//! The socket to an engine's connector: its [`messages`], the [`registration`] of the ranks' memory, and
//! the jobs that arrive on a [`connection`].

pub(crate) mod connection;
pub(crate) mod listener;
pub(crate) mod messages;
mod reader;
pub(crate) mod registration;
pub(crate) mod rejection;
pub(crate) mod state_report;
