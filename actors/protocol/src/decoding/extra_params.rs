//! Sampling parameters that only one kind of engine implements. They are forwarded unchanged, and
//! other engines reject them by name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Parameter names, each with the JSON value that has no effect.
pub type ParamTable = &'static [(&'static str, &'static str)];

/// Parameters that are forwarded to vLLM.
pub const VLLM_PARAMS: ParamTable = &[
    (ALLOWED_TOKEN_IDS, "null"),
    ("bad_words", "[]"),
    (LOGPROB_TOKEN_IDS, "[]"),
    ("repetition_detection", "{}"),
    ("thinking_token_budget", "-1"),
    ("vllm_xargs", "{}"),
    ("watermarking", "null"),
];

const ALLOWED_TOKEN_IDS: &str = "allowed_token_ids";

/// The parameters that are lists of token IDs.
pub const TOKEN_ID_PARAMS: ParamTable = &[(ALLOWED_TOKEN_IDS, "null"), (LOGPROB_TOKEN_IDS, "[]")];

/// Replaces the top logprobs with those of the listed tokens.
pub const LOGPROB_TOKEN_IDS: &str = "logprob_token_ids";

/// Parameters that are forwarded to llama.cpp.
pub const LLAMA_CPP_PARAMS: ParamTable = &[
    ("dry_allowed_length", "2"),
    ("dry_base", "1.75"),
    ("dry_multiplier", "0"),
    ("dry_penalty_last_n", "-1"),
    ("dry_sequence_breakers", r#"["\n", ":", "\"", "*"]"#),
    ("dynatemp_exponent", "1"),
    ("dynatemp_range", "0"),
    ("mirostat", "0"),
    ("mirostat_eta", "0.1"),
    ("mirostat_tau", "5"),
    ("repeat_last_n", "-1"),
    ("samplers", "null"),
    ("top_n_sigma", "-1"),
    ("typical_p", "1"),
    ("xtc_probability", "0"),
    ("xtc_threshold", "0.1"),
];

/// Returns the entries of all tables.
pub fn all_params() -> impl Iterator<Item = (&'static str, &'static str)> {
    VLLM_PARAMS.iter().chain(LLAMA_CPP_PARAMS).copied()
}

/// The engine-specific parameters of one request, as JSON text by name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtraParams(BTreeMap<String, String>);

impl ExtraParams {
    /// Sets one of [`all_params`].
    pub fn insert(&mut self, name: &str, value: &Value) {
        self.0.insert(name.to_owned(), value.to_string());
    }

    /// Whether the request sets `name`.
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// Whether the request sets no parameter.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Total size of the values in bytes.
    pub fn json_bytes(&self) -> usize {
        self.0.values().map(String::len).sum()
    }

    /// Returns a parameter that is set but missing from `supported`.
    pub fn find_unsupported(&self, supported: ParamTable) -> Option<&'static str> {
        all_params()
            .find(|param| self.contains(param.0) && !supported.contains(param))
            .map(|(name, _)| name)
    }

    /// Returns the values of the parameters in `table` that are set.
    pub fn values(&self, table: ParamTable) -> impl Iterator<Item = (&'static str, Value)> {
        table
            .iter()
            .filter_map(|(name, _)| Some((*name, self.0.get(*name)?.parse().ok()?)))
    }
}
