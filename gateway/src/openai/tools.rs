//! Parses tool definitions and `tool_choice`.

use std::sync::Arc;

use serde_json::{Value, json};

use super::field_reader::{FieldReader, type_error};
use super::json_parser::heap_bytes;
use crate::openai::validate::{ValidationError, invalid_value};
use crate::postprocess::tool_parsers::Tool;

/// The tool calling parameters of a chat request.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolParams {
    /// Definitions for the chat template. Empty if `tool_choice` is `none`.
    pub definitions: Vec<Value>,
    /// The same tools, for the tool call parser.
    pub available: Arc<[Tool]>,
    /// Whether the model may make several tool calls in one message (`parallel_tool_calls`).
    pub parallel: bool,
    /// Whether the model must call a tool, and which.
    pub choice: ToolChoice,
}

/// The `tool_choice` mode. `none` is represented by an empty tool list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToolChoice {
    /// The model decides.
    Auto,
    /// The model must call at least one tool.
    Required,
    /// The model must call this tool exactly once.
    Named(String),
}

impl ToolParams {
    /// Estimates the heap memory held.
    pub fn heap_bytes(&self) -> usize {
        let tool_bytes = |tool: &Tool| tool.name.len() + heap_bytes(&tool.parameters);
        let definitions: usize = self.definitions.iter().map(heap_bytes).sum();
        definitions + self.available.iter().map(tool_bytes).sum::<usize>()
    }

    /// Returns the tools of which the model must call one: all for `required`, the named one for a
    /// named choice, and none for `auto`.
    pub fn forced_tools(&self) -> Vec<&Tool> {
        let is_forced = |tool: &&Tool| match &self.choice {
            ToolChoice::Auto => false,
            ToolChoice::Required => true,
            ToolChoice::Named(name) => tool.name == *name,
        };
        self.available.iter().filter(is_forced).collect()
    }
}

/// Parses `tools`, `tool_choice` and `parallel_tool_calls`. With `tool_choice: none` the tools are
/// dropped, because the model would otherwise emit calls as text.
pub fn parse_tools(fields: &mut FieldReader, max: usize) -> Result<ToolParams, ValidationError> {
    let items = fields.list("tools")?.unwrap_or_default();
    let count = items.len();
    if count > max {
        let rule = format!("may contain at most {max} tools (--max-tools), not {count}");
        return Err(invalid_value("tools", rule));
    }
    let parse_item = |(index, item)| parse_tool(&format!("tools[{index}]"), item);
    let mut tools: Vec<_> = (0..).zip(items).map(parse_item).collect::<Result<_, _>>()?;
    let parallel = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
    let choice = parse_tool_choice(fields.take("tool_choice"), &tools)?;
    if choice.is_none() {
        tools.clear();
    }
    let choice = choice.unwrap_or(ToolChoice::Auto);
    let parallel = parallel && !matches!(choice, ToolChoice::Named(_));
    let (definitions, available): (Vec<_>, Vec<_>) = tools.into_iter().unzip();
    Ok(ToolParams {
        definitions,
        available: available.into(),
        parallel,
        choice,
    })
}

fn parse_tool(param: &str, item: Value) -> Result<(Value, Tool), ValidationError> {
    let mut fields = FieldReader::new(param, item)?;
    if fields.required("type", FieldReader::string)? != "function" {
        return Err(fields.invalid("type", "must be \"function\""));
    }
    let mut function = fields.required("function", FieldReader::object)?;
    fields.finish(&[])?;
    let name = function.required("name", FieldReader::bounded_string)?;
    // Restrict the characters, because tool names appear unescaped inside the tags and quotes of
    // prompts and tool calls.
    let is_allowed = |c: char| c.is_alphanumeric() || "_-.:/".contains(c);
    if !name.chars().all(is_allowed) {
        return Err(function.invalid("name", "may contain only letters, digits and _ - . : /"));
    }
    // Default to an empty string, because some chat templates fail on a null description.
    let description = function.string("description")?.unwrap_or_default();
    let parameters = match function.take("parameters") {
        None => json!({"type": "object", "properties": {}}),
        Some(schema @ Value::Object(_)) => schema,
        Some(other) => {
            let param = function.field_path("parameters");
            return Err(type_error(&param, "an object", &other));
        }
    };
    // `strict` is ignored. The parameter schema is enforced exactly when `tool_choice` is
    // `required` or names a tool.
    function.boolean("strict")?;
    function.finish(&[])?;
    let definition = json!({
        "type": "function",
        "function": {"name": name, "description": description, "parameters": parameters},
    });
    Ok((definition, Tool { name, parameters }))
}

/// Returns `None` for `tool_choice: none`.
fn parse_tool_choice(
    value: Option<Value>,
    tools: &[(Value, Tool)],
) -> Result<Option<ToolChoice>, ValidationError> {
    let function_name = match value {
        None => return Ok(Some(ToolChoice::Auto)),
        Some(Value::String(mode)) => match mode.as_str() {
            "none" => return Ok(None),
            "auto" => return Ok(Some(ToolChoice::Auto)),
            "required" => None,
            _ => return Err(invalid_value("tool_choice", TOOL_CHOICE_RULE)),
        },
        Some(choice @ Value::Object(_)) => Some(parse_named_choice(choice)?),
        Some(other) => return Err(type_error("tool_choice", "a string or an object", &other)),
    };
    if tools.is_empty() {
        return Err(invalid_value("tool_choice", "needs `tools` to choose from"));
    }
    match function_name {
        None => Ok(Some(ToolChoice::Required)),
        Some(name) if tools.iter().any(|(_, tool)| tool.name == name) => {
            Ok(Some(ToolChoice::Named(name)))
        }
        Some(_) => Err(invalid_value(
            "tool_choice.function.name",
            "must be the name of one of `tools`",
        )),
    }
}

const TOOL_CHOICE_RULE: &str = "must be \"none\", \"auto\", \"required\" or a function: {\"type\": \"function\", \"function\": {\"name\": …}}";

fn parse_named_choice(choice: Value) -> Result<String, ValidationError> {
    let mut fields = FieldReader::new("tool_choice", choice)?;
    if fields.string("type")?.is_none_or(|kind| kind != "function") {
        return Err(invalid_value("tool_choice", TOOL_CHOICE_RULE));
    }
    let mut function = fields.required("function", FieldReader::object)?;
    fields.finish(&[])?;
    let name = function.required("name", FieldReader::bounded_string)?;
    function.finish(&[])?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_tools(body: Value) -> Result<ToolParams, ValidationError> {
        let mut fields = FieldReader::new("", body)?;
        let tools = super::parse_tools(&mut fields, 16)?;
        fields.finish(&[])?;
        Ok(tools)
    }

    #[test]
    fn tools_are_normalized_for_templates() {
        let schema = json!({"type": "object", "properties": {"b": {"type": "string"}, "a": {}}});
        let input = json!([{"function": {"strict": true, "parameters": schema, "name": "f"}, "type": "function"},
            {"type": "function", "function": {"name": "g", "description": "does g", "strict": null}}]);
        let tools =
            parse_tools(json!({"tools": input, "parallel_tool_calls": false})).expect("valid");
        assert_eq!(
            Value::from(tools.definitions).to_string(),
            r#"[{"type":"function","function":{"name":"f","description":"","parameters":{"type":"object","properties":{"b":{"type":"string"},"a":{}}}}},{"type":"function","function":{"name":"g","description":"does g","parameters":{"type":"object","properties":{}}}}]"#
        );
        assert_eq!(
            (tools.available[0].parameters.clone(), tools.parallel),
            (schema, false)
        );
        assert!(
            parse_tools(json!({"tools": input, "tool_choice": "none"}))
                .expect("valid")
                .available
                .is_empty()
        );
        assert_eq!(
            parse_tools(json!({"tools": input, "tool_choice": "auto"}))
                .expect("valid")
                .available
                .len(),
            2
        );
    }

    #[test]
    fn errors_name_the_field_path() {
        let tool = |function: Value| json!({"tools": [{"type": "function", "function": function}]});
        let with_choice = |choice: Value| {
            let mut body = tool(json!({"name": "f"}));
            body["tool_choice"] = choice;
            body
        };
        let cases = [
            (json!({"tools": 5}), "tools"),
            (json!({"tools": vec![0; 17]}), "tools"),
            (
                json!({"tools": [{"function": {"name": "f"}}]}),
                "tools[0].type",
            ),
            (json!({"tools": [{"type": "web_search"}]}), "tools[0].type"),
            (
                json!({"tools": [{"type": "function"}]}),
                "tools[0].function",
            ),
            (tool(json!({})), "tools[0].function.name"),
            (tool(json!({"name": "a b"})), "tools[0].function.name"),
            (
                tool(json!({"name": "f", "parameters": "{}"})),
                "tools[0].function.parameters",
            ),
            (
                tool(json!({"name": "f", "strict": "yes"})),
                "tools[0].function.strict",
            ),
            (with_choice(json!("always")), "tool_choice"),
            (with_choice(json!({"type": "allowed_tools"})), "tool_choice"),
            (
                with_choice(json!({"type": "function", "function": {"name": "g"}})),
                "tool_choice.function.name",
            ),
            (json!({"tool_choice": "required"}), "tool_choice"),
            (json!({"parallel_tool_calls": "no"}), "parallel_tool_calls"),
        ];
        for (body, param) in cases {
            assert_eq!(
                parse_tools(body.clone()).expect_err("rejected").param(),
                Some(param),
                "{body}"
            );
        }
    }
}
