//! Writes a validated constraint and tools in the form of an engine's chat API.

use serde_json::{Value, json};
use starling_protocol::structured_output::schema::{self, Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, StructuredOutput, ValueSyntax};

use crate::fallback::Fallback;
use crate::openai::structured_output::{StructuredOutputParam, unenforceable};
use crate::openai::tools::{ToolChoice, ToolParams};
use crate::openai::validate::{ValidationError, invalid_value};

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

/// Returns the definitions of the tools that the model may call.
///
/// An engine writes each schema into the prompt and may also compile it, so each must be within the
/// limits of a constraint. The schemas that the request asks to enforce must also be so together.
pub(super) fn write_tools(tools: ToolParams) -> Result<Vec<Value>, ValidationError> {
    let mut definitions = Vec::new();
    let mut enforced = Vec::new();

    let entries = tools.definitions.into_iter().zip(tools.policies);
    for (index, (mut definition, policy)) in entries.enumerate() {
        // Engines know a named choice, but no list of allowed tools.
        if !policy.is_allowed && !matches!(tools.choice, ToolChoice::Named(_)) {
            continue;
        }

        let function = &mut definition["function"];
        let field = format!("tools[{index}].function.parameters");
        let format = limit_schema(&mut function["parameters"], policy.is_strict, &field)?;
        if policy.is_allowed && (policy.is_strict || tools.choice != ToolChoice::Auto) {
            enforced.push(format);
        }

        if policy.is_strict {
            function["strict"] = true.into();
        }
        if let Value::Object(members) = function {
            members.retain(|name, value| name != "description" || *value != "");
        }
        definitions.push(definition);
    }

    StructuredOutputParam::validated(Format::OneOf(enforced).into(), "tools")?;
    Ok(definitions)
}

/// Checks a tool's schema, after relaxing it if that is necessary and allowed.
fn limit_schema(
    parameters: &mut Value,
    is_strict: bool,
    field: &str,
) -> Result<Format, ValidationError> {
    let check = |parameters: &Value| {
        let mut assertions = parameters.clone();
        remove_keywords(&mut assertions, &["description", "title"]);
        let schema = JsonSchema::new(&assertions, Enforcement::Strict);
        let format = Format::Value(schema, ValueSyntax::Json);
        let result = StructuredOutput::from(format.clone()).validate();
        result
            .map(|()| format)
            .map_err(|error| unenforceable(field, &error))
    };

    if is_strict {
        schema::reduce(parameters, parameters, Enforcement::Strict)
            .map_err(|error| unenforceable(field, &error))?;
        return check(parameters);
    }
    check(parameters).or_else(|_| {
        remove_keywords(parameters, &RELAXED_KEYWORDS);
        check(parameters).inspect(|_| Fallback::SchemaRelaxed.record())
    })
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
