//! Writes tool calls as a model would: for templates that have no words for them, and to learn which words one has.

use minijinja::Value;
use minijinja::value::Serde;
use serde_json::Value as Json;

use super::python_compat::JsonStyle;
use super::python_compat::json_dumps;
use crate::postprocess::Piece;
use crate::postprocess::Transcript;
use crate::postprocess::tool_parsers::Tool;
use crate::postprocess::tool_parsers::ToolFormat;
use crate::postprocess::tool_parsers::ToolRules;
use crate::postprocess::tool_parsers::ToolText;

/// JSON with the spaces that Python, and so most models, write.
#[must_use]
pub fn json_text(value: &Json) -> String {
    json_dumps(&Value::from(Serde(value)), &JsonStyle::default())
}

/// The text of a call. `arguments` is an object, or a text that should have been one.
#[must_use]
pub fn spell(format: ToolFormat, name: &str, arguments: &Json) -> String {
    let text = |value: &Json| value.as_str().map_or_else(|| json_text(value), str::to_owned);
    let whole = text(arguments);
    match format {
        ToolFormat::Hermes => format!("<tool_call>\n{{\"name\": \"{name}\", \"arguments\": {whole}}}\n</tool_call>"),
        ToolFormat::Llama3Json => format!("{{\"name\": \"{name}\", \"parameters\": {whole}}}"),
        ToolFormat::Mistral => format!("[TOOL_CALLS]{name}[ARGS]{whole}"),
        ToolFormat::Qwen3Coder => {
            let fields = arguments.as_object().into_iter().flatten();
            let one = |(key, value): (&String, &Json)| format!("<parameter={key}>\n{}\n</parameter>\n", text(value));
            let all: String = fields.map(one).collect();
            format!("<tool_call>\n<function={name}>\n{all}</function>\n</tool_call>")
        }
        ToolFormat::Glm45 => {
            let fields = arguments.as_object().into_iter().flatten();
            let one = |(key, value): (&String, &Json)| {
                format!("<arg_key>{key}</arg_key>\n<arg_value>{}</arg_value>\n", text(value))
            };
            let all: String = fields.map(one).collect();
            format!("<tool_call>{name}\n{all}</tool_call>")
        }
        ToolFormat::DeepseekV3 => format!(
            "<｜tool▁calls▁begin｜><｜tool▁call▁begin｜>{name}<｜tool▁sep｜>{whole}<｜tool▁call▁end｜><｜tool▁calls▁end｜>"
        ),
    }
}

/// The format in which `text` has one call, of `name` with `arguments`. Llama's, which has no marks, is looked for only
/// where it is usual (`bare`): it would be found within others, too.
#[must_use]
pub fn spelt_in(text: &str, name: &str, arguments: &Json, bare: bool) -> Option<ToolFormat> {
    let reads = |format: &ToolFormat| {
        if *format == ToolFormat::Qwen3Coder && !text.contains("<tool_call>") {
            // Others write functions alike, between marks of their own.
            return false;
        }
        let offered = [Tool { name: name.to_owned(), parameters: Json::Null }].into();
        let mut parser = ToolText::new(&ToolRules { format: *format, offered, one: false });
        let (mut piece, mut found) = (Piece::default(), Transcript::new(1));
        parser.push(text, &mut piece);
        parser.finish(false, &mut piece);
        found.absorb(0, &mut piece);
        let [call] = found.answers[0].calls.as_slice() else { return false };
        call.name == name && serde_json::from_str::<Json>(&call.arguments).is_ok_and(|read| read == *arguments)
    };
    let formats = ToolFormat::NAMES.iter().map(|(_, format)| *format);
    formats.filter(|format| bare || *format != ToolFormat::Llama3Json).find(reads)
}
