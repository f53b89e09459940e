//! The fields of the endpoints that respond with the probabilities of labels:
//! `POST /generative_scoring`, `POST /v1/decisions` and `POST /v1/systemone`.
//!
//! The engine validates the members of a question. It reads them only as text, and refuses any that
//! it does not know.

use serde_json::Value;

use super::fields::{ForwardedFields, MEDIA_LIST_FIELDS, is_batch_of};
use super::pooling_input::MAX_POOLING_INPUTS;
use crate::chat::request::template_params::parse_template_kwargs;
use crate::chat::validate::field_reader::FieldReader;
use crate::chat::validate::{ValidationError, invalid_value};

/// Maximum questions in one request, as in vLLM's `/v1/decisions`.
const MAX_QUESTIONS: usize = 200;

pub(super) fn parse_scoring(fields: &mut FieldReader) -> Result<ForwardedFields, ValidationError> {
    let is_prompt = |value: &Value| value.is_string() || is_token_list(value);
    let mut forwarded = ForwardedFields::default();

    let rule = "must be a string or a list of token IDs";
    forwarded.insert("query", take_valid(fields, "query", is_prompt, rule)?);

    let rule = format!("must be a list of 1 to {MAX_POOLING_INPUTS} strings or lists of token IDs");
    let items = take_valid(fields, "items", |items| is_batch_of(items, is_prompt), rule)?;
    forwarded.insert("items", items);

    let rule = format!("must be a list of 1 to {MAX_POOLING_INPUTS} token IDs");
    let are_labels = |ids: &Value| is_batch_of(ids, Value::is_u64);
    let labels = take_valid(fields, "label_token_ids", are_labels, rule)?;
    forwarded.insert("label_token_ids", labels);

    for name in ["apply_softmax", "item_first", "add_special_tokens"] {
        if let Some(flag) = fields.boolean(name)? {
            forwarded.insert(name, flag);
        }
    }
    Ok(forwarded)
}

pub(super) fn parse_decisions(
    fields: &mut FieldReader,
) -> Result<ForwardedFields, ValidationError> {
    let rule = format!("must be a list of 1 to {MAX_QUESTIONS} questions");
    let mut forwarded =
        take_questions(fields, |questions| questions.as_array().map(Vec::len), rule)?;

    let is_part = |part: &Value| part["type"] == "input_text";
    let is_message = |message: &Value| is_text_or_list(&message["content"], is_part);
    let is_input = |input: &Value| is_text_or_list(input, is_message);
    let rule = "must be a string, or a list of messages that contain only text";
    forwarded.insert("input", take_valid(fields, "input", is_input, rule)?);
    Ok(forwarded)
}

pub(super) fn parse_structured_decisions(
    fields: &mut FieldReader,
) -> Result<ForwardedFields, ValidationError> {
    let rule = format!("must be an object of 1 to {MAX_QUESTIONS} questions");
    let count = |questions: &Value| questions.as_object().map(|members| members.len());
    let mut forwarded = take_questions(fields, count, rule)?;

    let state = fields.is_null("state").then_some(Value::Null);
    let state = state.or_else(|| fields.take("state"));
    let missing = || ValidationError::Missing("state".to_owned());
    forwarded.insert("state", state.ok_or_else(missing)?);
    if let Some(text) = fields.string("instructions")? {
        forwarded.insert("instructions", text);
    }

    // The engine would fetch any other URL itself, from its network or its file system.
    let is_inline = |url: &Value| url.as_str().is_some_and(|url| url.starts_with("data:"));
    for name in MEDIA_LIST_FIELDS {
        let Some(urls) = fields.list(name)? else {
            continue;
        };
        if !urls.iter().all(is_inline) {
            return Err(invalid_value(name, "must be a list of data: URLs"));
        }
        forwarded.has_media |= !urls.is_empty();
        forwarded.insert(name, urls);
    }

    let kwargs = parse_template_kwargs(fields)?;
    if !kwargs.is_null() {
        forwarded.insert("chat_template_kwargs", kwargs);
    }
    Ok(forwarded)
}

/// Takes the fields that both forms of decisions have.
fn take_questions(
    fields: &mut FieldReader,
    count: impl Fn(&Value) -> Option<usize>,
    rule: String,
) -> Result<ForwardedFields, ValidationError> {
    if fields
        .object("read_kwargs")?
        .is_some_and(|kwargs| kwargs.unread().next().is_some())
    {
        return Err(ValidationError::Unsupported {
            param: "read_kwargs".to_owned(),
            hint: ": it controls engine internals, so remove it",
        });
    }

    let mut forwarded = ForwardedFields::default();
    let is_valid = |questions: &Value| matches!(count(questions), Some(1..=MAX_QUESTIONS));
    forwarded.insert(
        "questions",
        take_valid(fields, "questions", is_valid, rule)?,
    );
    if let Some(flag) = fields.boolean("joint")? {
        forwarded.insert("joint", flag);
    }
    Ok(forwarded)
}

fn take_valid(
    fields: &mut FieldReader,
    name: &str,
    is_valid: impl Fn(&Value) -> bool,
    rule: impl Into<String>,
) -> Result<Value, ValidationError> {
    match fields.take(name) {
        Some(value) if is_valid(&value) => Ok(value),
        Some(_) => Err(fields.invalid(name, rule)),
        None => Err(ValidationError::Missing(name.to_owned())),
    }
}

fn is_token_list(value: &Value) -> bool {
    let ids = value.as_array();
    ids.is_some_and(|ids| ids.iter().all(Value::is_u64))
}

fn is_text_or_list(value: &Value, is_item: impl Fn(&Value) -> bool) -> bool {
    let items = value.as_array();
    value.is_string() || items.is_some_and(|items| items.iter().all(is_item))
}
