//! Links: one TLS connection to each node in use, carrying all streams between the two.
//!
//! Reading order: `handshake` (who is there, which version), `mux` (the streams of one link), `table` (where each is),
//! `incoming` (what the other side's frames do to them), `halves` (how a
//! stream's two halves reach it), `outgoing` (what waits for the writer), `io` (bytes in and out), `actor` (owns one connection), `links` (which link
//! leads to which node, dialling), `listener` (what comes in), `layer` (all of it put together), `client`
//! (a tool's way in).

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
pub(crate) use layer::LinkSetup;
