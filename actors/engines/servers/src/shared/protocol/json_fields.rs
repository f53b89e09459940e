//! Encodes and decodes the JSON fields that several protocols share.

use serde_json::{Value, json};
use starling_engine::{SequenceError, SequenceRequest};
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_protocol::sampling::SampledToken;

use super::types::{FieldPath, ResponseChunk, ResponseError, ResponseParser};

/// Leaves room in an event for 3,072 routed experts per token, over all layers.
const ENTRIES_PER_EXPERT_ROW: usize = 128;

/// Returns a cache salt if the request's block hash seed differs from the model's default `seed`,
/// as it does for an isolated tenant or a LoRA adapter. The salt encodes the request's seed, so
/// that block hashes can be recomputed from the server's KV events.
pub(crate) fn cache_salt(request: &SequenceRequest, seed: HashSeed) -> Option<String> {
    (request.hash_seed != seed).then(|| format!("{SALT_PREFIX}{:032x}", request.hash_seed.0))
}

/// Returns a salt that encodes `seed` and matches only the blocks cached in `epoch`.
pub(crate) fn epoch_salt(seed: HashSeed, epoch: u64) -> String {
    format!("{SALT_PREFIX}{:032x}-{epoch:x}", seed.0)
}

const SALT_PREFIX: &str = "starling-";

/// Inverse of [`cache_salt`] and [`epoch_salt`]. Returns `None` for salts set by other clients.
pub(crate) fn seed_from_salt(salt: &str) -> Option<HashSeed> {
    let digits = salt
        .strip_prefix(SALT_PREFIX)?
        .split('-')
        .next()
        .filter(|digits| digits.len() == 32)?;
    u128::from_str_radix(digits, 16).ok().map(HashSeed)
}

/// Returns the field at `path`, which is created if necessary.
pub(crate) fn field_mut(body: &mut Value, path: FieldPath) -> &mut Value {
    path.iter().fold(body, |object, name| &mut object[name])
}

/// Sets the fields of the object `params` in `body`.
pub(crate) fn merge(body: &mut Value, params: Value) {
    if let (Value::Object(body), Value::Object(params)) = (body, params) {
        body.extend(params);
    }
}

/// Adds the sampling fields that all protocols share to the object `body`.
pub(crate) fn add_standard_sampling(body: &mut Value, request: &SequenceRequest, seed_field: &str) {
    let sampling = &request.sampling;
    body["temperature"] = json!(sampling.temperature);
    body["top_p"] = json!(sampling.top_p);
    body["presence_penalty"] = json!(sampling.presence_penalty);
    body["frequency_penalty"] = json!(sampling.frequency_penalty);
    if let Some(seed) = sampling_seed(request) {
        body[seed_field] = json!(seed);
    }
}

/// Adds the standard sampling fields and the extensions that vLLM, SGLang and TensorRT-LLM share.
pub(crate) fn add_extended_sampling(body: &mut Value, request: &SequenceRequest, seed_field: &str) {
    add_standard_sampling(body, request, seed_field);
    let sampling = &request.sampling;
    body["ignore_eos"] = json!(request.stop.ignore_eos);
    body["top_k"] = json!(sampling.top_k);
    body["min_p"] = json!(sampling.min_p);
    body["repetition_penalty"] = json!(sampling.repetition_penalty);
    if !sampling.logit_bias.is_empty() {
        body["logit_bias"] = logit_bias_object(&sampling.logit_bias);
    }
}

/// Returns the number of top logprobs to request. Servers use one count for prompt and output.
pub(crate) fn num_top_logprobs(request: &SequenceRequest) -> Option<u8> {
    request.logprobs.max(request.sampling.prompt_logprobs)
}

/// Returns how many logprobs the server reports for the prompt, counting the alternatives.
fn num_prompt_logprobs(request: &SequenceRequest) -> usize {
    let top = request
        .sampling
        .prompt_logprobs
        .and(num_top_logprobs(request));
    top.map_or(0, |top| request.prompt.len() * (usize::from(top) + 1))
}

/// Returns how many tokens and logprobs one event may hold. A cumulative event, or one that
/// coalesces a backlog, can span the whole output.
pub(crate) fn max_event_entries(request: &SequenceRequest) -> usize {
    let logprobs_per_token = num_top_logprobs(request).map_or(0, |top| usize::from(top) + 1);
    let max_tokens = request.stop.max_tokens as usize;
    let experts = request.sampling.routed_experts;
    let num_rows = experts.map_or(0, |_| request.prompt.len() + max_tokens);
    num_prompt_logprobs(request)
        + max_tokens * (1 + logprobs_per_token)
        + num_rows * ENTRIES_PER_EXPERT_ROW
}

/// Compares the number of tokens received with the count in `usage`, if there is one.
pub(crate) fn check_token_count(usage: &Value, received: usize) -> Result<(), ResponseError> {
    match parse_count(&usage["completion_tokens"]).map(|count| count as usize) {
        Some(reported) if reported != received => {
            Err(ResponseError::TokenCount { reported, received })
        }
        _ => Ok(()),
    }
}

/// Checks that the list `field` of `object`, if there is one, has `expected` entries.
pub(crate) fn check_list_length(
    object: &Value,
    field: &'static str,
    expected: usize,
) -> Result<(), ResponseError> {
    match object[field].as_array().map(Vec::len) {
        Some(actual) if actual != expected => Err(ResponseError::ListLength {
            field,
            expected,
            actual,
        }),
        _ => Ok(()),
    }
}

/// The minimum output length, less the output tokens that a resumed prompt already contains.
pub(crate) fn remaining_min_tokens(request: &SequenceRequest) -> u32 {
    let stop = &request.stop;
    let remaining = stop.min_tokens.saturating_sub(request.resumed_tokens);
    remaining.min(stop.max_tokens)
}

/// Returns the client's seed in 63 bits, or `None` if there is none or decoding is greedy.
fn sampling_seed(request: &SequenceRequest) -> Option<u64> {
    // The server restarts its RNG for a resumed request. Offset the seed so that it does not repeat
    // the random numbers used for the earlier output.
    let offset = u64::from(request.resumed_tokens).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let sampling = &request.sampling;
    let seed = sampling.seed.wrapping_add(offset);
    (sampling.temperature > 0.0 && !sampling.is_seed_generated).then_some(seed & (u64::MAX >> 1))
}

pub(crate) fn parse_token_id(value: &Value) -> Result<TokenId, ResponseError> {
    let id = value.as_u64().and_then(|id| TokenId::try_from(id).ok());
    id.ok_or_else(|| ResponseError::TokenId(Box::new(value.clone())))
}

pub(crate) fn parse_token_ids(value: &Value) -> Result<Vec<TokenId>, ResponseError> {
    let list = value.as_array().ok_or(ResponseError::TokenIdList)?;
    list.iter().map(parse_token_id).collect()
}

/// Like [`parse_token_ids`], but treats null as an empty list.
pub(crate) fn parse_optional_token_ids(value: &Value) -> Result<Vec<TokenId>, ResponseError> {
    match value {
        Value::Null => Ok(Vec::new()),
        list => parse_token_ids(list),
    }
}

pub(crate) fn without_logprobs(ids: Vec<TokenId>) -> Vec<SampledToken> {
    ids.into_iter()
        .map(SampledToken::without_logprobs)
        .collect()
}

/// Returns no items if `value` is not an array.
pub(crate) fn array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Encodes the logit bias as an object keyed by token ID.
fn logit_bias_object(logit_bias: &[(TokenId, f32)]) -> Value {
    let entries = logit_bias.iter().map(|(id, bias)| (id.to_string(), *bias));
    entries.collect()
}

pub(crate) fn parse_positive(value: &Value) -> Option<u32> {
    parse_count(value).filter(|count| *count > 0)
}

pub(crate) fn parse_text(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

pub(crate) fn parse_count(value: &Value) -> Option<u32> {
    Some(u32::try_from(value.as_u64()?).unwrap_or(u32::MAX))
}

/// Extracts the message from any known error envelope, truncated to 300 characters.
pub(crate) fn error_message(value: &Value) -> Option<String> {
    let error = &value["error"];
    let detail = &value["detail"];
    let candidates = [&error["message"], error, &value["message"], detail];
    let text = match candidates.into_iter().find_map(Value::as_str) {
        Some(text) => text.to_owned(),
        None if detail.is_array() => detail.to_string(),
        None => return None,
    };
    Some(text.chars().take(300).collect())
}

/// Classifies an error event by status code, and passes any other event to `parser`.
pub(crate) fn parse_event_or_error(
    parser: &mut dyn ResponseParser,
    value: &Value,
) -> Result<ResponseChunk, ResponseError> {
    let error = &value["error"];
    if error.is_null() {
        return parser.parse_event(value);
    }

    let reason = error_message(value).unwrap_or_else(|| "unknown server error".to_owned());
    let code = error["code"].as_u64().or_else(|| value["code"].as_u64());
    Ok(ResponseChunk::error(match classify_error(code, reason) {
        // See `attempt_log::without_details`.
        SequenceError::Busy(reason) => SequenceError::Busy(format!("error event: {reason}")),
        SequenceError::Unavailable(reason) => {
            SequenceError::Unavailable(format!("error event: {reason}"))
        }
        error => error,
    }))
}

pub(crate) fn classify_error(status: Option<u64>, reason: String) -> SequenceError {
    match status {
        Some(400 | 413 | 422) => SequenceError::Rejected(reason),
        // vLLM refuses requests during a pause that aborts or awaits the running ones.
        _ if reason.contains("Generation is paused") => SequenceError::Interrupted(reason),
        Some(429 | 503) => SequenceError::Busy(reason),
        _ => SequenceError::Unavailable(reason),
    }
}
