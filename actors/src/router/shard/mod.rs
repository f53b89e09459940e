//! The router shard: an actor that owns a [`RouterCore`](crate::router::core::RouterCore) and
//! serves route streams.
//!
//! A client opens one route stream per routing attempt. While the stream is open, the request keeps
//! its position in the queue or, once routed, its reserved capacity on a worker. Ending, canceling
//! or losing the stream releases either.
//!
//! - **Owns** a `RouterCore`: the [quarantine](super::poison), and a scheduler per model version.
//!   That decides when a request runs, with one queue, the tenant ledger and the sessions. Its
//!   `ModelRouter` decides where, with the worker table, reservations, decision records and the
//!   outlier detector.
//! - **Every 500 ms** it probes outliers, confirms engine deaths, and selects requests to preempt
//!   or migrate. It sends those two commands on the request's route stream, and the client carries
//!   them out.
//! - **[Messages](message):** `Route`, `Progress`, `Release`, `Probed`, queries and three timers.
//! - **Bound:** 262,144 route streams, each holding a permit from `Route` to `Release` with at most
//!   three `Progress` messages, plus 16 queries. Excess requests try another shard. A timer is
//!   rearmed only after its tick is handled.
//! - **A restart loses** all of that state, and breaks all route streams. Running requests
//!   continue, clients resubmit queued ones, and the workers' load reports restore the view of
//!   their load.

mod actor;
mod handle;
mod message;
mod ownership;
mod probes;
mod rejection;
mod route_spans;
mod route_stream;
#[cfg(test)]
mod tests;

pub(crate) use actor::RouterShard;
pub(crate) use handle::{ShardConfig, ShardHandle, ShardInbox};
pub use message::ShardQuery;

/// Frame sent on a route stream to make the client migrate its request.
pub(crate) const MIGRATE_FRAME: &[u8] = b"migrate";
/// Frame sent on a route stream to make the client cancel its request and queue it again.
pub(crate) const PREEMPT_FRAME: &[u8] = b"preempt";
/// Frame sent to a queued request that begins to wait for KV memory.
pub(crate) const HELD_FRAME: &[u8] = b"held";
/// Starts a frame that is sent to a queued request, and precedes a
/// [`PrefetchPlan`](starling_protocol::routing::PrefetchPlan).
pub(crate) const PREFETCH_TAG: &[u8] = b"prefetch";
