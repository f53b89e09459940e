//! Encodes and decodes the JSON fields that several protocols share.

use super::types::End;
use serde_json::Value;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_engine::SequenceFault;
use starling_engine::SequenceRequest;
use starling_protocol::sampling::SampledToken;

/// The salt by which a server keeps the cache of one seed apart. It names the seed, so that the server's events can be read.
pub(crate) fn salt(request: &SequenceRequest, seed: HashSeed) -> Option<String> {
    (request.hash_seed != seed).then(|| format!("{SALT}{:032x}", request.hash_seed.0))
}

const SALT: &str = "starling-";

/// The seed that a salt of ours names.
pub(crate) fn seed_of(salt: &str) -> Option<HashSeed> {
    let digits = salt.strip_prefix(SALT).filter(|digits| digits.len() == 32)?;
    u128::from_str_radix(digits, 16).ok().map(HashSeed)
}

/// `tokens_min` counts the answer from its beginning, of which some may be in the prompt.
pub(super) fn tokens_min(request: &SequenceRequest) -> u32 {
    request.stop.tokens_min.saturating_sub(request.answered).min(request.stop.tokens_max)
}

/// A seed that a server takes: 63 bits, none for a greedy answer, which draws nothing.
pub(super) fn draw_seed(request: &SequenceRequest) -> Option<u64> {
    // A continued answer must not draw again what its beginning drew.
    let seed = request.sampling.seed.wrapping_add(u64::from(request.answered).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    (request.sampling.temperature > 0.0).then_some(seed & (u64::MAX >> 1))
}

/// A token id.
pub(super) fn token(value: &Value) -> Result<TokenId, String> {
    let id = value.as_u64().and_then(|id| TokenId::try_from(id).ok());
    id.ok_or_else(|| format!("{value} is no token id"))
}

/// A list of token ids.
pub(super) fn tokens(value: &Value) -> Result<Vec<TokenId>, String> {
    let list = value.as_array().ok_or_else(|| "a list of token ids is missing".to_owned())?;
    list.iter().map(token).collect()
}

pub(super) fn plain(ids: &[TokenId]) -> Vec<SampledToken> {
    ids.iter().map(|id| SampledToken { id: *id, logprob: None, top: Vec::new() }).collect()
}

/// A count.
pub(super) fn count(value: &Value) -> Option<u32> {
    value.as_u64().map(|count| u32::try_from(count).unwrap_or(u32::MAX))
}

/// What a server says of a fault, however it wraps it; at most 300 characters.
pub(crate) fn message(value: &Value) -> Option<String> {
    let error = &value["error"];
    let text = [&error["message"], error, &value["message"], &value["detail"]].into_iter().find_map(Value::as_str);
    let text = text.map(str::to_owned).or_else(|| value["detail"].is_array().then(|| value["detail"].to_string()));
    text.map(|text| text.chars().take(300).collect())
}

/// An event that says that the answer failed.
pub(super) fn fault(value: &Value) -> Option<End> {
    let error = value.get("error").filter(|error| !error.is_null())?;
    let said = message(value).unwrap_or_else(|| "the server failed".to_owned());
    let code = error["code"].as_u64().or_else(|| value["code"].as_u64());
    Some(End::Fault(match code {
        Some(400 | 413 | 422) => SequenceFault::Refused(said),
        Some(429 | 503) => SequenceFault::Busy(said),
        _ => SequenceFault::Gone(said),
    }))
}
