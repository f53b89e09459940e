//! Renders tool calls for templates that do not support them, and detects a template's tool call
//! format.

use minijinja::Value;
use minijinja::value::Serde;
use serde_json::Value as Json;
use strum::VariantArray;

use super::python_compat::{JsonStyle, json_dumps};
use crate::postprocess::tool_parsers::{Tool, ToolCallExtractor, ToolFormat, ToolParserConfig};
use crate::postprocess::{AggregatedOutput, ChoiceDelta};

/// Serializes JSON with Python's spacing, which most models use.
pub fn to_python_json(value: &Json) -> String {
    json_dumps(&Value::from(Serde(value)), &JsonStyle::default())
}

/// Renders one call. `arguments` is an object, or a string if it failed to parse.
pub fn render_tool_call(format: ToolFormat, name: &str, arguments: &Json) -> String {
    let text = |value: &Json| match value {
        Json::String(text) => text.clone(),
        other => to_python_json(other),
    };
    let arguments_text = text(arguments);
    let fields = arguments.as_object().into_iter().flatten();
    let fields = fields.map(|(key, value)| (key, text(value)));
    match format {
        ToolFormat::Hermes => format!(
            "<tool_call>\n{{\"name\": \"{name}\", \"arguments\": {arguments_text}}}\n</tool_call>"
        ),
        ToolFormat::Llama3Json => {
            format!("{{\"name\": \"{name}\", \"parameters\": {arguments_text}}}")
        }
        ToolFormat::Mistral => format!("[TOOL_CALLS]{name}[ARGS]{arguments_text}"),
        ToolFormat::Qwen3Coder => {
            let render_field = |(key, value)| format!("<parameter={key}>\n{value}\n</parameter>\n");
            let rendered: String = fields.map(render_field).collect();
            format!("<tool_call>\n<function={name}>\n{rendered}</function>\n</tool_call>")
        }
        ToolFormat::Glm45 => {
            let render_field = |(key, value)| {
                format!("<arg_key>{key}</arg_key>\n<arg_value>{value}</arg_value>\n")
            };
            let rendered: String = fields.map(render_field).collect();
            format!("<tool_call>{name}\n{rendered}</tool_call>")
        }
        ToolFormat::DeepseekV3 => format!(
            "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>{name}<｜tool▁sep｜>{arguments_text}<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
        ),
    }
}

/// Returns the format in which `text` parses as exactly the given call.
///
/// Llama 3's tool calls are bare JSON, which also occurs inside the other formats' tags, so that
/// format is tried only with `allow_untagged`.
pub fn detect_tool_format(
    text: &str,
    name: &str,
    arguments: &Json,
    allow_untagged: bool,
) -> Option<ToolFormat> {
    let parses = |format: &ToolFormat| {
        if *format == ToolFormat::Qwen3Coder && !text.contains("<tool_call>") {
            // Other models use `<function=` inside different outer tags.
            return false;
        }
        let tools = [Tool {
            name: name.to_owned(),
            parameters: Json::Null,
        }]
        .into();
        let mut parser = ToolCallExtractor::new(&ToolParserConfig {
            format: *format,
            tools,
            single_call: false,
        });
        let mut delta = ChoiceDelta::default();
        let mut aggregated = AggregatedOutput::new(1);
        parser.push(text, &mut delta);
        parser.finish(false, &mut delta);
        aggregated.append(0, &mut delta);
        let [call] = aggregated.outputs[0].tool_calls.as_slice() else {
            return false;
        };
        call.name == name
            && serde_json::from_str::<Json>(&call.arguments)
                .is_ok_and(|parsed| parsed == *arguments)
    };
    let formats = ToolFormat::VARIANTS.iter().copied();
    formats
        .filter(|format| allow_untagged || *format != ToolFormat::Llama3Json)
        .find(parses)
}
