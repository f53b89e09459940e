//! Parses vLLM's and Dynamo's extensions to chat and text completion requests.

use std::sync::LazyLock;

use serde_json::json;
use starling_protocol::extra_params::{self, ExtraParams};

use crate::chat::parse::OutputOptions;
use crate::chat::render::prompt_options::{PromptOptions, Truncation, TruncationSide};
use crate::chat::validate::field_policy::{ENGINE_INTERNAL_FIELDS, equals_json};
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::{MAX_TOP_LOGPROBS, ValidationError, invalid_value};
use crate::limits::{MAX_PRIORITY, MIN_PRIORITY};

/// The reasoning budget, which only vLLM enforces.
pub(crate) const REASONING_BUDGET_FIELD: &str = "thinking_token_budget";

/// The extra parameters of all servers.
pub(crate) static EXTRA_PARAMS: LazyLock<Vec<(&str, &str)>> =
    LazyLock::new(|| extra_params::all_params().collect());

/// Enough for `allowed_token_ids` to list most of a vocabulary.
const MAX_EXTRA_PARAM_BYTES: usize = 1 << 20;

/// The fields of `nvext` that are also top-level fields.
const NVEXT_SYNONYMS: [&str; 9] = [
    "cache_salt",
    "ignore_eos",
    "top_k",
    "min_p",
    "repetition_penalty",
    "guided_json",
    "guided_regex",
    "guided_choice",
    "guided_grammar",
];
/// The fields of `nvext` that would change the response or its worker, with a hint each.
const UNSUPPORTED_NVEXT_FIELDS: [(&str, &str); 9] = [
    ("greed_sampling", ": set `temperature` to 0"),
    ("use_raw_prompt", ": use /v1/completions"),
    ("token_data", ": send the token IDs to /v1/completions"),
    ("extra_fields", ""),
    ("backend_instance_id", USE_ROUTING_HEADERS),
    ("prefill_worker_id", USE_ROUTING_HEADERS),
    ("decode_worker_id", USE_ROUTING_HEADERS),
    ("dp_rank", USE_ROUTING_HEADERS),
    ("routing_constraints", USE_ROUTING_HEADERS),
];
const USE_ROUTING_HEADERS: &str = ": use the routing headers";

/// Parses the fields that change the prompt after tokenization.
pub fn parse_prompt_options(fields: &mut FieldReader) -> Result<PromptOptions, ValidationError> {
    const FIELD: &str = "truncate_prompt_tokens";
    let truncation = match fields.integer(FIELD, -1, i64::MAX)? {
        None => None,
        Some(-1) => Some(Truncation::ToContext),
        Some(0) => return Err(invalid_value(FIELD, "must be positive or -1")),
        Some(tokens) => Some(Truncation::ToLength(tokens as usize)),
    };
    let side = match fields.string("truncation_side")?.as_deref() {
        None => TruncationSide::AfterBos,
        Some("left") => TruncationSide::Left,
        Some("right") => TruncationSide::Right,
        Some(_) => return Err(invalid_value("truncation_side", "must be left or right")),
    };
    Ok(PromptOptions {
        add_special_tokens: fields.boolean("add_special_tokens")?,
        truncation,
        side,
    })
}

/// Parses the fields that select what the response contains.
pub fn parse_output_options(
    fields: &mut FieldReader,
    streaming: bool,
) -> Result<OutputOptions, ValidationError> {
    let prompt_logprobs = fields.integer("prompt_logprobs", 0, MAX_TOP_LOGPROBS as i64)?;
    if streaming && prompt_logprobs.is_some_and(|count| count > 0) {
        return Err(invalid_value(
            "prompt_logprobs",
            "needs `stream` to be false",
        ));
    }

    let hide_reasoning = fields.boolean("include_reasoning")? == Some(false);
    let mut flag = |field| fields.boolean(field).map(Option::unwrap_or_default);
    Ok(OutputOptions {
        echo: flag("echo")?,
        prompt_logprobs: prompt_logprobs
            .filter(|_| !streaming)
            .map(|count| count as u8),
        token_ids: flag("return_token_ids")?,
        prompt_text: flag("return_prompt_text")?,
        tokens_as_ids: flag("return_tokens_as_token_ids")?,
        // `no_stop_trim` is SGLang's name.
        include_stop: flag("include_stop_str_in_output")? | flag("no_stop_trim")?,
        hide_reasoning,
        ..OutputOptions::default()
    })
}

/// Moves the members of a chat's `reasoning` object, which SGLang and OpenRouter take, and the budget
/// in its `thinking` object, to the top-level fields that mean the same.
pub fn adopt_reasoning_options(fields: &mut FieldReader) -> Result<(), ValidationError> {
    if fields.peek("thinking").is_object() {
        let mut thinking = FieldReader::new("thinking", fields.peek("thinking").clone())?;
        fields.adopt(REASONING_BUDGET_FIELD, &mut thinking, "budget_tokens")?;
    }

    let Some(mut reasoning) = fields.object("reasoning")? else {
        return Ok(());
    };
    fields.adopt("reasoning_effort", &mut reasoning, "effort")?;
    fields.adopt("thinking", &mut reasoning, "enabled")?;

    // A budget alone turns reasoning on.
    let has_switch =
        !fields.peek("thinking").is_null() || !fields.peek("reasoning_effort").is_null();
    let is_enabled = (!has_switch && !reasoning.peek("max_tokens").is_null()).then_some(true);
    fields.adopt(REASONING_BUDGET_FIELD, &mut reasoning, "max_tokens")?;

    let is_included = reasoning
        .boolean("exclude")?
        .map(|is_excluded| !is_excluded);
    let implied = json!({"max_tokens": is_enabled, "exclude": is_included});
    let mut implied = FieldReader::new("reasoning", implied)?;
    fields.adopt("thinking", &mut implied, "max_tokens")?;
    fields.adopt("include_reasoning", &mut implied, "exclude")?;
    reasoning.finish(&[])
}

/// Returns whether a chat sets its reasoning budget in a field that is defined as a limit. The
/// budgets in `thinking` and `reasoning` are targets.
pub(super) fn has_reasoning_limit(fields: &FieldReader) -> bool {
    !fields.peek(REASONING_BUDGET_FIELD).is_null()
        || !fields.peek("nvext")["max_thinking_tokens"].is_null()
}

/// Takes Dynamo's `nvext`, and moves its members to the top-level fields that mean the same.
///
/// Returns the priority in its `agent_hints`, converted to vLLM's scale. Dynamo serves higher values
/// first and does not limit them.
pub fn parse_nvext(fields: &mut FieldReader) -> Result<Option<i32>, ValidationError> {
    let Some(mut nvext) = fields.object("nvext")? else {
        return Ok(None);
    };
    for name in NVEXT_SYNONYMS {
        fields.adopt(name, &mut nvext, name)?;
    }
    fields.adopt(REASONING_BUDGET_FIELD, &mut nvext, "max_thinking_tokens")?;
    for (name, _) in UNSUPPORTED_NVEXT_FIELDS {
        if *nvext.peek(name) == false {
            nvext.take(name);
        }
    }

    let hints = nvext.object("agent_hints")?;
    nvext.finish(&UNSUPPORTED_NVEXT_FIELDS)?;
    let Some(mut hints) = hints else {
        return Ok(None);
    };

    let hint = hints.integer("priority", i32::MIN.into(), i32::MAX.into())?;
    hints.finish(&[])?;
    Ok(hint.map(|hint| (-hint).clamp(MIN_PRIORITY.into(), MAX_PRIORITY.into()) as i32))
}

/// Takes the engine-specific parameters that have an effect. The engine validates their values.
pub fn parse_extra_params(fields: &mut FieldReader) -> Result<ExtraParams, ValidationError> {
    let mut extra = ExtraParams::default();
    for (name, neutral) in extra_params::all_params() {
        let Some(value) = fields
            .take(name)
            .filter(|value| !equals_json(value, neutral))
        else {
            continue;
        };

        // vLLM also reads its KV cache settings from `vllm_xargs`.
        let mut keys = value.as_object().into_iter().flat_map(|map| map.keys());
        if let Some(key) = keys
            .find(|key| key.starts_with("kv_") || ENGINE_INTERNAL_FIELDS.contains(&key.as_str()))
        {
            return Err(invalid_value(
                format!("{name}.{key:.100}"),
                "controls engine internals, so remove it",
            ));
        }

        extra.insert(name, &value);
        if extra.json_bytes() > MAX_EXTRA_PARAM_BYTES {
            let rule = format!("exceeds the limit of {MAX_EXTRA_PARAM_BYTES} bytes");
            return Err(invalid_value(name, rule));
        }
    }

    Ok(extra)
}

pub(super) fn remove_extra_param(extra: &mut ExtraParams, name: &str) {
    let all = std::mem::take(extra);
    for (other, value) in all
        .values(&EXTRA_PARAMS)
        .filter(|(other, _)| *other != name)
    {
        extra.insert(other, &value);
    }
}
