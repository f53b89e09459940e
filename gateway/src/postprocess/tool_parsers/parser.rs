//! The streaming tool call parser trait and its output sink.

use std::fmt::Debug;
use serde_json::Value as Json;
use crate::postprocess::delta::CallPiece;
use crate::postprocess::delta::Piece;

/// A tool that a model may call.
#[derive(Debug, Clone, PartialEq)]
pub struct Tool {
    /// Its name.
    pub name: String,
    /// JSON schema of its arguments.
    pub parameters: Json,
}

/// Reads one answer.
pub(super) trait Parser: Debug + Send {
    /// Takes the next character.
    fn push(&mut self, c: char, out: &mut Sink<'_>);

    /// The text is over: gives back as text what was held and is no call.
    fn finish(&mut self, out: &mut Sink<'_>);
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    pub(super) begun: u32,
    /// The last one has not ended.
    pub(super) open: bool,
    /// It has no arguments yet.
    bare: bool,
    /// White space that is shown when text follows: that around calls belongs to their marks.
    pub(super) space: String,
}

/// Where a parser puts what it reads: text, and calls one after the other.
pub(super) struct Sink<'a> {
    pub(super) calls: &'a mut Calls,
    pub(super) piece: &'a mut Piece,
}

impl Sink<'_> {
    pub(super) fn text(&mut self, text: &str) {
        let end = text.trim_end().len();
        if end > 0 {
            self.piece.text.push_str(&self.calls.space);
            self.piece.text.push_str(&text[..end]);
            self.calls.space.clear();
        }
        self.calls.space.push_str(&text[end..]);
    }

    pub(super) fn begin(&mut self, name: &str) {
        self.end();
        self.calls.space.clear();
        self.piece.calls.push(CallPiece {
            index: self.calls.begun,
            name: Some(name.to_owned()),
            arguments: String::new(),
        });
        self.calls.begun += 1;
        (self.calls.open, self.calls.bare) = (true, true);
    }

    pub(super) fn arguments(&mut self, text: &str) {
        if text.is_empty() {
            return;
        }
        self.calls.bare = false;
        let index = self.calls.begun.saturating_sub(1);
        match self.piece.calls.last_mut() {
            Some(last) if last.index == index => last.arguments.push_str(text),
            _ => self.piece.calls.push(CallPiece { index, name: None, arguments: text.to_owned() }),
        }
    }

    /// True while a call has begun and not ended.
    pub(super) fn open(&self) -> bool {
        self.calls.open
    }

    /// Ends the open call, if there is one. Clients run no call without arguments, so it gets an empty object.
    pub(super) fn end(&mut self) {
        if self.calls.open && self.calls.bare {
            self.arguments("{}");
        }
        self.calls.open = false;
    }
}
