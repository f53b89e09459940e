//! Arguments that a model writes one by one, a key and a value as bare text between marks.
//!
//! They become JSON by the types of the tool's schema: strings as they come, all other values when they are complete. What
//! is no JSON of its own is a string.

use std::sync::Arc;

use serde_json::Value as Json;

use super::parser::Sink;
use super::parser::Tool;

/// The arguments of one call after the other.
#[derive(Debug)]
pub(super) struct Values {
    offered: Arc<[Tool]>,
    /// Name of the open call.
    name: String,
    /// It has an argument.
    filled: bool,
    value: Value,
}

#[derive(Debug, Default)]
enum Value {
    #[default]
    None,
    /// A string, which is written as it comes.
    Words {
        /// Nothing of it has come.
        fresh: bool,
        /// A line end is held back: the last one belongs to the mark behind it.
        line_end: bool,
    },
    /// Anything else, held until it is complete.
    Other { schema: Json, text: String },
}

impl Values {
    pub(super) fn new(offered: Arc<[Tool]>) -> Self {
        Self { offered, name: String::new(), filled: false, value: Value::None }
    }

    /// A call begins.
    pub(super) fn begin(&mut self, name: &str, out: &mut Sink<'_>) {
        name.clone_into(&mut self.name);
        self.filled = false;
        out.begin(name);
    }

    /// A value follows.
    pub(super) fn key(&mut self, key: &str, out: &mut Sink<'_>) {
        let tool = self.offered.iter().find(|tool| tool.name == self.name);
        let schema = tool.map_or(Json::Null, |tool| tool.parameters["properties"][key].clone());
        let before = if self.filled { ", " } else { "{" };
        out.arguments(&format!("{before}{}: ", quoted(key)));
        self.filled = true;
        self.value = if schema["type"] == "string" {
            out.arguments("\"");
            Value::Words { fresh: true, line_end: false }
        } else {
            Value::Other { schema, text: String::new() }
        };
    }

    /// More of the value.
    pub(super) fn text(&mut self, text: &str, out: &mut Sink<'_>) {
        match &mut self.value {
            Value::None => {}
            Value::Other { text: held, .. } => held.push_str(text),
            Value::Words { fresh, line_end } => {
                let mut shown = String::new();
                for c in text.chars() {
                    if std::mem::take(line_end) {
                        shown.push('\n');
                    }
                    if c == '\n' {
                        *line_end = !*fresh;
                    } else {
                        shown.push(c);
                    }
                    *fresh = false;
                }
                let quoted = quoted(&shown);
                out.arguments(&quoted[1..quoted.len() - 1]);
            }
        }
    }

    /// The value is complete.
    pub(super) fn end(&mut self, out: &mut Sink<'_>) {
        match std::mem::take(&mut self.value) {
            Value::None => {}
            Value::Words { .. } => out.arguments("\""),
            Value::Other { schema, text } => out.arguments(&json_of(&text, &schema)),
        }
    }

    /// The call is complete.
    pub(super) fn close(&mut self, out: &mut Sink<'_>) {
        if self.filled {
            out.arguments("}");
        }
        out.end();
    }

    /// The text is over in the middle of a call: what is held is shown as it is.
    pub(super) fn cut(&mut self, out: &mut Sink<'_>) {
        if let Value::Other { text, .. } = std::mem::take(&mut self.value) {
            out.arguments(&text);
        }
    }
}

fn quoted(text: &str) -> String {
    Json::from(text).to_string()
}

/// The JSON of a bare value.
fn json_of(text: &str, schema: &Json) -> String {
    let bare = text.trim();
    let words = |text: &str| {
        let text = text.strip_prefix('\n').unwrap_or(text);
        quoted(text.strip_suffix('\n').unwrap_or(text))
    };
    match bare {
        "null" | "None" => "null".to_owned(),
        _ if may_be_string(schema) => words(text),
        "True" | "False" => bare.to_lowercase(),
        _ if serde_json::from_str::<Json>(bare).is_ok() => bare.to_owned(),
        _ => words(text),
    }
}

/// True for a string that may also be something else, as optional ones are.
fn may_be_string(schema: &Json) -> bool {
    let any = |list: &Json, is: &dyn Fn(&Json) -> bool| list.as_array().is_some_and(|list| list.iter().any(is));
    schema["type"] == "string"
        || any(&schema["type"], &|kind| kind == "string")
        || any(&schema["anyOf"], &may_be_string)
        || any(&schema["oneOf"], &may_be_string)
        || any(&schema["enum"], &Json::is_string)
}
