//! Test support: the process harness, a fake inference server and a virtual network with fault
//! injection.

pub(crate) mod fleet;
pub(crate) mod harness;
pub(crate) mod network;
pub(crate) mod otlp_receiver;
pub(crate) mod ports;
pub(crate) mod server;
pub(crate) mod strict_engine;
