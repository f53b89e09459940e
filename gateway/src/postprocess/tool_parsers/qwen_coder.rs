//! `<tool_call><function=NAME><parameter=KEY>VALUE</parameter></function></tool_call>`, each mark on its own line.

use std::sync::Arc;

use crate::postprocess::tag_scanner::Marks;
use super::parser::Parser;
use super::parser::Sink;
use super::parser::Tool;
use super::xml_arguments::Values;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
const FUNCTION: &str = "<function=";
const FUNCTION_END: &str = "</function>";
const PARAMETER: &str = "<parameter=";
const PARAMETER_END: &str = "</parameter>";
pub(super) const MARKS: &[&str] = &[OPEN, CLOSE, FUNCTION, FUNCTION_END, PARAMETER, PARAMETER_END];

#[derive(Debug)]
pub(super) struct QwenCoder {
    place: Place,
    marks: Marks,
    /// A name that is being read, or what may be white space between marks.
    held: String,
    values: Values,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Place {
    Text,
    /// Behind `<tool_call>`.
    Opened,
    Name,
    /// Between parameters.
    Inside,
    Key,
    Value,
    /// Behind `</function>`.
    Closed,
}

impl Place {
    const fn marks(self) -> Marks {
        Marks::new(match self {
            Self::Text => &[OPEN, FUNCTION],
            Self::Opened => &[FUNCTION],
            Self::Name | Self::Key => &[">"],
            Self::Inside => &[PARAMETER, FUNCTION_END],
            Self::Value => &[PARAMETER_END],
            Self::Closed => &[CLOSE],
        })
    }
}

impl Parser for QwenCoder {
    fn push(&mut self, c: char, out: &mut Sink<'_>) {
        let mut text = String::new();
        let found = self.marks.push(c, &mut text);
        self.text(&text, out);
        if let Some(mark) = found {
            self.mark(mark, out);
        }
    }

    fn finish(&mut self, out: &mut Sink<'_>) {
        let mut text = String::new();
        // In a call the beginning of a mark is that of its end.
        if self.place == Place::Text {
            self.marks.finish(&mut text);
        }
        match self.place {
            Place::Text => out.text(&text),
            Place::Opened => out.text(&format!("{OPEN}{}", self.held)),
            Place::Name => out.text(&format!("{FUNCTION}{}", self.held)),
            Place::Value => self.values.cut(out),
            Place::Inside | Place::Key | Place::Closed => {}
        }
    }
}

impl QwenCoder {
    pub(super) fn new(offered: Arc<[Tool]>) -> Self {
        let place = Place::Text;
        Self { place, marks: place.marks(), held: String::new(), values: Values::new(offered) }
    }

    fn go(&mut self, place: Place) {
        self.place = place;
        self.marks = place.marks();
        self.held.clear();
    }

    fn text(&mut self, text: &str, out: &mut Sink<'_>) {
        match self.place {
            Place::Text => out.text(text),
            Place::Inside => {}
            Place::Name | Place::Key => self.held.push_str(text),
            Place::Value => self.values.text(text, out),
            Place::Opened | Place::Closed => {
                self.held.push_str(text);
                if !self.held.trim().is_empty() {
                    // Not what was expected: it is text, and so is the mark that opened nothing.
                    self.marks.finish(&mut self.held);
                    let mark = if self.place == Place::Opened { OPEN } else { "" };
                    out.text(&format!("{mark}{}", self.held));
                    self.go(Place::Text);
                }
            }
        }
    }

    /// The mark with this number among those of the place.
    fn mark(&mut self, mark: usize, out: &mut Sink<'_>) {
        let next = match (self.place, mark) {
            (Place::Text, 0) => Place::Opened,
            (Place::Text | Place::Opened, _) => Place::Name,
            (Place::Name, _) => {
                self.values.begin(self.held.trim(), out);
                Place::Inside
            }
            (Place::Inside, 0) => Place::Key,
            (Place::Inside, _) => {
                self.values.close(out);
                Place::Closed
            }
            (Place::Key, _) => {
                self.values.key(self.held.trim(), out);
                Place::Value
            }
            (Place::Value, _) => {
                self.values.end(out);
                Place::Inside
            }
            (Place::Closed, _) => Place::Text,
        };
        self.go(next);
    }
}
