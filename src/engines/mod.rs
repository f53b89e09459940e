//! Engines that run in a child process of the node.

pub(crate) mod managed;
