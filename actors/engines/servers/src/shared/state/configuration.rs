//! Digests the engine settings with which the same weights give different output.
//!
//! The engine's release, device and parallel sizes are left out, so that mixed fleets fail over.

use serde_json::Value;
use starling_protocol::model::hash_fields;

/// The settings of vLLM and SGLang that are part of the model version. With dashes for underscores,
/// they are also the names of the flags.
pub(crate) const MODEL_SETTINGS: [&str; 6] = [
    "disable_sliding_window",
    "dtype",
    "hf_overrides",
    "json_model_override_args",
    "kv_cache_dtype",
    "quantization",
];

/// Digests the [`MODEL_SETTINGS`] in the object `settings`. Empty if all have their defaults.
pub(crate) fn digest(settings: &Value) -> String {
    let describe = |name: &&str| Some(format!("{name}={}", normalize(&settings[name])?));
    let fields: Vec<_> = MODEL_SETTINGS.iter().filter_map(describe).collect();
    if fields.is_empty() {
        return String::new();
    }
    format!("{:012x}", hash_fields(fields) >> 80)
}

/// Returns one spelling for equal values, or `None` for a default.
fn normalize(value: &Value) -> Option<String> {
    let mut value = match value.as_str() {
        Some(text) => text
            .parse()
            .unwrap_or_else(|_| text.trim_start_matches("torch.").into()),
        None => value.clone(),
    };
    value.sort_all_objects();

    let text = value.to_string();
    (!matches!(&*text, "null" | "false" | "{}" | "\"auto\"")).then_some(text)
}
