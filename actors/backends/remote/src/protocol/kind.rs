//! The supported server protocols.

use std::fmt;
use std::str::FromStr;

/// What the server speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    /// vLLM: `/v1/completions` with token ids both ways.
    Vllm,
    /// SGLang: `/generate` with token ids both ways.
    Sglang,
    /// llama.cpp's server: `/completion` with token ids both ways, but for characters that are written in several tokens.
    LlamaCpp,
    /// Any server with `/v1/completions`: text both ways, so tokens are those of the model's own tokenizer.
    OpenAi,
}

impl Dialect {
    /// The word for it, as in the settings.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
            Self::LlamaCpp => "llama.cpp",
            Self::OpenAi => "openai",
        }
    }

    /// Whether such a server can publish its KV events.
    #[must_use]
    pub const fn has_events(self) -> bool {
        matches!(self, Self::Vllm | Self::Sglang)
    }
}

impl fmt::Display for Dialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.label())
    }
}

impl FromStr for Dialect {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = [Self::Vllm, Self::Sglang, Self::LlamaCpp, Self::OpenAi];
        all.into_iter().find(|dialect| dialect.label() == text).ok_or_else(|| format!("{text:?} is no dialect"))
    }
}
