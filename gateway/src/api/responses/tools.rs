//! Presents function, custom, search and namespaced tools to the model as plain functions.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;
use serde_json::{Value, json};
use starling_protocol::structured_output::schema::{self, Enforcement};
use starling_protocol::structured_output::{StructuredOutput, xgrammar};

use super::custom_grammars::CustomGrammars;
use crate::api::translate::chat_builder::ChatBuilder;
use crate::api::translate::object_writer::to_json;
use crate::api::translate::{Result, require_direct_caller, take_objects};
use crate::chat::validate::field_reader::FieldReader;
use crate::metrics::fallback::Fallback;

/// The only parameter of the function that represents a custom tool.
pub(super) const CUSTOM_INPUT: &str = "input";
/// The function that represents a tool search which the client runs.
pub(super) const TOOL_SEARCH: &str = "tool_search";
/// Prefixes of the built-in tools that Codex offers by default. The model never has to call an
/// offered tool, so these are omitted from the prompt and from the response's `tools`. Deferred tools
/// are always in the prompt, and need no search.
const OMITTED_TOOLS: [&str; 3] = ["web_search", "image_generation", TOOL_SEARCH];

/// The tools that the client runs. Each kind has its own output item.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ToolKind {
    #[default]
    Function,
    /// Takes free-form text instead of JSON arguments.
    Custom,
    /// Returns more tools.
    Search,
}

impl ToolKind {
    fn of(tool: &FieldReader) -> Option<Self> {
        Self::from_fields(tool.peek("type"), tool.peek("execution"))
    }

    fn from_fields(type_name: &Value, execution: &Value) -> Option<Self> {
        match type_name.as_str()? {
            "function" => Some(Self::Function),
            "custom" => Some(Self::Custom),
            TOOL_SEARCH if execution == "client" => Some(Self::Search),
            _ => None,
        }
    }
}

/// A tool as the client declared it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(super) struct ClientTool {
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    pub(super) kind: ToolKind,
}

/// The client's tools, by the function name that the model sees.
#[derive(Default)]
pub(super) struct ToolTable {
    declared: HashMap<String, ClientTool>,
    /// The positions in the translated `tools` of the functions that are strict only by default.
    pub(super) strict_by_default: HashMap<String, usize>,
    grammars: CustomGrammars,
}

impl ToolTable {
    /// Adds the `tools` of a request or an input item, and returns the names that the model sees.
    pub(super) fn add_all(
        &mut self,
        fields: &mut FieldReader,
        chat: &mut ChatBuilder,
    ) -> Result<Vec<String>> {
        let mut names = Vec::new();
        for mut tool in take_objects(fields, "tools")? {
            if tool.peek("type") != "namespace" {
                names.extend(self.add(tool, None, chat)?);
                continue;
            }
            let namespace = tool.required("name", FieldReader::bounded_string)?;
            for member in take_objects(&mut tool, "tools")? {
                names.extend(self.add(member, Some(namespace.clone()), chat)?);
            }
        }
        Ok(names)
    }

    fn add(
        &mut self,
        mut tool: FieldReader,
        namespace: Option<String>,
        chat: &mut ChatBuilder,
    ) -> Result<Option<String>> {
        let kind = ToolKind::of(&tool);
        let type_name = tool.required("type", FieldReader::string)?;
        let Some(kind) = kind else {
            if OMITTED_TOOLS.iter().any(|it| type_name.starts_with(it)) {
                Fallback::BuiltInToolOmitted.record();
                return tool.finish(&[]).map(|()| None);
            }
            let rule = format!(
                "is \"{type_name:.64}\", but this server has no built-in tools; declare a function instead"
            );
            return Err(tool.invalid("type", rule));
        };

        require_direct_caller(&mut tool)?;

        let name = if kind == ToolKind::Search {
            tool.take("execution");
            TOOL_SEARCH.to_owned()
        } else {
            tool.required("name", FieldReader::bounded_string)?
        };
        let function_name = function_name(namespace.as_deref(), &name);
        let declared = ClientTool {
            namespace,
            name,
            kind,
        };

        match self
            .declared
            .insert(function_name.clone(), declared.clone())
        {
            None => {}
            // Input items may declare a tool again.
            Some(previous) if previous == declared => return Ok(Some(function_name)),
            Some(_) => return Err(tool.invalid("name", "conflicts with another tool; rename one")),
        }

        let parameters = if kind == ToolKind::Custom {
            let format = tool.object("format")?;
            let grammar = format.map(|format| self.grammars.add(&function_name, format));
            Some(custom_parameters(&grammar.transpose()?.unwrap_or_default()))
        } else {
            tool.take("parameters")
        };
        let mut strict = tool.take("strict");
        if strict.is_none()
            && kind == ToolKind::Function
            && parameters.as_ref().is_none_or(is_enforceable)
        {
            strict = Some(true.into());
            self.strict_by_default
                .insert(function_name.clone(), chat.num_tools());
        }

        let function = json!({
            "name": function_name,
            "description": tool.take("description"),
            "parameters": parameters,
            "strict": strict,
        });

        chat.add_tool(function, tool.path());
        tool.finish(&[]).map(|()| Some(function_name))
    }

    /// Returns the tool that the model called. An undeclared name is reported as a function.
    pub(super) fn resolve(&self, name: String) -> ClientTool {
        let declared = self.declared.get(&name).cloned();
        declared.unwrap_or(ClientTool {
            name,
            ..ClientTool::default()
        })
    }

    /// Returns false if `input` does not match the grammar of the custom `tool`.
    pub(super) fn allows_input(&self, tool: &ClientTool, input: &str) -> bool {
        let name = function_name(tool.namespace.as_deref(), &tool.name);
        self.grammars.allows(&name, input)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let entry_bytes = |name: &String| size_of::<(String, ClientTool)>() + 2 * name.len();
        let names = self.declared.keys().chain(self.strict_by_default.keys());
        names.map(entry_bytes).sum::<usize>() + self.grammars.heap_bytes()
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
            .filter(|tool| self.is_callable(tool))
            .map(|tool| self.translate_reference(tool))
            .collect::<Result<Vec<_>>>()?;
        let mode = choice.take("mode").unwrap_or("auto".into());
        if tools.is_empty() && mode == "auto" {
            return Ok("none".into());
        }
        Ok(json!({"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": tools}}))
    }

    fn is_callable(&self, reference: &FieldReader) -> bool {
        let is_search = reference.peek("type") == TOOL_SEARCH;
        ToolKind::of(reference).is_some() || (is_search && self.declared.contains_key(TOOL_SEARCH))
    }

    fn translate_reference(&self, mut tool: FieldReader) -> Result<Value> {
        if !self.is_callable(&tool) {
            let rule = "must be \"function\" or \"custom\": this server has no built-in tools";
            return Err(tool.invalid("type", rule));
        }
        let name = if tool.peek("type") == TOOL_SEARCH {
            TOOL_SEARCH.to_owned()
        } else {
            take_function_name(&mut tool)?
        };
        if !self.declared.contains_key(&name) {
            return Err(tool.invalid("name", "must be the name of one of `tools`"));
        }
        Ok(json!({"type": "function", "function": {"name": name}}))
    }
}

/// The `tools` of a response object: those that the model is offered. `strict` shows whether a schema is enforced.
pub(super) struct EchoedTools {
    lenient: BytesMut,
    /// Set if any function is strict by default.
    strict: Option<BytesMut>,
    is_default_dropped: AtomicBool,
}

impl EchoedTools {
    pub(super) fn new(declared: Value, table: &ToolTable) -> Self {
        let echo = |applies_default: bool| {
            let mut tools = declared.as_array().cloned().unwrap_or_default();
            tools.retain(|tool| {
                tool["type"] == "namespace"
                    || ToolKind::from_fields(&tool["type"], &tool["execution"]).is_some()
            });
            for tool in tools.iter_mut().filter(|tool| tool["type"] == "function") {
                let name = tool["name"].as_str().unwrap_or_default();
                let is_strict = applies_default && table.strict_by_default.contains_key(name);
                // These members are optional in a request, but required in a response.
                for member in ["description", "parameters"] {
                    tool[member] = tool[member].take();
                }
                tool["strict"] = (is_strict || tool["strict"] == true).into();
            }
            to_json(tools)
        };

        Self {
            lenient: echo(false),
            strict: (!table.strict_by_default.is_empty()).then(|| echo(true)),
            is_default_dropped: AtomicBool::new(false),
        }
    }

    pub(super) fn json(&self) -> &[u8] {
        let is_dropped = self.is_default_dropped.load(Ordering::Relaxed);
        self.strict
            .as_ref()
            .filter(|_| !is_dropped)
            .unwrap_or(&self.lenient)
    }

    /// Shows no function as strict by default.
    pub(super) fn drop_default(&self) {
        self.is_default_dropped.store(true, Ordering::Relaxed);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.lenient.len() + self.strict.as_ref().map_or(0, BytesMut::len)
    }
}

/// Whether every keyword of a schema can be enforced, as far as that is known without the model.
fn is_enforceable(parameters: &Value) -> bool {
    schema::reduce(parameters, parameters, Enforcement::Strict).is_ok_and(|reduced| {
        StructuredOutput::Schema(reduced.to_string())
            .validate()
            .is_ok()
            && xgrammar::check_strict(&reduced).is_ok()
    })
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

/// `grammar` is empty, or a sentence about it.
fn custom_parameters(grammar: &str) -> Value {
    let description = format!("The raw text input of the tool.{grammar}");
    json!({
        "type": "object",
        "properties": {CUSTOM_INPUT: {"type": "string", "description": description}},
        "required": [CUSTOM_INPUT],
        "additionalProperties": false,
    })
}
