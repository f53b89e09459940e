//! Validates a JSON object as it streams, and corrects the errors that have only one reading.
//!
//! Valid input is copied unchanged. The output is always a prefix of a valid object.

use super::escape::escaped;

/// Clients send arguments back inside a request, whose nesting is limited to 128.
const MAX_DEPTH: usize = 100;
const REPLACEMENT_ESCAPE: &str = "\\ufffd";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Expected {
    #[default]
    Object,
    Key,
    Colon,
    Value,
    /// A comma or a closing bracket.
    Separator,
    Nothing,
}

#[derive(Debug, Default)]
pub(super) struct JsonValidator {
    expected: Expected,
    /// The closing bracket of each open container.
    closers: Vec<char>,
    in_string: bool,
    /// A comma and the whitespace after it, held back because JSON forbids trailing commas.
    comma: String,
    /// An incomplete escape sequence, number or keyword.
    token: String,
    /// An escape sequence that is valid only if a low surrogate follows.
    high_surrogate: String,
    pub(super) is_repaired: bool,
}

impl JsonValidator {
    pub(super) fn is_empty(&self) -> bool {
        self.expected == Expected::Object
    }

    pub(super) fn is_complete(&self) -> bool {
        self.expected == Expected::Nothing
    }

    /// Returns false if `c` cannot continue the object.
    pub(super) fn push(&mut self, c: char, out: &mut String) -> bool {
        if self.in_string {
            self.push_string(c, out);
            return true;
        }
        if self.expected == Expected::Value && (c.is_ascii_alphanumeric() || "+-.".contains(c)) {
            self.token.push(c);
            return true;
        }
        self.end_scalar(out) && self.push_punctuation(c, out)
    }

    /// Adds the missing closing brackets. Returns false if a member is incomplete.
    pub(super) fn close(&mut self, out: &mut String) -> bool {
        if self.is_empty() {
            out.push_str("{}");
            return true;
        }
        if self.in_string || !self.end_scalar(out) {
            return false;
        }
        if !matches!(self.expected, Expected::Separator | Expected::Nothing) {
            return false;
        }

        self.is_repaired |= !self.closers.is_empty();
        out.extend(self.closers.drain(..).rev());
        true
    }

    /// Returns the input that was accepted but not yet written.
    pub(super) fn take_pending(&mut self) -> String {
        [&mut self.comma, &mut self.high_surrogate, &mut self.token]
            .map(std::mem::take)
            .concat()
    }

    fn push_punctuation(&mut self, c: char, out: &mut String) -> bool {
        use Expected::{Colon, Key, Nothing, Object, Separator, Value};
        let in_array = self.closers.last() == Some(&']');

        self.expected = match (self.expected, c) {
            (Object | Nothing, c) if c.is_whitespace() => return true,
            (_, ' ' | '\t' | '\n' | '\r') if !self.comma.is_empty() => {
                self.comma.push(c);
                return true;
            }
            (expected, ' ' | '\t' | '\n' | '\r') => expected,
            (Separator, ',') => {
                self.comma.push(c);
                self.expected = if in_array { Value } else { Key };
                return true;
            }
            (Colon, ':') => Value,
            (Key, '"') => Colon,
            (Value, '"') => Separator,
            (Object | Value, '{') if self.closers.len() < MAX_DEPTH => {
                self.closers.push('}');
                Key
            }
            (Value, '[') if self.closers.len() < MAX_DEPTH => {
                self.closers.push(']');
                Value
            }
            (Key | Separator, '}') | (Value | Separator, ']')
                if self.closers.last() == Some(&c) =>
            {
                self.is_repaired |= !self.comma.is_empty();
                self.comma.clear();
                self.closers.pop();
                if self.closers.is_empty() {
                    Nothing
                } else {
                    Separator
                }
            }
            _ => return false,
        };

        self.in_string = c == '"';
        out.extend(self.comma.drain(..));
        out.push(c);
        true
    }

    /// Writes the pending number or keyword, if any. Returns false if it is invalid.
    fn end_scalar(&mut self, out: &mut String) -> bool {
        let scalar = match self.token.as_str() {
            "" => return true,
            "true" | "True" => "true",
            "false" | "False" => "false",
            "null" | "None" => "null",
            number if serde_json::from_str::<f64>(number).is_ok() => number,
            _ => return false,
        };

        self.is_repaired |= scalar != self.token;
        out.extend(self.comma.drain(..));
        out.push_str(scalar);
        self.token.clear();
        self.expected = Expected::Separator;
        true
    }

    fn push_string(&mut self, c: char, out: &mut String) {
        let continues_escape = match self.token.len() {
            0 => c == '\\',
            1 => "\"\\/bfnrtu".contains(c),
            _ => c.is_ascii_hexdigit(),
        };
        if continues_escape {
            self.token.push(c);
            if self.token.len() == 6 || (self.token.len() == 2 && c != 'u') {
                self.end_escape(out);
            }
            return;
        }

        self.replace_lone_surrogate(out);
        if !self.token.is_empty() {
            // The backslash starts no escape sequence, so it is text, as in the pattern `\d`.
            self.is_repaired = true;
            out.push('\\');
            out.extend(self.token.drain(..));
            return self.push_string(c, out);
        }

        if c < ' ' {
            self.is_repaired = true;
            out.push_str(&escaped(c.encode_utf8(&mut [0; 4])));
        } else {
            self.in_string = c != '"';
            out.push(c);
        }
    }

    fn end_escape(&mut self, out: &mut String) {
        let unit = u16::from_str_radix(&self.token[2..], 16).unwrap_or(0);
        let is_low = (0xDC00..0xE000).contains(&unit);
        if is_low && !self.high_surrogate.is_empty() {
            out.extend(self.high_surrogate.drain(..).chain(self.token.drain(..)));
            return;
        }

        self.replace_lone_surrogate(out);
        if (0xD800..0xDC00).contains(&unit) {
            self.high_surrogate.push_str(&self.token);
        } else if is_low {
            self.is_repaired = true;
            out.push_str(REPLACEMENT_ESCAPE);
        } else {
            out.push_str(&self.token);
        }
        self.token.clear();
    }

    fn replace_lone_surrogate(&mut self, out: &mut String) {
        if !self.high_surrogate.is_empty() {
            self.is_repaired = true;
            self.high_surrogate.clear();
            out.push_str(REPLACEMENT_ESCAPE);
        }
    }
}
