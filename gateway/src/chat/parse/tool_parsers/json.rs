//! Incremental parser for tool calls in JSON.
//!
//! Arguments are passed on without reserialization, so streaming and non-streaming
//! responses match even when the output is truncated.

use std::sync::Arc;

use super::parser::{Tool, ToolCallSink};

/// Position of a character relative to the value being scanned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValuePosition {
    Inside,
    /// The value's last character.
    Last,
    /// The value ended before this character.
    After,
}

/// Finds the end of a JSON value that has no leading whitespace.
#[derive(Debug, Default)]
pub(super) struct JsonValueScanner {
    depth: u32,
    in_string: bool,
    escaped: bool,
}

impl JsonValueScanner {
    /// Creates a scanner that has consumed the value's first character.
    pub(super) fn starting_with(c: char) -> Self {
        let mut scanner = Self::default();
        scanner.push(c);
        scanner
    }

    pub(super) fn push(&mut self, c: char) -> ValuePosition {
        if self.in_string {
            match c {
                _ if self.escaped => self.escaped = false,
                '\\' => self.escaped = true,
                '"' => self.in_string = false,
                _ => {}
            }
            return if self.in_string || self.depth > 0 {
                ValuePosition::Inside
            } else {
                ValuePosition::Last
            };
        }

        match c {
            '"' => self.in_string = true,
            '{' | '[' => self.depth += 1,
            '}' | ']' if self.depth == 1 => return ValuePosition::Last,
            '}' | ']' if self.depth > 0 => self.depth -= 1,
            _ if self.depth == 0 && (matches!(c, '}' | ']' | ',') || c.is_whitespace()) => {
                return ValuePosition::After;
            }
            _ => {}
        }

        ValuePosition::Inside
    }
}

/// Unescapes a JSON string, starting after its opening quote.
#[derive(Debug, Default)]
struct JsonStringDecoder {
    escape: EscapeState,
    high_surrogate: Option<u16>,
}

#[derive(Debug, Default)]
enum EscapeState {
    #[default]
    None,
    Backslash,
    Hex {
        digits: u8,
        unit: u16,
    },
}

impl JsonStringDecoder {
    /// True when `c` closes the string.
    fn push(&mut self, c: char, out: &mut String) -> bool {
        match std::mem::take(&mut self.escape) {
            EscapeState::None if c == '"' => {
                self.flush_lone_surrogate(out);
                return true;
            }
            EscapeState::None if c == '\\' => self.escape = EscapeState::Backslash,
            EscapeState::None => self.push_literal(c, out),
            EscapeState::Backslash => match c {
                'u' => self.escape = EscapeState::Hex { digits: 0, unit: 0 },
                'n' => self.push_literal('\n', out),
                't' => self.push_literal('\t', out),
                'r' => self.push_literal('\r', out),
                'b' => self.push_literal('\u{8}', out),
                'f' => self.push_literal('\u{c}', out),
                c => self.push_literal(c, out),
            },
            EscapeState::Hex { digits, unit } => {
                // Invalid hex digits are treated as 0.
                let unit = (unit << 4) | c.to_digit(16).unwrap_or(0) as u16;
                if digits < 3 {
                    self.escape = EscapeState::Hex {
                        digits: digits + 1,
                        unit,
                    };
                } else {
                    self.push_utf16(unit, out);
                }
            }
        }

        false
    }

    fn push_utf16(&mut self, unit: u16, out: &mut String) {
        if let Some(high) = self.high_surrogate.take() {
            if let Some(Ok(c)) = char::decode_utf16([high, unit]).next() {
                return out.push(c);
            }
            out.push('\u{FFFD}');
        }
        match char::decode_utf16([unit]).next() {
            Some(Ok(c)) => out.push(c),
            _ if (0xD800..0xDC00).contains(&unit) => self.high_surrogate = Some(unit),
            _ => out.push('\u{FFFD}'),
        }
    }

    fn push_literal(&mut self, c: char, out: &mut String) {
        self.flush_lone_surrogate(out);
        out.push(c);
    }

    fn flush_lone_surrogate(&mut self, out: &mut String) {
        if self.high_surrogate.take().is_some() {
            out.push('\u{FFFD}');
        }
    }
}

/// Parses `arguments`: an object, or a string that contains one.
#[derive(Debug)]
enum ArgumentsParser {
    Object(JsonValueScanner),
    Text(JsonStringDecoder),
    /// A bare literal; `null` means no arguments.
    Literal(JsonValueScanner, String),
}

impl ArgumentsParser {
    fn begin(c: char, out: &mut String) -> Self {
        if c == '"' {
            return Self::Text(JsonStringDecoder::default());
        }
        let value = JsonValueScanner::starting_with(c);
        if matches!(c, '{' | '[') {
            out.push(c);
            return Self::Object(value);
        }
        Self::Literal(value, c.to_string())
    }

    fn push(&mut self, c: char, out: &mut String) -> ValuePosition {
        match self {
            Self::Object(value) => {
                out.push(c);
                value.push(c)
            }
            Self::Text(text) => {
                if text.push(c, out) {
                    ValuePosition::Last
                } else {
                    ValuePosition::Inside
                }
            }
            Self::Literal(value, literal) => {
                let position = value.push(c);
                if position != ValuePosition::After {
                    literal.push(c);
                } else if literal != "null" {
                    out.push_str(literal);
                }
                position
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParseStatus {
    Incomplete,
    Complete,
    /// The object is not a tool call. [`JsonCallParser::into_raw`] recovers its text.
    NotACall,
}

/// Parses one call: an object with a name and arguments in any order.
#[derive(Debug, Default)]
pub(super) struct JsonCallParser {
    state: ParserState,
    key: String,
    name: String,
    /// The call's name has been emitted.
    started: bool,
    /// Arguments that came before the name.
    buffered_arguments: String,
    has_arguments: bool,
    /// A member was skipped that may hold the arguments under another key.
    has_unknown_member: bool,
    /// The input that is not part of an emitted name or arguments, kept in case it is content.
    raw: String,
    /// Nesting around the name, as in `{"function": {"name": …`.
    wrapper_depth: u32,
    /// Set for formats with no tag that marks a tool call. The object then counts as a call only if
    /// it starts with the name of one of these tools.
    allowed_tools: Option<Arc<[Tool]>>,
}

#[derive(Debug, Default)]
enum ParserState {
    #[default]
    Key,
    InKey(JsonStringDecoder),
    Colon,
    Value,
    Name(JsonStringDecoder),
    Arguments(ArgumentsParser),
    SkippedValue(JsonValueScanner),
}

impl JsonCallParser {
    /// Creates a parser positioned after the opening `{`.
    pub(super) fn new(allowed_tools: Option<Arc<[Tool]>>) -> Self {
        Self {
            raw: "{".to_owned(),
            allowed_tools,
            ..Self::default()
        }
    }

    pub(super) fn has_name(&self) -> bool {
        !self.name.is_empty()
    }

    pub(super) fn is_started(&self) -> bool {
        self.started
    }

    /// Handles the end of the output. A call that ends between its name and its arguments is
    /// malformed, because `{}` would be a guess. So is one that ends in a key.
    pub(super) fn finish(&self, out: &mut ToolCallSink<'_>) {
        let is_in_key = matches!(self.state, ParserState::InKey(_) | ParserState::Colon);
        if self.started && (!self.has_arguments || is_in_key) && !out.calls.truncated {
            out.abandon_call();
            out.push_text(&self.raw);
        }
    }

    /// Returns the consumed text of an object that is not a call.
    pub(super) fn into_raw(self) -> String {
        if self.started {
            String::new()
        } else {
            self.raw
        }
    }

    pub(super) fn push(&mut self, c: char, out: &mut ToolCallSink<'_>) -> ParseStatus {
        if !self.started || !self.has_arguments {
            self.raw.push(c);
        }

        match &mut self.state {
            ParserState::Key => return self.between_members(c, out),
            ParserState::InKey(text) => {
                if text.push(c, &mut self.key) {
                    self.state = ParserState::Colon;
                }
            }
            ParserState::Colon if c == ':' => self.state = ParserState::Value,
            ParserState::Colon | ParserState::Value if c.is_whitespace() => {}
            ParserState::Colon => {
                // What seemed to be a key may be the rest of a string in the arguments.
                if self.started && self.has_arguments {
                    out.abandon_call();
                }
                return self.on_unexpected_char(c, out);
            }
            ParserState::Value => return self.begin_value(c, out),
            ParserState::Name(text) => {
                if text.push(c, &mut self.name) {
                    return self.on_name_complete(out);
                }
            }
            ParserState::Arguments(arguments) => {
                let mut text = String::new();
                let position = arguments.push(c, &mut text);
                self.push_arguments(&text, out);
                return self.after_value_char(position, c, out);
            }
            ParserState::SkippedValue(value) => {
                let position = value.push(c);
                return self.after_value_char(position, c, out);
            }
        }

        ParseStatus::Incomplete
    }

    fn push_arguments(&mut self, text: &str, out: &mut ToolCallSink<'_>) {
        if self.started {
            out.push_arguments(text);
        } else {
            self.buffered_arguments.push_str(text);
        }
    }

    fn after_value_char(
        &mut self,
        position: ValuePosition,
        c: char,
        out: &mut ToolCallSink<'_>,
    ) -> ParseStatus {
        if position != ValuePosition::Inside {
            self.state = ParserState::Key;
        }
        if position == ValuePosition::After {
            self.between_members(c, out)
        } else {
            ParseStatus::Incomplete
        }
    }

    fn between_members(&mut self, c: char, out: &mut ToolCallSink<'_>) -> ParseStatus {
        match c {
            '"' => {
                self.key.clear();
                self.state = ParserState::InKey(JsonStringDecoder::default());
            }
            '}' if self.wrapper_depth > 0 => self.wrapper_depth -= 1,
            '}' if self.started => {
                if self.has_unknown_member && !self.has_arguments {
                    out.abandon_call();
                    out.push_text(&self.raw);
                }
                out.end_call();
                return ParseStatus::Complete;
            }
            ',' => {}
            c if c.is_whitespace() => {}
            _ => return self.on_unexpected_char(c, out),
        }
        ParseStatus::Incomplete
    }

    /// Interrupts the call if its name was already emitted. Otherwise the object is not a call.
    fn on_unexpected_char(&mut self, c: char, out: &mut ToolCallSink<'_>) -> ParseStatus {
        if !self.started {
            return ParseStatus::NotACall;
        }
        if self.has_arguments {
            self.raw.push(c);
        }
        out.push_unexpected(&std::mem::take(&mut self.raw));
        ParseStatus::Incomplete
    }

    fn begin_value(&mut self, c: char, out: &mut ToolCallSink<'_>) -> ParseStatus {
        self.state = match self.key.as_str() {
            "name" | "function" if c == '"' && !self.started => {
                ParserState::Name(JsonStringDecoder::default())
            }
            "function" if c == '{' && !self.started => {
                self.wrapper_depth += 1;
                ParserState::Key
            }
            "type" => ParserState::SkippedValue(JsonValueScanner::starting_with(c)),
            _ if self.allowed_tools.is_some() && !self.started => return ParseStatus::NotACall,
            "arguments" | "parameters" => {
                self.has_arguments = true;
                if self.started {
                    self.raw.clear();
                }
                let mut text = String::new();
                let arguments = ArgumentsParser::begin(c, &mut text);
                self.push_arguments(&text, out);
                ParserState::Arguments(arguments)
            }
            key => {
                self.has_unknown_member |= key != "id";
                // A brace has closed the arguments before this one.
                let is_parameter = |tool: &Tool| {
                    tool.name == self.name && !tool.parameters["properties"][key].is_null()
                };
                if key != "id" && self.has_arguments && out.calls.tools.iter().any(is_parameter) {
                    out.abandon_call();
                }
                ParserState::SkippedValue(JsonValueScanner::starting_with(c))
            }
        };
        ParseStatus::Incomplete
    }

    fn on_name_complete(&mut self, out: &mut ToolCallSink<'_>) -> ParseStatus {
        self.state = ParserState::Key;
        let is_allowed =
            |allowed_tools: &Arc<[Tool]>| allowed_tools.iter().any(|tool| tool.name == self.name);
        if !self.allowed_tools.as_ref().is_none_or(is_allowed)
            || out.begin_call(&self.name).is_none()
        {
            return ParseStatus::NotACall;
        }
        self.started = true;
        self.raw.clear();
        out.push_arguments(&self.buffered_arguments);
        ParseStatus::Incomplete
    }
}
