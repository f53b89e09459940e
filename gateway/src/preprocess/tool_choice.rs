//! The form of an answer that must call a tool, as a grammar for the engine.
//!
//! Calls with marks are held to their own form where the marks are text and the arguments JSON; all others to bare JSON, as
//! Llama writes it, which no model finds strange. Arguments keep to the schema of their tool, `strict` or not.

use serde_json::Value as Json;

use crate::postprocess::tool_parsers::Tool;
use crate::postprocess::tool_parsers::ToolFormat;

/// The grammar, in Lark's notation, and the format in which the answer is then to be read. `thinking`: the prompt has opened
/// `<think>`, so thoughts come first.
#[must_use]
pub fn grammar(format: ToolFormat, tools: &[&Tool], several: bool, thinking: bool) -> (String, ToolFormat) {
    let hermes = format == ToolFormat::Hermes;
    let (format, between) = if hermes { (format, "\n") } else { (ToolFormat::Llama3Json, "; ") };
    let thoughts = if thinking { "THOUGHTS \"\\n\\n\" " } else { "" };
    let more = if several { format!(" ({} call)*", quoted(between)) } else { String::new() };
    let names: Vec<String> = (0..tools.len()).map(|index| format!("call_{index}")).collect();
    let mut out = format!("start: {thoughts}call{more}\ncall: {}\n", names.join(" | "));
    for (index, tool) in tools.iter().enumerate() {
        let (before, after) = if hermes {
            (format!("<tool_call>\n{{\"name\": \"{}\", \"arguments\": ", tool.name), "}\n</tool_call>")
        } else {
            (format!("{{\"name\": \"{}\", \"parameters\": ", tool.name), "}")
        };
        let (before, after) = (quoted(&before), quoted(after));
        out.push_str(&format!("call_{index}: {before} arguments_{index} {after}\n"));
        out.push_str(&format!("arguments_{index}: %json {}\n", tool.parameters));
    }
    if thinking {
        // Up to the first closing mark; other marks may stand in it.
        out.push_str("THOUGHTS: /[^<]*(<[^<\\/][^<]*)*<\\/think>/\n");
    }
    (out, format)
}

fn quoted(text: &str) -> String {
    Json::from(text).to_string()
}
