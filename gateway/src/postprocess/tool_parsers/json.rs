//! Calls that a model writes as JSON objects, read character by character.
//!
//! Nothing is repaired or written anew: arguments come out as the model wrote them, so that a streamed answer and a
//! whole one are equal, also when the answer was cut in the middle of one.

use std::sync::Arc;

use super::parser::Sink;
use super::parser::Tool;

/// Where a character stands that was given to [`JsonValue::push`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// In the value.
    Inside,
    /// It ends the value.
    Last,
    /// The value ended before it.
    Behind,
}

/// Finds the end of one JSON value, whose first character is no white space.
#[derive(Debug, Default)]
pub(super) struct JsonValue {
    depth: u32,
    in_string: bool,
    escaped: bool,
}

impl JsonValue {
    pub(super) fn push(&mut self, c: char) -> Extent {
        if self.in_string {
            match c {
                _ if self.escaped => self.escaped = false,
                '\\' => self.escaped = true,
                '"' => self.in_string = false,
                _ => {}
            }
            return if self.in_string || self.depth > 0 { Extent::Inside } else { Extent::Last };
        }
        match c {
            '"' => self.in_string = true,
            '{' | '[' => self.depth += 1,
            '}' | ']' if self.depth == 1 => return Extent::Last,
            '}' | ']' if self.depth > 0 => self.depth -= 1,
            _ if self.depth == 0 && (matches!(c, '}' | ']' | ',') || c.is_whitespace()) => return Extent::Behind,
            _ => {}
        }
        Extent::Inside
    }
}

/// Reads the text of a JSON string behind its opening quote.
#[derive(Debug, Default)]
struct JsonString {
    escape: Escape,
    /// The first half of a character that is written as two.
    high: Option<u16>,
}

#[derive(Debug, Default)]
enum Escape {
    #[default]
    None,
    Begun,
    Hex {
        digits: u8,
        unit: u16,
    },
}

impl JsonString {
    /// True when `c` closes the string.
    fn push(&mut self, c: char, out: &mut String) -> bool {
        match std::mem::take(&mut self.escape) {
            Escape::None if c == '"' => {
                self.lone(out);
                return true;
            }
            Escape::None if c == '\\' => self.escape = Escape::Begun,
            Escape::None => self.plain(c, out),
            Escape::Begun => match c {
                'u' => self.escape = Escape::Hex { digits: 0, unit: 0 },
                'n' => self.plain('\n', out),
                't' => self.plain('\t', out),
                'r' => self.plain('\r', out),
                'b' => self.plain('\u{8}', out),
                'f' => self.plain('\u{c}', out),
                c => self.plain(c, out),
            },
            Escape::Hex { digits, unit } => {
                // What is no digit counts as 0; a model that writes this has no character in mind.
                let unit = (unit << 4) | c.to_digit(16).unwrap_or(0) as u16;
                if digits < 3 {
                    self.escape = Escape::Hex { digits: digits + 1, unit };
                } else {
                    self.unit(unit, out);
                }
            }
        }
        false
    }

    fn unit(&mut self, unit: u16, out: &mut String) {
        let pair = [self.high.take().unwrap_or(0), unit];
        if pair[0] != 0
            && let Some(Ok(c)) = char::decode_utf16(pair).next()
        {
            return out.push(c);
        }
        if pair[0] != 0 {
            out.push('\u{FFFD}');
        }
        match char::decode_utf16([unit]).next() {
            Some(Ok(c)) => out.push(c),
            _ if (0xD800..0xDC00).contains(&unit) => self.high = Some(unit),
            _ => out.push('\u{FFFD}'),
        }
    }

    fn plain(&mut self, c: char, out: &mut String) {
        self.lone(out);
        out.push(c);
    }

    fn lone(&mut self, out: &mut String) {
        if self.high.take().is_some() {
            out.push('\u{FFFD}');
        }
    }
}

/// The value of `arguments`: an object as it stands, or the text of a string that holds one.
#[derive(Debug)]
enum Arguments {
    Object(JsonValue),
    Text(JsonString),
    /// `null` says that there are none.
    Word(JsonValue, String),
}

impl Arguments {
    fn begin(c: char, out: &mut String) -> Self {
        if c == '"' {
            return Self::Text(JsonString::default());
        }
        let mut value = JsonValue::default();
        value.push(c);
        if matches!(c, '{' | '[') {
            out.push(c);
            return Self::Object(value);
        }
        Self::Word(value, c.to_string())
    }

    fn push(&mut self, c: char, out: &mut String) -> Extent {
        match self {
            Self::Object(value) => {
                out.push(c);
                value.push(c)
            }
            Self::Text(text) => {
                if text.push(c, out) {
                    Extent::Last
                } else {
                    Extent::Inside
                }
            }
            Self::Word(value, word) => {
                let extent = value.push(c);
                if extent != Extent::Behind {
                    word.push(c);
                } else if word != "null" {
                    out.push_str(word);
                }
                extent
            }
        }
    }
}

/// What [`CallObject::push`] made of a character.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// The object goes on.
    More,
    /// The call is complete.
    Done,
    /// This is no call; [`CallObject::into_raw`] has its text.
    NoCall,
}

/// One call: an object with a name and arguments, in any order.
#[derive(Debug)]
pub(super) struct CallObject {
    place: Place,
    key: String,
    name: String,
    /// The call has begun in the answer.
    begun: bool,
    /// Arguments that came before the name.
    early: String,
    /// All of it until the call has begun.
    raw: String,
    /// Objects around the name, as in `{"function": {"name": …`.
    around: u32,
    /// Without a mark before it, only an object that begins with the name of one of these is a call.
    offered: Option<Arc<[Tool]>>,
}

#[derive(Debug)]
enum Place {
    Key,
    InKey(JsonString),
    Colon,
    Value,
    Name(JsonString),
    Arguments(Arguments),
    Other(JsonValue),
}

impl CallObject {
    /// An object whose `{` has been read. With `offered`, only calls of these tools are calls.
    pub(super) fn new(offered: Option<Arc<[Tool]>>) -> Self {
        Self {
            place: Place::Key,
            key: String::new(),
            name: String::new(),
            begun: false,
            early: String::new(),
            raw: "{".to_owned(),
            around: 0,
            offered,
        }
    }

    /// True when the answer has the call, at least its name.
    pub(super) fn begun(&self) -> bool {
        self.begun
    }

    /// The text of what was no call.
    pub(super) fn into_raw(self) -> String {
        self.raw
    }

    pub(super) fn push(&mut self, c: char, out: &mut Sink<'_>) -> Reading {
        if !self.begun {
            self.raw.push(c);
        }
        self.read(c, out)
    }

    fn read(&mut self, c: char, out: &mut Sink<'_>) -> Reading {
        match &mut self.place {
            Place::Key => return self.between(c, out),
            Place::InKey(text) => {
                if text.push(c, &mut self.key) {
                    self.place = Place::Colon;
                }
            }
            Place::Colon if c == ':' => self.place = Place::Value,
            Place::Colon | Place::Value if c.is_whitespace() => {}
            Place::Colon => return self.strange(),
            Place::Value => return self.value(c, out),
            Place::Name(text) => {
                if text.push(c, &mut self.name) {
                    return self.named(out);
                }
            }
            Place::Arguments(arguments) => {
                let mut text = String::new();
                let extent = arguments.push(c, &mut text);
                if self.begun {
                    out.arguments(&text)
                } else {
                    self.early.push_str(&text)
                }
                return self.after(extent, c, out);
            }
            Place::Other(value) => {
                let extent = value.push(c);
                return self.after(extent, c, out);
            }
        }
        Reading::More
    }

    fn after(&mut self, extent: Extent, c: char, out: &mut Sink<'_>) -> Reading {
        if extent != Extent::Inside {
            self.place = Place::Key;
        }
        if extent == Extent::Behind { self.between(c, out) } else { Reading::More }
    }

    fn between(&mut self, c: char, out: &mut Sink<'_>) -> Reading {
        match c {
            '"' => {
                self.key.clear();
                self.place = Place::InKey(JsonString::default());
            }
            '}' if self.around > 0 => self.around -= 1,
            '}' if self.begun => {
                out.end();
                return Reading::Done;
            }
            ',' => {}
            c if c.is_whitespace() => {}
            _ => return self.strange(),
        }
        Reading::More
    }

    /// What does not belong here is passed over in a call that has begun.
    fn strange(&mut self) -> Reading {
        self.place = Place::Key;
        if self.begun { Reading::More } else { Reading::NoCall }
    }

    fn value(&mut self, c: char, out: &mut Sink<'_>) -> Reading {
        self.place = match self.key.as_str() {
            "name" | "function" if c == '"' && !self.begun => Place::Name(JsonString::default()),
            "function" if c == '{' && !self.begun => {
                self.around += 1;
                Place::Key
            }
            "type" => other(c),
            _ if self.offered.is_some() && !self.begun => return Reading::NoCall,
            "arguments" | "parameters" => {
                let mut text = String::new();
                let arguments = Arguments::begin(c, &mut text);
                if self.begun {
                    out.arguments(&text)
                } else {
                    self.early.push_str(&text)
                }
                Place::Arguments(arguments)
            }
            _ => other(c),
        };
        Reading::More
    }

    fn named(&mut self, out: &mut Sink<'_>) -> Reading {
        self.place = Place::Key;
        let known = |offered: &Arc<[Tool]>| offered.iter().any(|tool| tool.name == self.name);
        if self.name.is_empty() || !self.offered.as_ref().is_none_or(known) {
            return Reading::NoCall;
        }
        self.begun = true;
        self.raw.clear();
        out.begin(&self.name);
        out.arguments(&self.early);
        Reading::More
    }
}

fn other(c: char) -> Place {
    let mut value = JsonValue::default();
    value.push(c);
    Place::Other(value)
}
