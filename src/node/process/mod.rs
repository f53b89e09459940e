//! The node as an operating system process: its open file limit, its signals and systemd.

pub(crate) mod open_file_limit;
pub mod shutdown_signals;
pub(crate) mod systemd;
