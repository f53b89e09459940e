//! Parses `stop`, `stop_token_ids` and `logit_bias`.

use itertools::Itertools;
use serde_json::Value;
use starling_ids::TokenId;

use crate::chat::validate::field_reader::{FieldReader, parse_integer, parse_number, type_error};
use crate::chat::validate::{
    MAX_LOGIT_BIAS_ENTRIES, MAX_STOP_BYTES, MAX_STOP_STRINGS, MAX_STOP_TOKENS, ValidationError,
    invalid_value,
};

/// Invalid keys listed in one error message.
const MAX_LISTED_KEYS: usize = 8;

pub(super) fn parse_stop_strings(fields: &mut FieldReader) -> Result<Vec<String>, ValidationError> {
    let items = match fields.take("stop") {
        None => return Ok(Vec::new()),
        Some(text @ Value::String(_)) => vec![text],
        Some(Value::Array(items)) => items,
        Some(other) => return Err(type_error("stop", "a string or a list of strings", &other)),
    };
    let count = items.len();
    if count > MAX_STOP_STRINGS {
        let rule = format!("may contain at most {MAX_STOP_STRINGS} strings, not {count}");
        return Err(invalid_value("stop", rule));
    }
    let parse_entry = |(index, item): (usize, Value)| match item {
        Value::String(text) if (1..=MAX_STOP_BYTES).contains(&text.len()) => Ok(text),
        Value::String(text) => {
            let length = text.len();
            let rule = format!("strings must have 1 to {MAX_STOP_BYTES} bytes, not {length}");
            Err(invalid_value("stop", rule))
        }
        other => Err(type_error(&format!("stop[{index}]"), "a string", &other)),
    };
    items.into_iter().enumerate().map(parse_entry).collect()
}

pub(super) fn parse_logit_bias(
    fields: &mut FieldReader,
) -> Result<Vec<(TokenId, f32)>, ValidationError> {
    let map = match fields.take("logit_bias") {
        None => return Ok(Vec::new()),
        Some(Value::Object(map)) => map,
        Some(other) => {
            let expected = "an object of token ids and biases";
            return Err(type_error("logit_bias", expected, &other));
        }
    };
    if map.len() > MAX_LOGIT_BIAS_ENTRIES {
        let rule = format!("may contain at most {MAX_LOGIT_BIAS_ENTRIES} tokens");
        return Err(invalid_value("logit_bias", rule));
    }

    let parse_entry = |(key, value): (&String, &Value)| {
        let id = key.parse::<TokenId>().map_err(|_| {
            let invalid = map.keys().filter(|key| key.parse::<TokenId>().is_err());
            let listed = invalid
                .take(MAX_LISTED_KEYS)
                .map(|key| format!("`{key:.40}`"))
                .join(", ");
            invalid_value(
                "logit_bias",
                format!("keys must be token ids, not {listed}"),
            )
        })?;
        Ok((id, parse_number("logit_bias", value, -100.0, 100.0)?))
    };

    map.iter().map(parse_entry).collect()
}

pub(super) fn parse_stop_token_ids(
    fields: &mut FieldReader,
) -> Result<Vec<TokenId>, ValidationError> {
    const FIELD: &str = "stop_token_ids";
    let items = fields.list(FIELD)?.unwrap_or_default();
    let count = items.len();
    if count > MAX_STOP_TOKENS {
        let rule = format!("may contain at most {MAX_STOP_TOKENS} tokens, not {count}");
        return Err(invalid_value(FIELD, rule));
    }
    items.iter().map(|id| parse_token_id(FIELD, id)).collect()
}

pub(super) fn parse_token_id(param: &str, value: &Value) -> Result<TokenId, ValidationError> {
    parse_integer(param, value, 0, i64::from(u32::MAX)).map(|id| id as TokenId)
}
