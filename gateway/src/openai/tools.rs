//! The tools of a chat request, and whether the model may call them.

use std::sync::Arc;

use serde_json::Map;
use serde_json::Value;
use serde_json::json;

use super::field_reader::Fields;
use super::field_reader::wrong;
use crate::openai::messages::short_string;
use super::json_parser::heap_bytes;
use crate::openai::validate::ValidateError;
use crate::postprocess::tool_parsers::Tool;

/// What a request says about tools.
#[derive(Debug, Clone, PartialEq)]
pub struct Tools {
    /// As chat templates read them: objects of type `function`. Empty when the model may call none.
    pub shown: Vec<Value>,
    /// The same, to read calls by.
    pub offered: Arc<[Tool]>,
    /// One answer may hold several calls.
    pub parallel: bool,
    /// Whether it has to hold one.
    pub forced: Forced,
}

/// Whether an answer has to call a tool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Forced {
    /// The model decides.
    No,
    /// Any of them.
    Any,
    /// The one of this name, once.
    One(String),
}

impl Tools {
    /// Estimates the heap memory held.
    #[must_use]
    pub fn heap_bytes(&self) -> usize {
        let offered = self.offered.iter().map(|tool| tool.name.len() + heap_bytes(&tool.parameters));
        offered.chain(self.shown.iter().map(heap_bytes)).sum()
    }

    /// The tools of which one has to be called; none when the model decides.
    #[must_use]
    pub fn forced(&self) -> Vec<&Tool> {
        let wanted = |tool: &&Tool| match &self.forced {
            Forced::No => false,
            Forced::Any => true,
            Forced::One(name) => tool.name == *name,
        };
        self.offered.iter().filter(wanted).collect()
    }
}

/// Reads `tools`, `tool_choice` and `parallel_tool_calls`. A model that may call no tool is shown none: it would write a
/// call as text.
pub fn read(fields: &mut Fields, max: usize) -> Result<Tools, ValidateError> {
    let items = fields.list("tools")?.unwrap_or_default();
    if items.len() > max {
        return Err(ValidateError::value(
            "tools",
            format!("may hold at most {max} tools (--max-tools), not {}", items.len()),
        ));
    }
    let read = |(index, item)| tool(&format!("tools[{index}]"), item);
    let mut tools = items.into_iter().enumerate().map(read).collect::<Result<Vec<_>, _>>()?;
    let parallel = fields.boolean("parallel_tool_calls")?.unwrap_or(true);
    let forced = choice(fields.take("tool_choice"), &tools)?;
    if forced.is_none() {
        tools.clear();
    }
    let forced = forced.unwrap_or(Forced::No);
    let parallel = parallel && !matches!(forced, Forced::One(_));
    let (shown, offered): (Vec<_>, Vec<_>) = tools.into_iter().unzip();
    Ok(Tools { shown, offered: offered.into(), parallel, forced })
}

fn tool(param: &str, item: Value) -> Result<(Value, Tool), ValidateError> {
    let mut fields = Fields::of(param, item)?;
    match fields.string("type")? {
        None => return Err(ValidateError::Missing(fields.name("type"))),
        Some(kind) if kind == "function" => {}
        Some(_) => return Err(ValidateError::value(fields.name("type"), "must be \"function\"")),
    }
    let mut function = fields.object("function")?.ok_or_else(|| ValidateError::Missing(fields.name("function")))?;
    fields.finish(&[])?;
    let name = short_string(&mut function, "name")?.ok_or_else(|| ValidateError::Missing(function.name("name")))?;
    // Models write names between marks and quotes.
    if !name.chars().all(|c| c.is_alphanumeric() || "_-.:/".contains(c)) {
        return Err(ValidateError::value(function.name("name"), "may hold letters, digits and _ - . : / only"));
    }
    let mut shown = Map::new();
    shown.insert("name".into(), name.clone().into());
    // Some templates join it to other text without looking.
    shown.insert("description".into(), function.string("description")?.unwrap_or_default().into());
    let parameters = match function.take("parameters") {
        None => json!({"type": "object", "properties": {}}),
        Some(schema @ Value::Object(_)) => schema,
        Some(other) => return Err(wrong(&function.name("parameters"), "an object", &other)),
    };
    shown.insert("parameters".into(), parameters.clone());
    // Holds where the choice is forced. A model that chooses freely has the schema before it and nothing that compels it.
    function.boolean("strict")?;
    function.finish(&[])?;
    Ok((json!({"type": "function", "function": shown}), Tool { name, parameters }))
}

/// Reads `tool_choice`; `None` when the model may call no tool.
fn choice(choice: Option<Value>, tools: &[(Value, Tool)]) -> Result<Option<Forced>, ValidateError> {
    let forced = match choice {
        None => return Ok(Some(Forced::No)),
        Some(Value::String(word)) => match word.as_str() {
            "none" => return Ok(None),
            "auto" => return Ok(Some(Forced::No)),
            "required" => None,
            _ => return Err(ValidateError::value("tool_choice", CHOICES)),
        },
        Some(choice @ Value::Object(_)) => Some(named(choice)?),
        Some(other) => return Err(wrong("tool_choice", "a string or an object", &other)),
    };
    if tools.is_empty() {
        return Err(ValidateError::value("tool_choice", "needs `tools` to choose from"));
    }
    match forced {
        None => Ok(Some(Forced::Any)),
        Some(name) if tools.iter().any(|(_, tool)| tool.name == name) => Ok(Some(Forced::One(name))),
        Some(_) => Err(ValidateError::value("tool_choice.function.name", "must be the name of one of `tools`")),
    }
}

const CHOICES: &str =
    "must be \"none\", \"auto\", \"required\" or a function: {\"type\": \"function\", \"function\": {\"name\": …}}";

fn named(choice: Value) -> Result<String, ValidateError> {
    let mut fields = Fields::of("tool_choice", choice)?;
    if fields.string("type")?.is_none_or(|kind| kind != "function") {
        return Err(ValidateError::value("tool_choice", CHOICES));
    }
    let mut function = fields.object("function")?.ok_or_else(|| ValidateError::Missing(fields.name("function")))?;
    fields.finish(&[])?;
    let name = short_string(&mut function, "name")?.ok_or_else(|| ValidateError::Missing(function.name("name")))?;
    function.finish(&[])?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(body: Value) -> Result<Tools, ValidateError> {
        let mut fields = Fields::of("", body)?;
        let tools = super::read(&mut fields, 16)?;
        fields.finish(&[])?;
        Ok(tools)
    }

    #[test]
    fn tools_are_shown_as_templates_expect_them() {
        let schema = json!({"type": "object", "properties": {"b": {"type": "string"}, "a": {}}});
        let given = json!([{"function": {"strict": true, "parameters": schema, "name": "f"}, "type": "function"},
            {"type": "function", "function": {"name": "g", "description": "does g", "strict": null}}]);
        let tools = read(json!({"tools": given, "parallel_tool_calls": false})).expect("good");
        assert_eq!(
            Value::from(tools.shown).to_string(),
            r#"[{"type":"function","function":{"name":"f","description":"","parameters":{"type":"object","properties":{"b":{"type":"string"},"a":{}}}}},{"type":"function","function":{"name":"g","description":"does g","parameters":{"type":"object","properties":{}}}}]"#
        );
        assert_eq!((tools.offered[0].parameters.clone(), tools.parallel), (schema, false));
        assert!(read(json!({"tools": given, "tool_choice": "none"})).expect("good").offered.is_empty());
        assert_eq!(read(json!({"tools": given, "tool_choice": "auto"})).expect("good").offered.len(), 2);
    }

    #[test]
    fn a_fault_names_its_place() {
        let tool = |function: Value| json!({"tools": [{"type": "function", "function": function}]});
        let with = |choice: Value| {
            let mut body = tool(json!({"name": "f"}));
            body["tool_choice"] = choice;
            body
        };
        let cases = [
            (json!({"tools": 5}), "tools"),
            (json!({"tools": vec![0; 17]}), "tools"),
            (json!({"tools": [{"function": {"name": "f"}}]}), "tools[0].type"),
            (json!({"tools": [{"type": "web_search"}]}), "tools[0].type"),
            (json!({"tools": [{"type": "function"}]}), "tools[0].function"),
            (tool(json!({})), "tools[0].function.name"),
            (tool(json!({"name": "a b"})), "tools[0].function.name"),
            (tool(json!({"name": "f", "parameters": "{}"})), "tools[0].function.parameters"),
            (tool(json!({"name": "f", "strict": "yes"})), "tools[0].function.strict"),
            (tool(json!({"name": "f", "x": 1})), "tools[0].function.x"),
            (with(json!("always")), "tool_choice"),
            (with(json!({"type": "allowed_tools"})), "tool_choice"),
            (with(json!({"type": "function", "function": {"name": "g"}})), "tool_choice.function.name"),
            (json!({"tool_choice": "required"}), "tool_choice"),
            (json!({"parallel_tool_calls": "no"}), "parallel_tool_calls"),
        ];
        for (body, param) in cases {
            assert_eq!(read(body.clone()).expect_err("refused").param(), Some(param), "{body}");
        }
    }
}
