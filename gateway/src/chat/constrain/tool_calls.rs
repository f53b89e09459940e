//! Builds the format of a request's tool calls.

use itertools::Itertools;
use serde_json::{Value, json};
use starling_protocol::structured_output::schema::{self, Enforcement, JsonSchema};
use starling_protocol::structured_output::{
    Format, MAX_CONSTRAINT_BYTES, StructuredOutputError, ValueSyntax,
};

use super::call_syntax::{Arguments, CallSyntax, Trigger};
use super::xml_arguments;
use crate::chat::request::structured_output::unenforceable;
use crate::chat::request::tools::ToolParams;
use crate::chat::validate::ValidationError;

/// The calls that a request allows, of which there is at least one.
pub(super) struct ToolCalls<'a> {
    syntax: &'a CallSyntax,
    /// Each tool's name, and the format of its call after [`CallSyntax::begin`].
    allowed: Vec<(&'a str, Format)>,
    forbidden: Vec<&'a str>,
    parallel: bool,
}

impl<'a> ToolCalls<'a> {
    /// `lenient` applies to the tools that are not strict.
    pub(super) fn new(
        syntax: &'a CallSyntax,
        tools: &'a ToolParams,
        lenient: Enforcement,
    ) -> Result<Self, ValidationError> {
        let mut calls = Self {
            syntax,
            allowed: Vec::new(),
            forbidden: Vec::new(),
            parallel: tools.parallel,
        };

        let mut bytes = 0;
        let entries = tools.available.iter().zip(&tools.policies).enumerate();
        for (index, (tool, policy)) in entries.unique_by(|(_, (tool, _))| &tool.name) {
            if !policy.is_allowed {
                calls.forbidden.push(&tool.name);
                continue;
            }

            let enforcement = if policy.is_strict {
                Enforcement::Strict
            } else {
                lenient
            };
            let body = call_body(syntax, &tool.parameters, enforcement).map_err(|error| {
                unenforceable(&format!("tools[{index}].function.parameters"), &error)
            })?;

            bytes += body.size_bytes();
            if bytes > MAX_CONSTRAINT_BYTES {
                return Err(unenforceable("tools", &StructuredOutputError::too_large()));
            }
            calls.allowed.push((&tool.name, body));
        }

        Ok(calls)
    }

    /// Matches one or more calls and nothing else.
    pub(super) fn section(&self) -> Format {
        let open = self.syntax.open;
        let padding = open.starts_with('\n').then(Format::newlines);
        Format::sequence(padding.into_iter().chain([self.list(open.trim_start())]))
    }

    /// Matches free text in which every call is valid.
    pub(super) fn within_text(&self) -> Format {
        let CallSyntax { open, begin, .. } = *self.syntax;
        let mut rules = Vec::new();
        let mut excludes = Vec::new();

        match self.syntax.trigger {
            Trigger::Section(marker) => {
                rules.push((marker.to_owned(), self.list(after(open, marker))))
            }
            Trigger::Call(marker) => {
                rules.push((marker.to_owned(), self.call(after(begin, marker))))
            }
            Trigger::Name(prefixes) => {
                let (delimiter, rest) = after(begin, "{name}").split_at(1);
                for prefix in prefixes {
                    let trigger = |name: &&str| format!("{prefix}{name}{delimiter}");
                    excludes.extend(self.forbidden.iter().map(trigger));
                    rules.extend(self.allowed.iter().map(|(name, body)| {
                        (
                            trigger(name),
                            Format::sequence([Format::literal(rest), body.clone()]),
                        )
                    }));
                }
            }
        }

        Format::Triggered { rules, excludes }
    }

    fn list(&self, open: &str) -> Format {
        let call = self.call(self.syntax.begin);
        let separator = self.syntax.separator.filter(|_| self.parallel);
        let more = separator
            .map(|text| Format::sequence([Format::literal(text), call.clone()]).repeated());
        let close = Format::literal(self.syntax.close);
        Format::sequence([Format::literal(open), call, Format::sequence(more), close])
    }

    fn call(&self, begin: &str) -> Format {
        let calls = self.allowed.iter().map(|(name, body)| {
            Format::sequence([Format::literal(begin.replace("{name}", name)), body.clone()])
        });
        Format::one_of(calls.collect())
    }
}

fn after<'a>(text: &'a str, marker: &str) -> &'a str {
    text.split_once(marker).map_or(text, |(_, rest)| rest)
}

/// Whether `parameters` is an empty schema or only an empty list of properties. As a JSON schema,
/// either would let the model invent arguments.
fn declares_no_parameters(parameters: &Value) -> bool {
    const NEUTRAL: [&str; 6] = [
        "type",
        "properties",
        "required",
        "title",
        "description",
        "$schema",
    ];
    let Some(keywords) = parameters.as_object() else {
        return false;
    };
    let is_empty = keywords.is_empty() || parameters["properties"] == json!({});
    is_empty
        && parameters["required"].as_array().is_none_or(Vec::is_empty)
        && keywords.keys().all(|key| NEUTRAL.contains(&key.as_str()))
}

fn call_body(
    syntax: &CallSyntax,
    parameters: &Value,
    enforcement: Enforcement,
) -> Result<Format, StructuredOutputError> {
    let mut schema = schema::reduce(parameters, parameters, enforcement)?;
    schema["type"] = "object".into();
    if declares_no_parameters(parameters) {
        schema["properties"] = json!({});
        schema["additionalProperties"] = false.into();
    }

    let value = |notation| {
        let value = Format::Value(JsonSchema::new(&schema, enforcement), notation);
        Format::sequence([value, Format::literal(syntax.end)])
    };
    let arguments = match syntax.arguments {
        Arguments::Json => value(ValueSyntax::Json),
        Arguments::Python => value(ValueSyntax::Python),
        Arguments::Gemma => value(ValueSyntax::Gemma),
        Arguments::Xml(xml) => xml_arguments::build(xml, &schema, enforcement, syntax.end)?,
    };
    let header = syntax
        .header
        .map(|pattern| Format::Regex(pattern.to_owned()));
    Ok(Format::sequence(header.into_iter().chain([arguments])))
}
