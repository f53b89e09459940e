//! A network of its own for real processes: one namespace a node, every packet carried by the test.
//!
//! [`cluster::Lab`] is what tests use. Needs root, `ip` of iproute2 and `/dev/net/tun`; where one is missing a test says
//! so in one line, is counted in a file and passes. Nothing of the kernel's traffic control is needed.

pub(crate) mod observer;
pub(crate) mod fabric;
pub(crate) mod measurements;
pub(crate) mod port_forward;
pub(crate) mod cluster;
pub(crate) mod namespace;
pub(crate) mod packet;
pub(crate) mod tun;
