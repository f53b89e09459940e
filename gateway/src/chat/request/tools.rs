//! Parses tool definitions and `tool_choice`.

use std::collections::HashSet;
use std::sync::Arc;

use serde_json::{Value, json};

use crate::chat::parse::tool_parsers::Tool;
use crate::chat::validate::field_reader::{FieldReader, type_error};
use crate::chat::validate::json_parser::heap_bytes;
use crate::chat::validate::{ValidationError, invalid_value};

/// The tool calling parameters of a chat request.
#[derive(Debug, Clone, PartialEq)]
pub struct ToolParams {
    /// Definitions for the chat template. Empty if `tool_choice` is `none`.
    pub definitions: Vec<Value>,
    /// The same tools, for the tool call parser.
    pub available: Arc<[Tool]>,
    /// One entry for each of `available`.
    pub policies: Vec<ToolPolicy>,
    /// The tools that `tool_choice: none` disables, which only pass-through forwards.
    pub disabled: Vec<(Value, ToolPolicy)>,
    /// Whether the model may make several tool calls in one message (`parallel_tool_calls`).
    pub parallel: bool,
    /// Whether the model must call a tool, and which.
    pub choice: ToolChoice,
}

/// How the calls of one tool are constrained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ToolPolicy {
    /// The arguments must match the whole schema.
    pub is_strict: bool,
    /// `tool_choice` permits the tool. Other tools stay in the prompt, to keep its prefix cached.
    pub is_allowed: bool,
    /// What the client wrote. An engine's prompt may show the fields' presence and order.
    pub declared: DeclaredFields,
}

/// The fields that a function definition has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeclaredFields {
    /// In the client's order, and padded with empty names.
    pub names: [&'static str; 5],
    /// The value of that field, which the tool may also have.
    pub defer_loading: Option<bool>,
}

impl DeclaredFields {
    const KNOWN: [&str; 5] = [
        "name",
        "description",
        "parameters",
        "strict",
        "defer_loading",
    ];
    /// The fields of [`ToolParams::definitions`].
    pub const USUAL: Self = Self {
        names: ["name", "description", "parameters", "", ""],
        defer_loading: None,
    };

    fn list_names(function: &Value) -> [&'static str; 5] {
        let members = function.as_object().into_iter().flatten();
        let mut names = members
            .filter(|(_, value)| !value.is_null())
            .filter_map(|(name, _)| Self::KNOWN.into_iter().find(|known| known == name));
        std::array::from_fn(|_| names.next().unwrap_or_default())
    }
}

struct ParsedTool {
    definition: Value,
    tool: Tool,
    policy: ToolPolicy,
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
    /// Makes the tool at `position` of the request's `tools` as if it had no field `strict`.
    pub(super) fn remove_strict(&mut self, position: usize) {
        let disabled = self.disabled.iter_mut().map(|(_, policy)| policy);
        if let Some(policy) = self.policies.iter_mut().chain(disabled).nth(position) {
            let mut names = policy
                .declared
                .names
                .into_iter()
                .filter(|it| *it != "strict");
            policy.declared.names = std::array::from_fn(|_| names.next().unwrap_or_default());
            policy.is_strict = false;
        }
    }

    /// Estimates the heap memory held.
    pub fn heap_bytes(&self) -> usize {
        let tool_bytes = |tool: &Tool| tool.name.len() + heap_bytes(&tool.parameters);
        let disabled = self.disabled.iter().map(|(definition, _)| definition);
        let definitions: usize = self
            .definitions
            .iter()
            .chain(disabled)
            .map(heap_bytes)
            .sum();
        definitions + self.available.iter().map(tool_bytes).sum::<usize>()
    }
}

/// Parses `tools`, `tool_choice` and `parallel_tool_calls`. With `tool_choice: none` the tools are
/// dropped, because the model would otherwise emit calls as text.
///
/// `added` holds the paths and definitions of the tools that messages declare. Each replaces an
/// earlier tool of its name.
pub fn parse_tools(
    fields: &mut FieldReader,
    added: Vec<(String, Value)>,
    max: usize,
) -> Result<ToolParams, ValidationError> {
    let items = fields.list("tools")?.unwrap_or_default();
    let count = items.len() + added.len();
    if count > max {
        let rule = format!("may contain at most {max} tools (--max-tools), not {count}");
        return Err(invalid_value("tools", rule));
    }

    let parse_item = |(index, item)| parse_tool(&format!("tools[{index}]"), item);
    let mut tools: Vec<ParsedTool> = (0..).zip(items).map(parse_item).collect::<Result<_, _>>()?;
    for (param, item) in added {
        let parsed = parse_tool(&param, item)?;
        match tools.iter_mut().find(|it| it.tool.name == parsed.tool.name) {
            Some(earlier) => *earlier = parsed,
            None => tools.push(parsed),
        }
    }

    let parallel = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
    let choice = parse_tool_choice(fields.take("tool_choice"), &mut tools)?;
    let mut disabled = Vec::new();
    if choice.is_none() {
        let allowed = tools.drain(..).filter(|parsed| parsed.policy.is_allowed);
        disabled.extend(allowed.map(|parsed| (parsed.definition, parsed.policy)));
    }
    let choice = choice.unwrap_or(ToolChoice::Auto);
    let parallel = parallel && !matches!(choice, ToolChoice::Named(_));

    let policies = tools.iter().map(|parsed| parsed.policy).collect();
    let (definitions, available): (Vec<_>, Vec<_>) = tools
        .into_iter()
        .map(|parsed| (parsed.definition, parsed.tool))
        .unzip();
    Ok(ToolParams {
        definitions,
        available: available.into(),
        policies,
        disabled,
        parallel,
        choice,
    })
}

fn parse_tool(param: &str, item: Value) -> Result<ParsedTool, ValidationError> {
    let names = DeclaredFields::list_names(&item["function"]);
    let mut fields = FieldReader::new(param, item)?;
    if fields.required("type", FieldReader::string)? != "function" {
        return Err(fields.invalid("type", "must be \"function\""));
    }

    let mut function = fields.required("function", FieldReader::object)?;
    let defer_loading = function
        .boolean("defer_loading")?
        .or(fields.boolean("defer_loading")?);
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
    let policy = ToolPolicy {
        is_strict: function.boolean("strict")?.unwrap_or(false),
        is_allowed: true,
        declared: DeclaredFields {
            names,
            defer_loading,
        },
    };
    function.finish(&[])?;

    let definition = json!({
        "type": "function",
        "function": {"name": name, "description": description, "parameters": parameters},
    });
    Ok(ParsedTool {
        definition,
        tool: Tool { name, parameters },
        policy,
    })
}

/// Marks the tools that the choice allows. Returns `None` if the model may call no tool.
fn parse_tool_choice(
    value: Option<Value>,
    tools: &mut [ParsedTool],
) -> Result<Option<ToolChoice>, ValidationError> {
    let choice = match value {
        None => ToolChoice::Auto,
        Some(Value::String(mode)) if mode == "none" => return Ok(None),
        Some(Value::String(mode)) => {
            parse_mode(&mode).ok_or_else(|| invalid_value("tool_choice", TOOL_CHOICE_RULE))?
        }
        Some(choice @ Value::Object(_)) => parse_selection(choice, tools)?,
        Some(other) => return Err(type_error("tool_choice", "a string or an object", &other)),
    };
    let has_tools = tools.iter().any(|parsed| parsed.policy.is_allowed);
    if !has_tools && choice != ToolChoice::Auto {
        return Err(invalid_value("tool_choice", "needs `tools` to choose from"));
    }
    Ok(has_tools.then_some(choice))
}

const TOOL_CHOICE_RULE: &str = "must be \"none\", \"auto\", \"required\", or an object whose `type` is \"function\" or \"allowed_tools\"";

fn parse_mode(mode: &str) -> Option<ToolChoice> {
    match mode {
        "auto" => Some(ToolChoice::Auto),
        "required" => Some(ToolChoice::Required),
        _ => None,
    }
}

/// Parses a choice that selects one function or a list of allowed tools.
fn parse_selection(choice: Value, tools: &mut [ParsedTool]) -> Result<ToolChoice, ValidationError> {
    let known: HashSet<_> = tools
        .iter()
        .map(|parsed| parsed.tool.name.as_str())
        .collect();

    let mut selected = HashSet::new();
    let mut select = |mut fields: FieldReader| {
        let mut function = fields.required("function", FieldReader::object)?;
        let name = function.required("name", FieldReader::bounded_string)?;
        if !known.contains(name.as_str()) {
            return Err(function.invalid("name", "must be the name of one of `tools`"));
        }
        function.finish(&[])?;
        fields.finish(&[])?;
        selected.insert(name.clone());
        Ok(name)
    };

    let mut fields = FieldReader::new("tool_choice", choice)?;
    let choice = match fields.string("type")?.as_deref() {
        Some("function") => ToolChoice::Named(select(fields)?),
        Some("allowed_tools") => {
            let mut allowed = fields.required("allowed_tools", FieldReader::object)?;
            let mode = parse_mode(&allowed.required("mode", FieldReader::string)?)
                .ok_or_else(|| allowed.invalid("mode", "must be \"auto\" or \"required\""))?;
            for (index, item) in (0..).zip(allowed.required("tools", FieldReader::list)?) {
                let mut item =
                    FieldReader::new(&allowed.field_path(&format!("tools[{index}]")), item)?;
                item.string("type")?;
                select(item)?;
            }

            allowed.finish(&[])?;
            fields.finish(&[])?;
            mode
        }
        _ => return Err(invalid_value("tool_choice", TOOL_CHOICE_RULE)),
    };

    for parsed in tools {
        parsed.policy.is_allowed = selected.contains(&parsed.tool.name);
    }
    Ok(choice)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_tools(body: Value) -> Result<ToolParams, ValidationError> {
        let mut fields = FieldReader::new("", body)?;
        let tools = super::parse_tools(&mut fields, Vec::new(), 16)?;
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
            (
                with_choice(json!({"type": "allowed_tools"})),
                "tool_choice.allowed_tools",
            ),
            (
                with_choice(
                    json!({"type": "allowed_tools", "allowed_tools": {"mode": "auto", "tools": [{"function": {"name": "g"}}]}}),
                ),
                "tool_choice.allowed_tools.tools[0].function.name",
            ),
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
