//! `<tool_call>{"name": "f", "arguments": {…}}</tool_call>`, with a list of such objects allowed between the marks.

use crate::postprocess::tag_scanner::Marks;
use super::parser::Parser;
use super::parser::Sink;
use super::json::CallObject;
use super::json::Reading;

const OPEN: &str = "<tool_call>";
const CLOSE: &str = "</tool_call>";
pub(super) const MARKS: &[&str] = &[OPEN, CLOSE];

#[derive(Debug)]
pub(super) struct Hermes {
    open: Marks,
    block: Option<Block>,
}

/// What stands between the marks.
#[derive(Debug, Default)]
struct Block {
    object: Option<CallObject>,
    /// Text that belongs to no call.
    raw: String,
    called: bool,
}

impl Default for Hermes {
    fn default() -> Self {
        Self { open: Marks::new(&[OPEN]), block: None }
    }
}

impl Parser for Hermes {
    fn push(&mut self, c: char, out: &mut Sink<'_>) {
        if let Some(block) = &mut self.block {
            if block.push(c, out) {
                self.block = None;
            }
            return;
        }
        let mut text = String::new();
        let found = self.open.push(c, &mut text);
        out.text(&text);
        self.block = found.map(|_| Block::default());
    }

    fn finish(&mut self, out: &mut Sink<'_>) {
        let mut text = String::new();
        self.open.finish(&mut text);
        if let Some(block) = self.block.take() {
            block.give_back(&mut text);
        }
        out.text(&text);
    }
}

impl Block {
    /// True when the block is closed. A closing mark inside an argument closes nothing.
    fn push(&mut self, c: char, out: &mut Sink<'_>) -> bool {
        if let Some(object) = &mut self.object {
            match object.push(c, out) {
                Reading::More => {}
                Reading::Done => {
                    self.called = true;
                    self.object = None;
                    self.raw.clear();
                }
                Reading::NoCall => self.raw.extend(self.object.take().map(CallObject::into_raw)),
            }
            return false;
        }
        if c == '{' {
            self.object = Some(CallObject::new(None));
            return false;
        }
        self.raw.push(c);
        let closed = self.raw.ends_with(CLOSE);
        if closed && !self.called {
            out.text(OPEN);
            out.text(&self.raw);
        }
        closed
    }

    /// What the text ended with and is no call.
    fn give_back(self, text: &mut String) {
        let called = self.called || self.object.as_ref().is_some_and(CallObject::begun);
        let rest = self.raw + &self.object.map(CallObject::into_raw).unwrap_or_default();
        if called && CLOSE.starts_with(rest.trim_start()) {
            return;
        }
        if !called {
            text.push_str(OPEN);
        }
        text.push_str(&rest);
    }
}
