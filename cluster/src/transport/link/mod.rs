//! Links: one on-demand TLS connection per peer, multiplexing all streams between two nodes.
//!
//! `layer` is the entry point. `pool` dials and `listener` accepts connections, which pass through
//! `handshake` and are then owned by an `actor`. `mux` implements the stream protocol, and `io`
//! moves bytes between the socket and the multiplexer.

pub(crate) mod timeouts;
mod actor;
mod control_client;
mod stream_adapter;
mod handshake;
mod io;
mod layer;
mod pool;
mod listener;
mod mux;
mod write_queue;
mod write_batching;
mod stream_table;

#[cfg(test)]
mod tests;

pub use control_client::CONTROL_ENDPOINT;
pub use control_client::ClientError;
pub use control_client::ControlClient;
pub use control_client::ControlEndpoint;
pub(crate) use layer::LinkLayer;
pub(crate) use layer::LinkLayerArgs;
