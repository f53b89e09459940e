//! The supported server protocols.

use strum::{Display, EnumString, IntoStaticStr};

/// The HTTP API of a remote engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, EnumString, IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum EngineProtocol {
    /// vLLM: `/v1/completions` with token IDs in requests and responses.
    Vllm,
    /// SGLang: `/generate` with token IDs in requests and responses.
    Sglang,
    /// TensorRT-LLM: `/v1/completions` with token IDs in requests and responses.
    Trtllm,
    /// llama.cpp: `/completion` with token IDs. Multi-token characters are retokenized locally.
    #[strum(serialize = "llama.cpp")]
    LlamaCpp,
    /// Any OpenAI-compatible `/v1/completions` server. Exchanges text, which is tokenized locally.
    OpenAi,
}

impl EngineProtocol {
    /// The name used in settings and metric labels.
    pub fn label(self) -> &'static str {
        self.into()
    }

    /// Whether such a server can publish its KV events over ZeroMQ.
    pub const fn supports_zmq_kv_events(self) -> bool {
        matches!(self, Self::Vllm | Self::Sglang)
    }
}
