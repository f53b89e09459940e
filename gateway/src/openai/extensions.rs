//! Parses vLLM's and Dynamo's extensions to chat and text completion requests.

use starling_protocol::extra_params::{self, ExtraParams};

use super::field_policy::{ENGINE_INTERNAL_FIELDS, equals_json};
use super::field_reader::FieldReader;
use super::validate::{MAX_TOP_LOGPROBS, ValidationError, invalid_value};
use crate::limits::{MAX_PRIORITY, MIN_PRIORITY};
use crate::postprocess::OutputOptions;
use crate::preprocess::prompt_options::{PromptOptions, Truncation, TruncationSide};

/// Enough for `allowed_token_ids` to list most of a vocabulary.
const MAX_EXTRA_PARAM_BYTES: usize = 1 << 20;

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

/// Takes Dynamo's `nvext` and returns the priority in its `agent_hints`, converted to vLLM's scale.
/// Dynamo serves higher values first and does not limit them.
pub fn parse_priority_hint(fields: &mut FieldReader) -> Result<Option<i32>, ValidationError> {
    let Some(mut nvext) = fields.object("nvext")? else {
        return Ok(None);
    };
    let hints = nvext.object("agent_hints")?;
    nvext.finish(&[])?;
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
