//! A virtual network with one namespace per node. The test process forwards every packet.
//!
//! The entry point is [`cluster::NetworkCluster`]. It requires root, iproute2 and `/dev/net/tun`,
//! but not kernel traffic control.

pub(crate) mod cluster;
pub(crate) mod fabric;
pub(crate) mod measurements;
pub(crate) mod namespace;
pub(crate) mod observer;
pub(crate) mod packet;
pub(crate) mod port_forward;
pub(crate) mod tun;
