//! Links: one on-demand TLS connection per peer, multiplexing all streams between two nodes.
//!
//! `layer` is the entry point. `pool` dials and `listener` accepts connections, which pass through
//! `handshake` and are then owned by an `actor`. `mux` implements the stream protocol, and `io`
//! moves bytes between the socket and the multiplexer.

mod actor;
mod control_client;
mod handshake;
mod io;
mod keepalive;
mod layer;
mod listener;
mod mux;
mod pool;
pub(crate) mod timeouts;
mod write_batching;

#[cfg(test)]
mod tests;

pub use control_client::{CONTROL_ENDPOINT, ClientError, ControlClient, ControlEndpoint};
pub(crate) use layer::{LinkLayer, LinkLayerArgs};
