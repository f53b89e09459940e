//! Builds the grammar that forces a tool call when `tool_choice` is `required` or names a tool.
//!
//! Models that use the Hermes `<tool_call>` format keep it. All others are constrained to Llama 3's
//! bare JSON format. Arguments always follow the tool's schema, regardless of `strict`.

use itertools::Itertools;
use serde_json::Value as Json;

use crate::postprocess::tool_parsers::{Tool, ToolFormat};

/// Returns a Lark grammar and the format in which to parse the output. With `starts_in_reasoning`,
/// the grammar first accepts text up to `</think>`.
pub fn build_grammar(
    format: ToolFormat,
    tools: &[&Tool],
    parallel: bool,
    starts_in_reasoning: bool,
) -> (String, ToolFormat) {
    let hermes = format == ToolFormat::Hermes;
    let (format, separator) = if hermes {
        (format, "\n")
    } else {
        (ToolFormat::Llama3Json, "; ")
    };
    let reasoning = if starts_in_reasoning {
        "REASONING \"\\n\\n\" "
    } else {
        ""
    };
    let repetition = if parallel {
        format!(" ({} call)*", quoted(separator))
    } else {
        String::new()
    };
    let mut names = (0..tools.len()).map(|index| format!("call_{index}"));
    let alternatives = names.join(" | ");
    let mut out = format!("start: {reasoning}call{repetition}\ncall: {alternatives}\n");
    let suffix = quoted(if hermes { "}\n</tool_call>" } else { "}" });
    for (index, Tool { name, parameters }) in tools.iter().enumerate() {
        let prefix = quoted(&if hermes {
            format!("<tool_call>\n{{\"name\": \"{name}\", \"arguments\": ")
        } else {
            format!("{{\"name\": \"{name}\", \"parameters\": ")
        });
        out += &format!("call_{index}: {prefix} arguments_{index} {suffix}\n");
        out += &format!("arguments_{index}: %json {parameters}\n");
    }
    if starts_in_reasoning {
        // Matches up to the first closing tag; opening tags may occur before it.
        out.push_str("REASONING: /[^<]*(<[^<\\/][^<]*)*<\\/think>/\n");
    }
    (out, format)
}

fn quoted(text: &str) -> String {
    Json::from(text).to_string()
}
