//! Combines a chat request's tools, `tool_choice` and response format with the model's reasoning
//! and tool call formats into one constraint. Performs no I/O.

mod call_syntax;
mod framing;
mod tool_calls;
mod xml_arguments;

use call_syntax::{CallSyntax, Trigger};
pub(crate) use framing::Framing;
use serde_json::json;
use starling_protocol::structured_output::schema::{Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, StructuredOutput, ValueSyntax};
use tool_calls::ToolCalls;

use crate::chat::parse::tool_parsers::ToolFormat;
use crate::chat::request::structured_output::{StructuredOutputParam, relax_until_valid};
use crate::chat::request::tools::{ToolChoice, ToolParams};
use crate::chat::validate::ValidationError;

/// Returns whether a request constrains its output.
pub(crate) fn is_needed(tools: &ToolParams, content: Option<&StructuredOutputParam>) -> bool {
    content.is_some()
        || tools.choice != ToolChoice::Auto
        || tools
            .policies
            .iter()
            .any(|policy| policy.is_strict || !policy.is_allowed)
}

/// Builds the constraint for a request that [needs](is_needed) one. `content` is the client's
/// constraint on the message content. Non-strict tools are relaxed to fit the size limit.
pub(crate) fn build(
    tools: &ToolParams,
    content: Option<&StructuredOutputParam>,
    format: ToolFormat,
    framing: &Framing,
) -> Result<StructuredOutputParam, ValidationError> {
    if let Some(content) = content
        && tools.available.is_empty()
    {
        if *framing == Framing::default() {
            return Ok(content.clone());
        }
        let format = framing.content(content_format(&content.constraint));
        return StructuredOutputParam::validated(framing.message(format, &[]), content.field);
    }

    let syntax = CallSyntax::of(format);
    // A call that began inside the reasoning would escape the constraint.
    let excludes = format.call_prefixes();

    relax_until_valid(|lenient| {
        let calls = ToolCalls::new(&syntax, tools, lenient)?;
        let (constraint, field) = match (&tools.choice, content) {
            (ToolChoice::Auto, None) if may_mention_trigger(&syntax, excludes) => {
                (framing.message(calls.within_text(), excludes), "tools")
            }
            // The free text also matches the reasoning, so a tool call may start inside it.
            (ToolChoice::Auto, None) => (calls.within_text().into(), "tools"),
            (ToolChoice::Auto, Some(content)) => {
                let text = framing.content(content_format(&content.constraint));
                let either = Format::OneOf(vec![calls.section(), text]);
                (framing.message(either, excludes), content.field)
            }
            _ => (framing.message(calls.section(), excludes), "tool_choice"),
        };
        StructuredOutputParam::validated(constraint, field)
    })
}

/// Returns whether reasoning may contain the trigger of a call without starting one.
fn may_mention_trigger(syntax: &CallSyntax, call_prefixes: &[&str]) -> bool {
    match syntax.trigger {
        Trigger::Section(marker) | Trigger::Call(marker) => call_prefixes
            .iter()
            .any(|prefix| prefix.starts_with(marker) && *prefix != marker),
        Trigger::Name(_) => true,
    }
}

fn content_format(constraint: &StructuredOutput) -> Format {
    let json = |text| {
        let enforcement = Enforcement::Strict;
        Format::Value(JsonSchema { text, enforcement }, ValueSyntax::Json)
    };
    match constraint.clone() {
        StructuredOutput::Schema(text) => json(text),
        StructuredOutput::Object => json(json!({"type": "object"}).to_string()),
        StructuredOutput::Regex(pattern) => Format::Regex(pattern),
        StructuredOutput::Choice(texts) => {
            Format::one_of(texts.into_iter().map(Format::Literal).collect())
        }
        StructuredOutput::Grammar(text) => Format::Grammar(text),
        StructuredOutput::Tag(tag) => tag.format,
    }
}
