//! Converts XML-style key-value tool arguments to JSON.
//!
//! Types come from the tool's schema. Strings are streamed; other values are buffered until
//! complete and become strings if they are not valid JSON.

use std::sync::Arc;

use super::escape::{escaped, quoted};
use super::literal::value_to_json;
use super::parser::{Tool, ToolCallSink};
use super::schema::{JsonTypes, declared_keys};
use crate::metrics::fallback::Fallback;

/// Bounds the end of a string that is held back because it may be a misspelled closing tag.
const MAX_TAG_BYTES: usize = 32;

/// Writes the arguments of successive calls as JSON objects.
#[derive(Debug)]
pub(super) struct XmlArgumentWriter {
    tools: Arc<[Tool]>,
    /// Name of the current tool.
    name: String,
    /// The keys of the current call so far.
    keys: Vec<String>,
    /// A newline on each side of a value belongs to the tags.
    newline_framing: bool,
    value: Option<PendingValue>,
}

#[derive(Debug)]
struct PendingValue {
    types: JsonTypes,
    /// The part of the value that is not yet written.
    text: String,
    last_char: Option<char>,
    has_text: bool,
    has_markup: bool,
}

/// Whether a tag after `previous` reads as a mention of the tag in prose or source code.
pub(super) fn is_mention(previous: Option<char>) -> bool {
    matches!(previous, Some(' ' | '`' | '"' | '\''))
}

impl XmlArgumentWriter {
    pub(super) fn new(tools: Arc<[Tool]>) -> Self {
        Self {
            tools,
            name: String::new(),
            keys: Vec::new(),
            newline_framing: false,
            value: None,
        }
    }

    pub(super) fn with_newline_framing(self) -> Self {
        Self {
            newline_framing: true,
            ..self
        }
    }

    /// Sets the tool of the next call.
    pub(super) fn select_tool(&mut self, name: &str) {
        name.clone_into(&mut self.name);
        self.keys.clear();
    }

    /// Returns false if the selected tool cannot be called.
    pub(super) fn begin_call(&mut self, out: &mut ToolCallSink<'_>) -> bool {
        let Some(name) = out.begin_call(&self.name) else {
            return false;
        };
        self.name = name;
        true
    }

    /// Whether the tool's schema declares `key` and the call has no value for it yet.
    pub(super) fn lacks(&self, key: &str) -> bool {
        declared_keys(&self.tools, &self.name).any(|declared| declared == key) && self.is_new(key)
    }

    /// Whether the opening tag of `key` inside a value starts the next argument.
    pub(super) fn starts_argument(&self, key: &str, previous: Option<char>) -> bool {
        if declared_keys(&self.tools, &self.name).next().is_none() {
            return previous == Some('\n') && self.is_new(key);
        }
        self.lacks(key) && !is_mention(previous)
    }

    /// The last character of the current value.
    pub(super) fn last_char(&self) -> Option<char> {
        self.value.as_ref()?.last_char
    }

    /// Whether a closing tag at this point is unlikely to be part of the value.
    pub(super) fn expects_closing_tag(&self) -> bool {
        self.value.as_ref().is_some_and(|value| {
            let is_framed = !self.newline_framing || value.last_char == Some('\n');
            is_framed && !value.has_markup && !is_mention(value.last_char)
        })
    }

    pub(super) fn is_current_key(&self, key: &str) -> bool {
        self.keys.last().is_some_and(|current| current == key)
    }

    /// Handles a repeated opening tag. Returns false if the value has text, which the tag continues.
    pub(super) fn restart_value(&mut self, out: &mut ToolCallSink<'_>) -> bool {
        let Some(value) = self.value.as_mut().filter(|value| !value.has_text) else {
            return false;
        };
        out.record(Fallback::ToolCallRepaired);
        value.text.clear();
        value.last_char = None;
        true
    }

    pub(super) fn begin_value(&mut self, key: &str, out: &mut ToolCallSink<'_>) {
        let types = JsonTypes::of_argument(&self.tools, &self.name, key);
        self.begin_typed_value(key, types, out);
    }

    pub(super) fn begin_typed_value(
        &mut self,
        key: &str,
        types: JsonTypes,
        out: &mut ToolCallSink<'_>,
    ) {
        let separator = if self.keys.is_empty() { "{" } else { ", " };
        let quote = if types == JsonTypes::STRING { "\"" } else { "" };
        out.push_arguments(&format!("{separator}{}: {quote}", quoted(key)));

        self.keys.push(key.to_owned());
        self.value = Some(PendingValue {
            types,
            text: String::new(),
            last_char: None,
            has_text: false,
            has_markup: false,
        });
    }

    pub(super) fn push_value(&mut self, chunk: &str, out: &mut ToolCallSink<'_>) {
        let Some(value) = &mut self.value else {
            return;
        };
        let is_framed = self.newline_framing && value.last_char.is_none();
        let unframed = chunk.strip_prefix('\n').filter(|_| is_framed);
        value.text.push_str(unframed.unwrap_or(chunk));
        value.last_char = chunk.chars().next_back().or(value.last_char);
        value.has_text |= !chunk.trim().is_empty();
        value.has_markup |= chunk.contains('<');

        if value.types == JsonTypes::STRING {
            let text = value.text.as_str();
            let tag = text
                .rfind('<')
                .filter(|start| text.len() - start <= MAX_TAG_BYTES);
            let end = without_newline(&text[..tag.unwrap_or(text.len())]).len();
            out.push_arguments(&escaped(&text[..end]));
            value.text.drain(..end);
        }
    }

    pub(super) fn end_value(&mut self, out: &mut ToolCallSink<'_>) {
        let Some(value) = self.value.take() else {
            return;
        };
        let text = if self.newline_framing {
            without_newline(&value.text)
        } else {
            &value.text
        };
        write_value(text, value.types, out);
    }

    /// Ends a value whose `closing_tag` is missing or misspelled.
    pub(super) fn end_unclosed_value(&mut self, closing_tag: &str, out: &mut ToolCallSink<'_>) {
        let Some(mut value) = self.value.take() else {
            return;
        };
        out.record(Fallback::ToolCallRepaired);

        let text = without_newline(&value.text);
        let Some(start) = find_misspelled_tag(text, closing_tag) else {
            return write_value(text, value.types, out);
        };
        value.text.truncate(start);
        self.value = Some(value);
        self.end_value(out);
    }

    pub(super) fn end_call(&mut self, out: &mut ToolCallSink<'_>) {
        self.end_value(out);
        if !self.keys.is_empty() {
            out.push_arguments("}");
        }
        self.keys.clear();
        out.end_call();
    }

    /// Gives up on a malformed call, and emits the unwritten part of its value as content.
    pub(super) fn abandon_call(&mut self, out: &mut ToolCallSink<'_>) {
        out.abandon_call();
        if let Some(value) = self.value.take() {
            out.push_text(&value.text);
        }
    }

    /// Emits the rest of the value, without ending it, when the output is cut short.
    pub(super) fn flush_truncated(&mut self, out: &mut ToolCallSink<'_>) {
        match self.value.take() {
            Some(value) if value.types == JsonTypes::STRING => {
                out.push_arguments(&escaped(&value.text));
            }
            Some(value) => out.push_arguments(&value.text),
            None => {}
        }
    }

    fn is_new(&self, key: &str) -> bool {
        self.keys.iter().all(|seen| seen != key)
    }
}

/// Finds a tag at the end of `text` that starts like `closing_tag`.
fn find_misspelled_tag(text: &str, closing_tag: &str) -> Option<usize> {
    let start = text.rfind(&closing_tag[.."</par".len()])?;
    let name = text[start + 2..].trim_end_matches('>');
    let is_tag = name.chars().all(|c| c.is_alphabetic() || "_:".contains(c));
    is_tag.then_some(start)
}

fn without_newline(text: &str) -> &str {
    text.strip_suffix('\n').unwrap_or(text)
}

fn write_value(text: &str, types: JsonTypes, out: &mut ToolCallSink<'_>) {
    if types == JsonTypes::STRING {
        out.push_arguments(&(escaped(text) + "\""));
    } else {
        out.push_arguments(&value_to_json(text, types));
    }
}
