//! Writes a validated constraint and tools in the form of an engine's chat API.

use serde_json::{Value, json};
use starling_protocol::structured_output::schema::{self, Enforcement, JsonSchema};
use starling_protocol::structured_output::{
    Format, StructuredOutput, StructuredOutputError, ValueSyntax, conjunction, format_pattern,
    validate_unenforced, xgrammar,
};

use crate::chat::request::structured_output::{StructuredOutputParam, unenforceable};
use crate::chat::request::tools::{ToolChoice, ToolParams};
use crate::chat::validate::{ValidationError, invalid_value};
use crate::metrics::fallback::Fallback;

/// Keywords that a non-strict tool loses if it exceeds a limit.
const RELAXED_KEYWORDS: [&str; 7] = [
    "pattern",
    "minLength",
    "maxLength",
    "minItems",
    "maxItems",
    "minProperties",
    "maxProperties",
];

/// Returns the name and the value of the field that requests `param`.
pub(super) fn write_constraint(
    param: &StructuredOutputParam,
) -> Result<(&'static str, Value), ValidationError> {
    let invalid = || invalid_value(param.field, "is not a JSON schema");
    let parse = |text: &str| serde_json::from_str::<Value>(text).map_err(|_| invalid());
    let response_format = |schema: Value, is_strict: bool| {
        let json_schema = json!({"name": "response", "schema": schema, "strict": is_strict});
        (
            "response_format",
            json!({"type": "json_schema", "json_schema": json_schema}),
        )
    };

    check_keywords(param, |schema| {
        xgrammar::check_strict_or_defer(schema).map(drop)
    })?;

    let is_standard = param.field.starts_with("response_format");
    let options = match &param.constraint {
        StructuredOutput::Tag(tag) => {
            let schema = tag.as_json().ok_or_else(invalid)?;
            return Ok(response_format(parse(&schema.text)?, false));
        }
        StructuredOutput::Schema(text) if is_standard => {
            return Ok(response_format(parse(text)?, true));
        }
        StructuredOutput::Object if is_standard => {
            return Ok(("response_format", json!({"type": "json_object"})));
        }
        StructuredOutput::Schema(text) => json!({"json": parse(text)?}),
        StructuredOutput::Object => json!({"json_object": true}),
        StructuredOutput::Regex(pattern) => json!({"regex": pattern}),
        StructuredOutput::Choice(choices) => json!({"choice": choices}),
        StructuredOutput::Grammar(text) => json!({"grammar": text}),
    };
    Ok(("structured_outputs", options))
}

/// Fails if XGrammar would ignore a keyword of `param`, for an engine that may use no other backend.
pub(crate) fn check_for_xgrammar(param: &StructuredOutputParam) -> Result<(), ValidationError> {
    check_keywords(param, xgrammar::check_strict)
}

fn check_keywords(
    param: &StructuredOutputParam,
    check_schema: fn(&Value) -> Result<(), StructuredOutputError>,
) -> Result<(), ValidationError> {
    let result = match &param.constraint {
        StructuredOutput::Schema(text) => check_schema(&text.parse::<Value>().unwrap_or_default()),
        StructuredOutput::Grammar(text) => xgrammar::check_grammar(text),
        _ => Ok(()),
    };
    result.map_err(|error| unenforceable(param.field, &error))
}

/// Returns the definitions of the tools that the model sees.
///
/// The schemas that the request asks to enforce must be within the limits of a constraint, alone
/// and together. The others have wider limits, because most engines only write them into the prompt.
pub(super) fn write_tools(tools: ToolParams) -> Result<Vec<Value>, ValidationError> {
    let mut definitions = Vec::new();
    let mut declared = Vec::new();
    let mut enforced = Vec::new();

    let may_call = tools.disabled.is_empty();
    let entries = tools.definitions.into_iter().zip(tools.policies);
    for (index, (mut definition, policy)) in entries.chain(tools.disabled).enumerate() {
        // Engines know a named choice, but no list of allowed tools.
        if !policy.is_allowed && !matches!(tools.choice, ToolChoice::Named(_)) {
            continue;
        }

        let function = &mut definition["function"];
        let parameters = &mut function["parameters"];
        let is_callable = may_call && policy.is_allowed;
        let result = if is_callable && (policy.is_strict || tools.choice != ToolChoice::Auto) {
            enforced.push(definitions.len());
            limit_enforced(parameters, policy.is_strict)
        } else {
            relax_to_fit(parameters, validate_unenforced)
        };
        let field = format!("tools[{index}].function.parameters");
        result.map_err(|error| unenforceable(&field, &error))?;

        function["strict"] = policy.is_strict.into();
        declared.push(policy.declared);
        definitions.push(definition);
    }

    limit_together(&mut definitions, &enforced).map_err(|error| unenforceable("tools", &error))?;

    for (definition, declared) in definitions.iter_mut().zip(declared) {
        let function = &mut definition["function"];
        let names = declared.names.into_iter().filter(|name| !name.is_empty());
        *function = names.map(|name| (name, function[name].take())).collect();
        if let Some(is_deferred) = declared.defer_loading {
            function["defer_loading"] = is_deferred.into();
        }
    }
    Ok(definitions)
}

/// Checks an enforced schema, after relaxing it if that is necessary and allowed.
fn limit_enforced(parameters: &mut Value, is_strict: bool) -> Result<(), StructuredOutputError> {
    let check = |parameters: &Value| StructuredOutput::from(to_format(parameters)).validate();

    schema::remove_unreachable_bounds(parameters);
    if is_strict {
        format_pattern::remove_replaced_formats(parameters);
        check(parameters)?;
        conjunction::require_tags(parameters);
        return xgrammar::check_strict(parameters);
    }
    relax_to_fit(parameters, check)
}

/// Checks the tools at the indices `enforced` as one constraint, and relaxes the non-strict ones if
/// necessary.
fn limit_together(
    definitions: &mut [Value],
    enforced: &[usize],
) -> Result<(), StructuredOutputError> {
    let check = |definitions: &[Value]| {
        let format = |index: &usize| to_format(&definitions[*index]["function"]["parameters"]);
        StructuredOutput::from(Format::OneOf(enforced.iter().map(format).collect())).validate()
    };
    if check(definitions).is_ok() {
        return Ok(());
    }

    for &index in enforced {
        let function = &mut definitions[index]["function"];
        if function["strict"] == false {
            remove_keywords(&mut function["parameters"], &RELAXED_KEYWORDS);
        }
    }
    check(definitions).inspect(|()| Fallback::SchemaRelaxed.record())
}

/// Removes patterns and counts, and then references, until `check` passes.
fn relax_to_fit(
    parameters: &mut Value,
    check: impl Fn(&Value) -> Result<(), StructuredOutputError>,
) -> Result<(), StructuredOutputError> {
    if check(parameters).is_ok() {
        return Ok(());
    }

    remove_keywords(parameters, &RELAXED_KEYWORDS);
    if check(parameters).is_err() {
        remove_keywords(parameters, &["$ref"]);
        check(parameters)?;
    }
    Fallback::SchemaRelaxed.record();
    Ok(())
}

/// Returns the part of a tool's schema that an engine compiles.
fn to_format(parameters: &Value) -> Format {
    let mut assertions = parameters.clone();
    remove_keywords(&mut assertions, &["description", "title"]);
    let schema = JsonSchema::new(&assertions, Enforcement::Strict);
    Format::Value(schema, ValueSyntax::Json)
}

/// Removes `keywords` at every level. A property of the same name stays, because its value is a
/// schema and not a string or a number.
fn remove_keywords(schema: &mut Value, keywords: &[&str]) {
    match schema {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| remove_keywords(item, keywords)),
        Value::Object(members) => members.retain(|name, value| {
            if name != "const" && name != "enum" {
                remove_keywords(value, keywords);
            }
            !((value.is_string() || value.is_number()) && keywords.contains(&name.as_str()))
        }),
        _ => {}
    }
}
