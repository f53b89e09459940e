//! Renders tool calls for templates that do not support them, and detects a template's tool call
//! format.

use itertools::Itertools;
use minijinja::Value;
use minijinja::value::Serde;
use serde_json::Value as Json;
use strum::VariantArray;

use super::python_compat::{JsonStyle, json_dumps};
use crate::chat::parse::tool_parsers::{Tool, ToolCallExtractor, ToolFormat, ToolParserConfig};
use crate::chat::parse::{AggregatedOutput, ChoiceDelta};

/// Serializes JSON with Python's spacing, which most models use.
pub fn to_python_json(value: &Json) -> String {
    json_dumps(&Value::from(Serde(value)), &JsonStyle::default())
}

/// Renders one call. `arguments` is an object.
pub fn render_tool_call(format: ToolFormat, name: &str, arguments: &Json) -> String {
    let json = unquoted(arguments);
    let object = format!("{{\"name\": \"{name}\", \"arguments\": {json}}}");
    let fields = render_fields(format, arguments);

    match format {
        ToolFormat::Hermes => format!("<tool_call>\n{object}\n</tool_call>"),
        ToolFormat::Llama3Json => format!("{{\"name\": \"{name}\", \"parameters\": {json}}}"),
        ToolFormat::Pythonic => format!("[{name}({fields})]"),
        ToolFormat::Mistral => format!("[TOOL_CALLS]{name}[ARGS]{json}"),
        ToolFormat::MistralNemo => format!("[TOOL_CALLS][{object}]"),
        ToolFormat::Granite => format!("<|tool_call|>[{object}]"),
        ToolFormat::NemotronJson => format!("<TOOLCALL>[{object}]</TOOLCALL>"),
        ToolFormat::Phi4MiniJson => format!("functools[{object}]"),
        ToolFormat::Qwen3Coder => {
            format!("<tool_call>\n<function={name}>\n{fields}</function>\n</tool_call>")
        }
        ToolFormat::DeepseekV3 => format!(
            "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>function<｜tool▁sep｜>{name}\n\
             ```json\n{json}\n```<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
        ),
        ToolFormat::DeepseekV31 => format!(
            "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>{name}<｜tool▁sep｜>{json}\
             <｜tool▁call▁end｜><｜tool▁calls▁end｜>"
        ),
        ToolFormat::DeepseekV32 | ToolFormat::DeepseekV4 => format!(
            "{}\n<｜DSML｜invoke name=\"{name}\">\n{fields}</｜DSML｜invoke>\n{}",
            format.tags()[1],
            format.tags()[2]
        ),
        ToolFormat::DeepseekV41 => format!(
            "<｜DSML｜ calls>\n<｜DSML｜ invoke name=\"{name}\">\n{fields}\
             </｜DSML｜ invoke>\n</｜DSML｜ calls>"
        ),
        ToolFormat::Glm45 => format!("<tool_call>{name}\n{fields}</tool_call>"),
        ToolFormat::Glm47 => format!("<tool_call>{name}{fields}</tool_call>"),
        ToolFormat::Harmony => {
            format!("<|channel|>commentary to=functions.{name}<|message|>{json}<|call|>")
        }
        ToolFormat::KimiK2 => format!(
            "<|tool_calls_section_begin|><|tool_call_begin|>functions.{name}:0\
             <|tool_call_argument_begin|>{json}<|tool_call_end|><|tool_calls_section_end|>"
        ),
        ToolFormat::KimiK3 => format!(
            "<|open|>tools<|sep|><|open|>call tool=\"{name}\" index=\"1\"<|sep|>{fields}\
             <|close|>call<|sep|><|close|>tools<|sep|>"
        ),
        ToolFormat::MinimaxM2 => format!(
            "<minimax:tool_call>\n<invoke name=\"{name}\">\n{fields}</invoke>\n</minimax:tool_call>"
        ),
        ToolFormat::MinimaxM3 => format!(
            "{M3}<tool_call>\n{M3}<invoke name=\"{name}\">{fields}{M3}</invoke>\n{M3}</tool_call>"
        ),
        ToolFormat::Gemma4 => format!("<|tool_call>call:{name}{{{fields}}}<tool_call|>"),
        ToolFormat::Muse => format!(
            "<atem:function_calls>\n<atem:invoke name=\"{name}\">\n{fields}\
             </atem:invoke>\n</atem:function_calls>"
        ),
    }
}

/// The token before each MiniMax M3 tag.
const M3: &str = "]<]minimax[>[";

fn unquoted(value: &Json) -> String {
    value
        .as_str()
        .map_or_else(|| to_python_json(value), str::to_owned)
}

/// Renders the arguments for a format that does not write them as a JSON object.
fn render_fields(format: ToolFormat, arguments: &Json) -> String {
    let render = |(key, value): (&String, &Json)| {
        let text = unquoted(value);
        let is_string = value.is_string();
        match format {
            ToolFormat::Pythonic => format!("{key}={}", to_python_json(value)),
            ToolFormat::Qwen3Coder => format!("<parameter={key}>\n{text}\n</parameter>\n"),
            ToolFormat::DeepseekV32 | ToolFormat::DeepseekV4 => format!(
                "<｜DSML｜parameter name=\"{key}\" string=\"{is_string}\">{text}\
                 </｜DSML｜parameter>\n"
            ),
            ToolFormat::DeepseekV41 => format!(
                "<｜DSML｜ parameter name=\"{key}\" string=\"{is_string}\">{text}\
                 </｜DSML｜ parameter>\n"
            ),
            ToolFormat::Glm45 => {
                format!("<arg_key>{key}</arg_key>\n<arg_value>{text}</arg_value>\n")
            }
            ToolFormat::Glm47 => format!("<arg_key>{key}</arg_key><arg_value>{text}</arg_value>"),
            ToolFormat::KimiK3 => format!(
                "<|open|>argument key=\"{key}\" type=\"{}\"<|sep|>{text}<|close|>argument<|sep|>",
                type_of(value)
            ),
            ToolFormat::MinimaxM2 => format!("<parameter name=\"{key}\">{text}</parameter>\n"),
            ToolFormat::MinimaxM3 => format!("{M3}<{key}>{text}{M3}</{key}>"),
            ToolFormat::Gemma4 if is_string => format!("{key}:<|\"|>{text}<|\"|>"),
            ToolFormat::Gemma4 => format!("{key}:{text}"),
            ToolFormat::Muse => format!("<atem:parameter name=\"{key}\">{text}</atem:parameter>\n"),
            _ => String::new(),
        }
    };

    let separator = match format {
        ToolFormat::Pythonic => ", ",
        ToolFormat::Gemma4 => ",",
        _ => "",
    };
    let fields = arguments.as_object().into_iter().flatten();
    fields.map(render).join(separator)
}

pub(crate) fn type_of(value: &Json) -> &'static str {
    match value {
        Json::Null => "null",
        Json::Bool(_) => "boolean",
        Json::Number(_) => "number",
        Json::String(_) => "string",
        Json::Array(_) => "array",
        Json::Object(_) => "object",
    }
}

/// Returns the format in which `text` parses as exactly the given call.
///
/// Llama's calls are bare JSON or Python, which also occur inside other formats' tags, so its
/// formats are tried last and only with `allow_untagged`.
pub fn detect_tool_format(
    text: &str,
    name: &str,
    arguments: &Json,
    allow_untagged: bool,
) -> Option<ToolFormat> {
    let parses = |format: &ToolFormat| {
        let tools = [Tool {
            name: name.to_owned(),
            parameters: Json::Null,
        }]
        .into();
        let mut parser = ToolCallExtractor::new(&ToolParserConfig {
            format: *format,
            tools,
            single_call: false,
            first_call_number: 0,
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

    // Tells apart formats that share a parser, or whose parser tolerates other outer tags.
    let is_candidate = |format: &ToolFormat| match format {
        ToolFormat::Llama3Json | ToolFormat::Pythonic => false,
        ToolFormat::Mistral => !text.contains("\"arguments\""),
        ToolFormat::DeepseekV3 => text.contains("```json"),
        ToolFormat::DeepseekV32 => text.contains("<｜DSML｜function_calls>"),
        ToolFormat::Glm45 => text.contains("\n<arg_key>"),
        ToolFormat::Qwen3Coder => text.contains("<tool_call>"),
        ToolFormat::MinimaxM2 => text.contains("<minimax:tool_call>"),
        _ => true,
    };

    let tagged = ToolFormat::VARIANTS.iter().copied().filter(is_candidate);
    let untagged = allow_untagged.then_some([ToolFormat::Llama3Json, ToolFormat::Pythonic]);
    tagged.chain(untagged.into_iter().flatten()).find(parses)
}
