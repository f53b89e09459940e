//! `[TOOL_CALLS]`, then a JSON list of calls (Mistral 7B v0.3, Nemo) or a name and its arguments, with or without marks
//! between the two: `[TOOL_CALLS]f[CALL_ID]a1b2c3d4e[ARGS]{…}` (Mistral Small 3, Magistral, Devstral).

use crate::postprocess::tag_scanner::Marks;
use super::parser::Parser;
use super::parser::Sink;
use super::json::CallObject;
use super::json::Extent;
use super::json::JsonValue;
use super::json::Reading;

const CALLS: &str = "[TOOL_CALLS]";
const ID: &str = "[CALL_ID]";
const ARGS: &str = "[ARGS]";
pub(super) const MARKS: &[&str] = &[CALLS, ID, ARGS];

#[derive(Debug)]
pub(super) struct Mistral {
    open: Marks,
    place: Place,
}

#[derive(Debug)]
enum Place {
    Text,
    /// Behind the mark: a list, an object, or a name with all up to its arguments.
    Head(String),
    /// Between the objects of a list.
    List,
    Object(Box<CallObject>),
    Arguments(JsonValue),
}

impl Default for Mistral {
    fn default() -> Self {
        Self { open: Marks::new(&[CALLS]), place: Place::Text }
    }
}

impl Parser for Mistral {
    fn push(&mut self, c: char, out: &mut Sink<'_>) {
        match &mut self.place {
            Place::Text => {
                let mut text = String::new();
                if self.open.push(c, &mut text).is_some() {
                    self.place = Place::Head(String::new());
                }
                out.text(&text);
            }
            Place::Head(head) => {
                let head = std::mem::take(head);
                self.place = behind_mark(head, c, out);
            }
            Place::List => match c {
                '{' => self.place = object(),
                ',' => {}
                c if c.is_whitespace() => {}
                ']' => self.place = Place::Text,
                c => {
                    self.place = Place::Text;
                    self.push(c, out);
                }
            },
            Place::Object(object) => match object.push(c, out) {
                Reading::More => {}
                Reading::Done => self.place = Place::List,
                Reading::NoCall => self.give_back(out),
            },
            Place::Arguments(value) => {
                out.arguments(c.encode_utf8(&mut [0; 4]));
                if value.push(c) == Extent::Last {
                    out.end();
                    self.place = Place::Text;
                }
            }
        }
    }

    fn finish(&mut self, out: &mut Sink<'_>) {
        let mut text = String::new();
        self.open.finish(&mut text);
        out.text(&text);
        self.give_back(out);
    }
}

impl Mistral {
    /// What was held since the mark and is no call is text.
    fn give_back(&mut self, out: &mut Sink<'_>) {
        match std::mem::replace(&mut self.place, Place::Text) {
            Place::Head(head) => out.text(&(CALLS.to_owned() + &head)),
            Place::Object(object) => out.text(&object.into_raw()),
            Place::Text | Place::List | Place::Arguments(_) => {}
        }
    }
}

fn object() -> Place {
    Place::Object(Box::new(CallObject::new(None)))
}

fn behind_mark(mut head: String, c: char, out: &mut Sink<'_>) -> Place {
    let first = head.trim_start().is_empty();
    match c {
        '[' if first => return Place::List,
        '{' if first => return object(),
        '{' => {
            let name = head.split('[').next().unwrap_or_default().trim();
            out.begin(name);
            out.arguments("{");
            let mut value = JsonValue::default();
            value.push(c);
            return Place::Arguments(value);
        }
        _ => head.push(c),
    }
    Place::Head(head)
}
