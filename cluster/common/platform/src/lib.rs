//! The sockets, threads and disk faults of a node, which a simulation can replace.
//!
//! [`net`] and [`thread`] use the operating system unless a [`simulator`] is installed. The choice
//! is made at run time, so a simulation runs the code that ships, and callers cannot ask which is in
//! use. Time and randomness need no wrapper: a simulation defines the C library's `clock_gettime`
//! and `getrandom`.
#![forbid(unsafe_code)]

pub mod disk;
pub mod fs;
pub mod net;
pub mod process_group;
pub mod simulator;
pub mod thread;
