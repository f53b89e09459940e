//! `<tool_call>NAME<arg_key>KEY</arg_key><arg_value>VALUE</arg_value></tool_call>`, with or without line ends between.

use std::sync::Arc;

use crate::postprocess::tag_scanner::Marks;
use super::parser::Parser;
use super::parser::Sink;
use super::parser::Tool;
use super::xml_arguments::Values;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
const KEY: &str = "<arg_key>";
const KEY_END: &str = "</arg_key>";
const VALUE: &str = "<arg_value>";
const VALUE_END: &str = "</arg_value>";
pub(super) const MARKS: &[&str] = &[OPEN, CLOSE, KEY, KEY_END, VALUE, VALUE_END];

#[derive(Debug)]
pub(super) struct Glm {
    place: Place,
    marks: Marks,
    /// A name that is being read.
    held: String,
    values: Values,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Text,
    Name,
    Key,
    /// Behind a key.
    Keyed,
    Value,
    /// Behind a value.
    Inside,
}

impl Place {
    const fn marks(self) -> Marks {
        Marks::new(match self {
            Self::Text => &[OPEN],
            Self::Name | Self::Inside => &[KEY, CLOSE],
            Self::Key => &[KEY_END],
            Self::Keyed => &[VALUE],
            Self::Value => &[VALUE_END],
        })
    }
}

impl Parser for Glm {
    fn push(&mut self, c: char, out: &mut Sink<'_>) {
        let mut text = String::new();
        let found = self.marks.push(c, &mut text);
        match self.place {
            Place::Text => out.text(&text),
            Place::Name | Place::Key => self.held.push_str(&text),
            Place::Value => self.values.text(&text, out),
            Place::Keyed | Place::Inside => {}
        }
        if let Some(mark) = found {
            self.place = self.next(mark, out);
            self.marks = self.place.marks();
            self.held.clear();
        }
    }

    fn finish(&mut self, out: &mut Sink<'_>) {
        let mut text = String::new();
        match self.place {
            Place::Text => {
                self.marks.finish(&mut text);
                out.text(&text);
            }
            Place::Name => out.text(&format!("{OPEN}{}", self.held)),
            Place::Value => self.values.cut(out),
            Place::Key | Place::Keyed | Place::Inside => {}
        }
    }
}

impl Glm {
    pub(super) fn new(offered: Arc<[Tool]>) -> Self {
        let place = Place::Text;
        Self { place, marks: place.marks(), held: String::new(), values: Values::new(offered) }
    }

    fn next(&mut self, mark: usize, out: &mut Sink<'_>) -> Place {
        match (self.place, mark) {
            (Place::Text, _) => return Place::Name,
            (Place::Name, _) => self.values.begin(self.held.trim(), out),
            (Place::Key, _) => {
                self.values.key(self.held.trim(), out);
                return Place::Keyed;
            }
            (Place::Keyed, _) => return Place::Value,
            (Place::Value, _) => {
                self.values.end(out);
                return Place::Inside;
            }
            (Place::Inside, _) => {}
        }
        if mark == 0 {
            return Place::Key;
        }
        self.values.close(out);
        Place::Text
    }
}
