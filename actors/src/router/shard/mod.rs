//! The router shard: an actor that owns a [`RouterCore`](crate::router::core::RouterCore) and
//! serves route streams.
//!
//! A client opens one route stream per routing attempt. While the stream is open, the request keeps
//! its position in the queue or, once routed, its reserved capacity on a worker. Ending, canceling
//! or losing the stream releases either. The `message` module lists the actor's operations.
//!
//! A restart breaks all route streams. Running requests continue and queued requests are
//! resubmitted by their clients. The new actor learns about the existing load from the workers'
//! load reports.

mod actor;
mod admin_ops;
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
pub(crate) use admin_ops::register_admin_ops;
pub(crate) use handle::{ShardConfig, ShardHandle};

/// Frame sent on a route stream to make the client migrate its request.
pub(crate) const MIGRATE_FRAME: &[u8] = b"migrate";
/// Frame sent on a route stream to make the client cancel its request and queue it again.
pub(crate) const PREEMPT_FRAME: &[u8] = b"preempt";
/// The keepalive of a request that waits for KV memory.
pub(crate) const HELD_FRAME: &[u8] = b"held";
/// Starts a frame that is sent to a queued request, and precedes a
/// [`PrefetchPlan`](starling_protocol::routing::PrefetchPlan).
pub(crate) const PREFETCH_TAG: &[u8] = b"prefetch";
