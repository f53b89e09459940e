//! The messages that workers and clients exchange in order to prefetch. They carry the tokens
//! of whole prompts, so they travel on streams instead of the control plane.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_ids::WorkerId;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateSpec;
use starling_sdk::Endpoint;

use crate::transfer::TransferPeer;

/// An endpoint of a worker node. Its requests are `(worker index, argument)`.
pub(crate) type WorkerCommand<Arg, Resp> = Endpoint<(u16, Arg), Resp>;

/// The time that one prefix may take to load, including its wait for others. The blocks that have
/// arrived by then are kept.
pub(crate) const LOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a load may take beyond its deadline, to end its transfer and import the blocks.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// Why a prefix is loaded ahead of its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum PrefetchReason {
    Handover,
    Warmup,
    Queued,
}

/// Asks a worker to load a prompt's blocks into its KV pool.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PrefetchRequest {
    /// See [`GenerateSpec::to_prefix`].
    pub(crate) prefix: GenerateSpec,
    /// The worker that has the blocks. If that is the recipient, it reads its own offload tiers.
    pub(crate) source: TransferPeer,
    pub(crate) reason: PrefetchReason,
    /// At most [`LOAD_TIMEOUT`].
    pub(crate) time_left: Duration,
}

impl PrefetchRequest {
    pub(super) fn timeout(&self) -> Duration {
        self.time_left.min(LOAD_TIMEOUT) + SETTLE_TIME
    }

    /// Has `target` load the prefix, and returns the number of blocks that it added.
    pub(crate) async fn send(self, mesh: &Mesh, target: &WorkerId) -> Result<u64, RpcError> {
        let timeout = self.timeout();
        send(prefetch(mesh), target, self, timeout).await
    }
}

/// The occupancy of the KV pool that receives transfers, in blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PoolUsage {
    pub(super) unused: u64,
    /// Blocks that are kept for reuse, and can be evicted.
    pub(super) cached: u64,
}

/// Loads a prefix. Responds with the number of blocks that it added.
pub(crate) fn prefetch(mesh: &Mesh) -> WorkerCommand<PrefetchRequest, u64> {
    Endpoint::new(mesh, endpoints::worker_command("prefetch"))
}

pub(crate) fn pool_usage(mesh: &Mesh) -> WorkerCommand<(), PoolUsage> {
    Endpoint::new(mesh, endpoints::worker_command("pool_usage"))
}

/// Lists the prefixes that a worker's recent prompts share, the most widely shared first.
pub(crate) fn shared_prefixes(mesh: &Mesh) -> WorkerCommand<(), Vec<GenerateSpec>> {
    Endpoint::new(mesh, endpoints::worker_command("shared_prefixes"))
}

/// Sends `command` to `worker` once and waits up to `timeout` for the response.
pub(super) async fn send<Arg, Resp>(
    command: WorkerCommand<Arg, Resp>,
    worker: &WorkerId,
    argument: Arg,
    timeout: Duration,
) -> Result<Resp, RpcError>
where
    Arg: Serialize,
    Resp: DeserializeOwned + Send + 'static,
{
    let client = command.client().on_node(&worker.node).deadline(timeout);
    Ok(client.unary(&(worker.index, argument)).await?)
}
