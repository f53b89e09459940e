//! Presents function, custom and namespaced tools to the model as plain functions.

use std::collections::HashMap;

use serde_json::{Value, json};

use crate::openai::field_reader::FieldReader;
use crate::translate::chat_builder::ChatBuilder;
use crate::translate::{Result, take_objects};

/// The only parameter of the function that represents a custom tool.
pub(super) const CUSTOM_INPUT: &str = "input";

/// A tool as the client declared it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ClientTool {
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    /// Whether the tool takes free-form text instead of JSON arguments.
    pub(super) custom: bool,
}

/// The client's tools, by the function name that the model sees.
#[derive(Default)]
pub(super) struct ToolTable(HashMap<String, ClientTool>);

impl ToolTable {
    /// Adds the `tools` of a request or an input item.
    pub(super) fn add_all(&mut self, fields: &mut FieldReader, chat: &mut ChatBuilder) -> Result {
        for mut tool in take_objects(fields, "tools")? {
            if tool.peek("type") != "namespace" {
                self.add(tool, None, chat)?;
                continue;
            }
            let namespace = tool.required("name", FieldReader::bounded_string)?;
            for member in take_objects(&mut tool, "tools")? {
                self.add(member, Some(namespace.clone()), chat)?;
            }
        }
        Ok(())
    }

    fn add(
        &mut self,
        mut tool: FieldReader,
        namespace: Option<String>,
        chat: &mut ChatBuilder,
    ) -> Result {
        if !is_client_tool(&tool) {
            // Clients offer built-in tools such as web search by default. The model never has to
            // call an offered tool, so these are omitted.
            tool.required("type", FieldReader::string)?;
            return tool.finish(&[]);
        }

        let custom = tool.required("type", FieldReader::string)? == "custom";
        let name = tool.required("name", FieldReader::bounded_string)?;
        let function_name = function_name(namespace.as_deref(), &name);
        let declared = ClientTool {
            namespace,
            name,
            custom,
        };

        match self.0.insert(function_name.clone(), declared.clone()) {
            None => {}
            // Input items may declare a tool again.
            Some(previous) if previous == declared => return Ok(()),
            Some(_) => return Err(tool.invalid("name", "conflicts with another tool; rename one")),
        }

        let parameters = if custom {
            Some(custom_parameters(&mut tool)?)
        } else {
            tool.take("parameters")
        };
        let function = json!({
            "name": function_name,
            "description": tool.take("description"),
            "parameters": parameters,
            "strict": tool.take("strict"),
        });

        chat.add_tool(function, tool.path());
        tool.finish(&[])
    }

    /// Returns the tool that the model called. An undeclared name is reported as a function.
    pub(super) fn resolve(&self, name: String) -> ClientTool {
        let declared = self.0.get(&name).cloned();
        declared.unwrap_or(ClientTool {
            name,
            ..ClientTool::default()
        })
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let entry_bytes = |name: &String| size_of::<(String, ClientTool)>() + 2 * name.len();
        self.0.keys().map(entry_bytes).sum()
    }

    pub(super) fn translate_choice(&self, choice: Value) -> Result<Value> {
        if choice.is_string() {
            return Ok(choice);
        }
        let mut choice = FieldReader::new("tool_choice", choice)?;
        if choice.peek("type") != "allowed_tools" {
            return self.translate_reference(choice);
        }
        let tools = take_objects(&mut choice, "tools")?
            .into_iter()
            .filter(is_client_tool)
            .map(|tool| self.translate_reference(tool))
            .collect::<Result<Vec<_>>>()?;
        let mode = choice.take("mode").unwrap_or("auto".into());
        if tools.is_empty() && mode == "auto" {
            return Ok("none".into());
        }
        Ok(json!({"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": tools}}))
    }

    fn translate_reference(&self, mut tool: FieldReader) -> Result<Value> {
        if !is_client_tool(&tool) {
            let rule = "must be \"function\" or \"custom\": this server has no built-in tools";
            return Err(tool.invalid("type", rule));
        }
        let name = take_function_name(&mut tool)?;
        if !self.0.contains_key(&name) {
            return Err(tool.invalid("name", "must be the name of one of `tools`"));
        }
        Ok(json!({"type": "function", "function": {"name": name}}))
    }
}

fn is_client_tool(tool: &FieldReader) -> bool {
    matches!(tool.peek("type").as_str(), Some("function" | "custom"))
}

/// Takes `namespace` and `name`, and returns the function name that the model sees.
pub(super) fn take_function_name(fields: &mut FieldReader) -> Result<String> {
    let namespace = fields.bounded_string("namespace")?;
    let name = fields.required("name", FieldReader::bounded_string)?;
    Ok(function_name(namespace.as_deref(), &name))
}

fn function_name(namespace: Option<&str>, name: &str) -> String {
    match namespace {
        // `functions` is the default namespace, whose tools prompts refer to by their plain names.
        None | Some("functions") => name.to_owned(),
        Some(namespace) => format!("{}__{name}", namespace.trim_end_matches('_')),
    }
}

fn custom_parameters(tool: &mut FieldReader) -> Result<Value> {
    let mut description = "The raw text input of the tool.".to_owned();
    if let Some(mut format) = tool.object("format")?
        && let Some(definition) = format.string("definition")?
    {
        let syntax = format.required("syntax", FieldReader::bounded_string)?;
        description += &format!(" It must match this {syntax} grammar:\n{definition}");
    }
    Ok(json!({
        "type": "object",
        "properties": {CUSTOM_INPUT: {"type": "string", "description": description}},
        "required": [CUSTOM_INPUT],
        "additionalProperties": false,
    }))
}
