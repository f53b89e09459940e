//! The supported server protocols.

use std::str::FromStr;

/// The HTTP API of a remote engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{}", self.label())]
pub enum EngineProtocol {
    /// vLLM: `/v1/completions` with token IDs in requests and responses.
    Vllm,
    /// SGLang: `/generate` with token IDs in requests and responses.
    Sglang,
    /// TensorRT-LLM: `/v1/completions` with token IDs in requests and responses.
    Trtllm,
    /// llama.cpp: `/completion` with token IDs. Multi-token characters are retokenized locally.
    LlamaCpp,
    /// Any OpenAI-compatible `/v1/completions` server. Exchanges text, which is tokenized locally.
    OpenAi,
}

impl EngineProtocol {
    /// The name used in settings and metric labels.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
            Self::Trtllm => "trtllm",
            Self::LlamaCpp => "llama.cpp",
            Self::OpenAi => "openai",
        }
    }

    /// Whether such a server can publish its KV events over ZeroMQ.
    pub const fn supports_zmq_kv_events(self) -> bool {
        matches!(self, Self::Vllm | Self::Sglang)
    }
}

impl FromStr for EngineProtocol {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = [
            Self::Vllm,
            Self::Sglang,
            Self::Trtllm,
            Self::LlamaCpp,
            Self::OpenAi,
        ];
        all.into_iter()
            .find(|protocol| protocol.label() == text)
            .ok_or_else(|| format!("unknown engine protocol {text:?}"))
    }
}
