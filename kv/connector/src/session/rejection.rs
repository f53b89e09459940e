//! Why the node refuses a KV connector. The message is logged and sent to the engine.

use starling_kv_direct::DirectError;
use starling_kv_transport::MAX_BLOCK_BYTES;

use super::messages::PROTOCOL_VERSION;

#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("the engine and the node must run as the same user")]
    OtherUser,
    #[error(
        "the connector uses protocol {0}, but the node uses {PROTOCOL_VERSION}; install the Python package from the node's release"
    )]
    Protocol(u8),
    #[error("invalid message from the connector: {0}")]
    InvalidMessage(serde_json::Error),
    /// The connector's own reason.
    #[error("{0}")]
    NoConnector(String),
    /// The connector's reason for using the engine's own host tier.
    #[error("{0}")]
    EngineTier(String),
    #[error("the engine has more than {0} pending jobs")]
    TooManyJobs(usize),
    #[error(
        "the connector's block size is {0} tokens, but the node uses {1}; check that --engine-url names the same server and that it serves /metrics, then restart the node"
    )]
    BlockSize(u32, u32),
    #[error(
        "cannot identify the engine's weights; start the node with --label revision=NAME, and change NAME whenever the weights change"
    )]
    UnknownWeights,
    #[error("cannot map the KV cache of rank {0}: {1}")]
    Map(usize, Box<dyn std::error::Error>),
    #[error(transparent)]
    Device(#[from] DirectError),
    #[error("invalid description of the KV cache: {0}")]
    InvalidCache(&'static str),
    #[error(
        "a KV block has {0} bytes, but must have 1 to {MAX_BLOCK_BYTES}; lower the engine's --block-size"
    )]
    BlockBytes(u64),
    #[error("--kv-host-size must be at least {0} bytes")]
    HostCacheTooSmall(u64),
    #[error("cannot allocate {0} bytes: {1}; lower --kv-host-size")]
    Allocate(usize, Box<dyn std::error::Error>),
}

impl Rejection {
    /// Returns whether a later registration of the same engine process may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Map(..) | Self::Device(_) | Self::Allocate(..))
    }
}
