//! The settings and faults of a server.

use std::path::PathBuf;
use std::time::Duration;

use starling_engine::simulated::TimingModel;

/// The name of the model in the server's API.
pub const MODEL_NAME: &str = "simulated";
/// An adapter that is always loaded, and changes no output.
pub const STATIC_ADAPTER: &str = "adapter";

pub(crate) const BLOCK_SIZE: usize = 16;

/// The real server whose protocol is spoken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// vLLM with `VLLM_SERVER_DEV_MODE`.
    Vllm,
    /// SGLang with `--incremental-streaming-output`.
    Sglang,
    /// SGLang that repeats the whole output in each event.
    SglangCumulative,
}

impl Dialect {
    /// Returns the server's name for itself.
    pub fn name(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang | Self::SglangCumulative => "sglang",
        }
    }
}

/// A failure of a server that keeps running.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub enum Fault {
    /// Normal operation.
    #[default]
    None,
    /// The engines run no step, while the API answers.
    Hang,
    /// Steps take this many times as long.
    Slow(f64),
    /// Generation requests get this status.
    Status(u16),
    /// Requests that have begun to decode are aborted, as by another client of the server.
    AbortRequests,
    /// Streams stop for good after this many tokens.
    StallStreams(usize),
    /// Streams lose their connection.
    CutStreams,
    /// Streams end after some output, without a finish reason.
    EndStreams,
    /// Streams have events that are not JSON.
    GarbleStreams,
}

/// How to run a server.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The protocol.
    pub dialect: Dialect,
    /// A directory written by [`crate::files::write_model`].
    pub model: PathBuf,
    /// The sockets' paths begin with this.
    pub socket_prefix: String,
    /// The number of data-parallel ranks.
    pub num_ranks: usize,
    /// The batch size of each rank.
    pub max_num_seqs: u32,
    /// The duration of steps, and the number of adapters that can be loaded.
    pub timing: TimingModel,
    /// Whether each rank connects to [`Self::connector_socket`].
    pub has_connector: bool,
    /// How long the API waits before it writes an event, which then covers several tokens.
    pub stream_lag: Duration,
    /// How many KV event messages can be replayed.
    pub replay_capacity: usize,
}

impl ServerOptions {
    /// Returns where the server serves HTTP.
    pub fn http_socket(&self) -> PathBuf {
        format!("{}-http", self.socket_prefix).into()
    }

    /// Returns where a rank publishes its KV events.
    pub fn events_socket(&self, rank: usize) -> PathBuf {
        self.rank_socket("inproc-events", "_dp", rank)
    }

    /// Returns where a rank replays its KV events.
    pub fn replay_socket(&self, rank: usize) -> PathBuf {
        self.rank_socket("inproc-replay", "_dp", rank)
    }

    /// Returns where a rank expects the node.
    pub fn connector_socket(&self, rank: usize) -> PathBuf {
        self.rank_socket("connector", ".", rank)
    }

    fn rank_socket(&self, name: &str, separator: &str, rank: usize) -> PathBuf {
        let prefix = &self.socket_prefix;
        match rank {
            0 => format!("{prefix}-{name}").into(),
            _ => format!("{prefix}-{name}{separator}{rank}").into(),
        }
    }
}
