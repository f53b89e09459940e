//! What the I/O tasks of one rank have in common: the server's settings, and the channels for their
//! [messages](super::messages) that outlive a restart of the worker.

use std::sync::Arc;

use starling_kv::hash::HashSeed;
use starling_protocol::codec::CodecProbe;
use starling_protocol::model::LoraAdapters;
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::sync::{Mutex, watch};

use crate::engine::messages::{PhaseRequest, Traffic, WeightsCheck};
use crate::engine::parse_queue::ParseQueue;
use crate::shared::api::ServerKind;
use crate::shared::api::metadata::ServerMetadata;
use crate::shared::checkpoint_identity::CheckpointSource;
use crate::shared::http::HttpClient;
use crate::shared::options::ServerOptions;
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::state::relayed_metrics::Scrape;

/// The codec probes of a tokenizer, and the Unix minute in which they were built. Building them loads
/// the tokenizer again, so all servers of a model share them. They expire because a chat template
/// may print the date.
pub(crate) type ProbeCache = Mutex<Option<(u64, Vec<CodecProbe>)>>;

/// One data-parallel rank of a server. Outlives the restarts of its worker.
pub(crate) struct TaskContext {
    pub(crate) kind: ServerKind,
    pub(crate) client: Arc<HttpClient>,
    pub(crate) codec: Arc<TextCodec>,
    pub(crate) bundle: Arc<TokenizerBundle>,
    pub(crate) probes: Arc<ProbeCache>,
    /// Seed of the KV block hashes for requests without a cache salt.
    pub(crate) hash_seed: HashSeed,
    pub(crate) options: ServerOptions,
    /// What the server reported when the model was loaded.
    pub(crate) expected: ServerMetadata,
    pub(crate) checkpoint: CheckpointSource,
    /// Has a receiver only while the worker's health checks run.
    pub(crate) health_check_trigger: watch::Sender<()>,
    /// Sent by the server's control.
    pub(crate) phase_request: watch::Sender<PhaseRequest>,
    /// Sent by the engine.
    pub(crate) traffic: watch::Sender<Traffic>,
    /// Sent by the health check.
    pub(crate) weights_check: watch::Sender<WeightsCheck>,
    /// The digests of the loaded LoRA adapters, by name. Sent by the health check.
    pub(crate) adapter_digests: watch::Sender<LoraAdapters>,
    /// The server's latest `/metrics`, unless it is down. Sent by the health check.
    pub(crate) metrics: watch::Sender<Option<Scrape>>,
    pub(crate) parse_queue: Arc<ParseQueue>,
}

impl TaskContext {
    /// Requests an immediate health check.
    pub(crate) fn trigger_health_check(&self) {
        self.health_check_trigger.send_replace(());
    }

    /// Notifies the node that it must start again to serve the server's model.
    pub(crate) fn report_replacement(&self, reason: impl std::fmt::Display) {
        let reason = self.describe_error(reason);
        self.options.replaced.send_replace(Some(reason));
    }

    /// Returns the largest size of a prompt's token IDs as JSON. vLLM repeats them in its response.
    pub(crate) fn max_prompt_json_bytes(&self) -> usize {
        self.expected.context_length.unwrap_or(0) as usize * "999999, ".len()
    }

    /// Prefixes `error` with the server's kind and URL.
    pub(crate) fn describe_error(&self, error: impl std::fmt::Display) -> String {
        format!("{} at {}: {error}", self.kind, self.options.url)
    }
}
