//! DeepSeek's marks. V3.1 writes `<｜tool▁call▁begin｜>NAME<｜tool▁sep｜>{…}<｜tool▁call▁end｜>`; V3 and R1 write the word
//! `function` there, and the name and the arguments, fenced as code, behind the second mark.

use crate::postprocess::tag_scanner::Marks;
use super::parser::Parser;
use super::parser::Sink;
use super::json::Extent;
use super::json::JsonValue;

const CALLS: &str = "<｜tool▁calls▁begin｜>";
const CALLS_END: &str = "<｜tool▁calls▁end｜>";
const CALL: &str = "<｜tool▁call▁begin｜>";
const CALL_END: &str = "<｜tool▁call▁end｜>";
const SEPARATOR: &str = "<｜tool▁sep｜>";
pub(super) const MARKS: &[&str] = &[CALLS, CALLS_END, CALL, CALL_END, SEPARATOR];

#[derive(Debug)]
pub(super) struct DeepSeek {
    open: Marks,
    place: Place,
    /// What came since the last step and is not understood yet.
    held: String,
}

#[derive(Debug)]
enum Place {
    Text,
    Between,
    Head,
    Name,
    /// Before the arguments, or behind them.
    Fence,
    Arguments(JsonValue),
}

impl Default for DeepSeek {
    fn default() -> Self {
        Self { open: Marks::new(&[CALLS]), place: Place::Text, held: String::new() }
    }
}

impl Parser for DeepSeek {
    fn push(&mut self, c: char, out: &mut Sink<'_>) {
        match &mut self.place {
            Place::Text => {
                let mut text = String::new();
                if self.open.push(c, &mut text).is_some() {
                    self.place = Place::Between;
                }
                return out.text(&text);
            }
            Place::Arguments(value) => {
                out.arguments(c.encode_utf8(&mut [0; 4]));
                if value.push(c) == Extent::Last {
                    out.end();
                    self.place = Place::Fence;
                }
                return;
            }
            Place::Between | Place::Head | Place::Name | Place::Fence => self.held.push(c),
        }
        if let Some(next) = self.step(c, out) {
            self.place = next;
            self.held.clear();
        }
    }

    fn finish(&mut self, out: &mut Sink<'_>) {
        let mut text = String::new();
        self.open.finish(&mut text);
        if matches!(self.place, Place::Head | Place::Name) {
            text.push_str(CALL);
            text.push_str(&self.held);
        }
        out.text(&text);
    }
}

impl DeepSeek {
    /// What comes next, when `held` has all that is needed to know it.
    fn step(&self, c: char, out: &mut Sink<'_>) -> Option<Place> {
        match &self.place {
            Place::Between if self.held.ends_with(CALL) => Some(Place::Head),
            Place::Between if self.held.ends_with(CALLS_END) => Some(Place::Text),
            Place::Head => {
                let name = self.held.strip_suffix(SEPARATOR)?.trim();
                if name == "function" {
                    return Some(Place::Name);
                }
                out.begin(name);
                Some(Place::Fence)
            }
            Place::Name if c == '\n' => {
                out.begin(self.held.trim());
                Some(Place::Fence)
            }
            Place::Fence if self.held.ends_with(CALL_END) => {
                out.end();
                Some(Place::Between)
            }
            Place::Fence if c == '{' && out.open() => {
                let mut value = JsonValue::default();
                value.push(c);
                out.arguments("{");
                Some(Place::Arguments(value))
            }
            _ => None,
        }
    }
}
