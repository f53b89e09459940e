//! Converts Python-style literals and unquoted values to JSON, incrementally and without recursion.
//!
//! Numbers are copied as text, so they keep their precision.

use std::sync::Arc;

use serde::de::IgnoredAny;

use super::escape::{escaped, quoted};
use super::parser::Tool;
use super::python_string::PythonStringDecoder;
use super::schema::JsonTypes;

/// Converts an unquoted value. It becomes a string if it is not a valid literal, or if `types`
/// permits strings but not the literal's type.
pub(super) fn value_to_json(text: &str, types: JsonTypes) -> String {
    let is_json = |text: &str| serde_json::from_str::<IgnoredAny>(text).is_ok();
    let (literal, literal_type) = match text.trim() {
        "null" | "None" => ("null", JsonTypes::NULL),
        "true" | "True" => ("true", JsonTypes::BOOLEAN),
        "false" | "False" => ("false", JsonTypes::BOOLEAN),
        other if other.starts_with('[') => (other, JsonTypes::ARRAY),
        other if other.starts_with('{') => (other, JsonTypes::OBJECT),
        other if other.starts_with('"') => (other, JsonTypes::UNKNOWN),
        other => (other, JsonTypes::NUMBER),
    };

    if (types.contains(literal_type) || !types.contains(JsonTypes::STRING)) && is_json(literal) {
        return literal.to_owned();
    }

    if types.excludes_strings() && literal.starts_with(['[', '{']) {
        let mut transcoder = LiteralTranscoder::default();
        let mut json = String::new();
        let mut rest = literal.chars();
        let is_closed = rest.any(|c| transcoder.push(c, &mut json));
        if is_closed && rest.next().is_none() && is_json(&json) {
            return json;
        }
    }

    quoted(text)
}

/// Converts `(key='a', other=[True])` or `{key:"a"}` to JSON. Keys need no quotes.
#[derive(Debug, Default)]
pub(super) struct LiteralTranscoder {
    tools: Arc<[Tool]>,
    name: String,
    /// Types of the current top-level argument.
    argument_types: JsonTypes,
    depth: usize,
    /// An unquoted key or value, or a string that the schema requires to be another type.
    word: String,
    /// A comma is held back, because JSON forbids trailing commas.
    pending_comma: bool,
    /// A key has ended and its value has not.
    in_value: bool,
    string: Option<PythonStringDecoder>,
}

impl LiteralTranscoder {
    /// Creates a transcoder for the arguments of the tool called `name`.
    pub(super) fn new(tools: Arc<[Tool]>, name: &str) -> Self {
        Self {
            tools,
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// Returns true when `c` closes the outermost bracket.
    pub(super) fn push(&mut self, c: char, out: &mut String) -> bool {
        if let Some(string) = &mut self.string {
            let mut text = String::new();
            if string.push(c, &mut text) {
                self.push_string(&text, out);
                return false;
            }
            self.string = None;
            self.end_string(out);
        }

        match c {
            '"' | '\'' if matches!(self.word.as_str(), "" | "r") => {
                self.string = Some(PythonStringDecoder::new(c, self.word == "r"));
                self.word.clear();
                self.begin_string(out);
            }
            '{' | '[' | '(' => {
                self.flush_value(out);
                self.flush_comma(out);
                let is_object = c == '{' || (c == '(' && self.depth == 0);
                out.push(if is_object { '{' } else { '[' });
                self.depth += 1;
            }
            '}' | ']' | ')' => {
                self.flush_value(out);
                self.pending_comma = false;
                self.depth = self.depth.saturating_sub(1);
                let is_object = c == '}' || (c == ')' && self.depth == 0);
                out.push(if is_object { '}' } else { ']' });
                return self.depth == 0;
            }
            ',' => {
                self.flush_value(out);
                self.pending_comma = true;
            }
            ':' | '=' if !self.in_value => self.flush_key(out),
            c if c.is_whitespace() && self.word.is_empty() => {}
            c => self.word.push(c),
        }

        false
    }

    pub(super) fn begin_string(&mut self, out: &mut String) {
        // Text before the quote is a syntax error, and must not be joined to a later word.
        out.extend(self.word.drain(..));
        self.flush_comma(out);
        if !self.value_types().excludes_strings() {
            out.push('"');
        }
    }

    pub(super) fn push_string(&mut self, text: &str, out: &mut String) {
        if self.value_types().excludes_strings() {
            self.word.push_str(text);
        } else {
            out.push_str(&escaped(text));
        }
    }

    pub(super) fn end_string(&mut self, out: &mut String) {
        let types = self.value_types();
        if types.excludes_strings() {
            out.push_str(&value_to_json(&std::mem::take(&mut self.word), types));
        } else {
            out.push('"');
        }
    }

    fn value_types(&self) -> JsonTypes {
        if self.depth == 1 && self.in_value {
            self.argument_types
        } else {
            JsonTypes::UNKNOWN
        }
    }

    fn flush_comma(&mut self, out: &mut String) {
        if std::mem::take(&mut self.pending_comma) {
            out.push_str(", ");
        }
    }

    fn flush_key(&mut self, out: &mut String) {
        self.flush_comma(out);
        let key = self.word.trim_end();
        if self.depth == 1 {
            self.argument_types = JsonTypes::of_argument(&self.tools, &self.name, key);
        }
        // A quoted key has already been written.
        if !key.is_empty() {
            out.push_str(&quoted(key));
        }
        out.push_str(": ");
        self.word.clear();
        self.in_value = true;
    }

    fn flush_value(&mut self, out: &mut String) {
        if !self.word.is_empty() {
            self.flush_comma(out);
            match self.word.trim_end() {
                "None" | "null" => out.push_str("null"),
                word => out.push_str(&value_to_json(word, self.value_types())),
            }
            self.word.clear();
        }
        self.in_value = false;
    }
}
