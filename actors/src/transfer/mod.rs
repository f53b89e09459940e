//! KV block transfer between workers.
//!
//! One protocol serves remote prefills, peer pulls, handover and migration. The [`receiver`]
//! allocates blocks and asks the [`sender`] for their contents. The sender announces each slice
//! when its blocks are ready, and holds them until the receiver has fetched it over a [`path`].
//! [`wire`] has the messages, and [`path::table`] keeps the best path to each peer.
//!
//! Each cache is an [`endpoint`], with one [`device_actor`] per rank. Every worker has a pool in
//! host memory, and a worker with a KV connector also has the engine's own cache. Transfers connect
//! two caches of the same kind:
//!
//! - Between pools, every block has a checksum, so a failed transfer keeps the prefix that arrived.
//! - Between engines (a *direct* transfer), slices are only sampled. The blocks count only if the
//!   sender confirms at the end that it held each until it had been fetched.
//!
//! Each side ends a transfer when the other falls silent. Guards release the blocks, and a
//! destination only once nothing writes to it any more.
//!
//! ```text
//! receiver                          sender
//!    Connect (once per peer)    ->
//!                               <-  Offer (layout, handles, keys)
//!    Blocks (those to fill)     ->
//!                               <-  Ready (location, checksums)   for each slice
//!    fetches and verifies it
//!    Fetched                    ->
//!                               <-  Done
//! ```
//!
//! Messages travel on links, and bytes over the first path that works. Either side gives up after 3
//! s without a heartbeat.

mod admission;
pub(crate) mod agent;
pub mod check;
mod device_actor;
mod devices;
pub(crate) mod encoding;
pub(crate) mod endpoint;
pub(crate) mod outcome;
mod path;
mod receiver;
pub(crate) mod route;
pub(crate) mod sender;
#[cfg(test)]
mod tests;
pub(crate) mod wire;

pub(crate) use agent::{TransferAgent, TransferAgentHandle};
pub(crate) use device_actor::DeviceActors;
pub(crate) use endpoint::{CacheEndpoint, EndpointGuard};
pub(crate) use outcome::TransferOutcome;
pub(crate) use route::{Route, TransferSpan};
pub(crate) use sender::{BlockSource, OutboundTransfer};
pub(crate) use wire::{
    BlockQuery, BlocksRequest, Purpose, SequenceEvent, TransferPeer, TransferRequest,
};
