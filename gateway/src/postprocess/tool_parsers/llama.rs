//! `{"name": "f", "parameters": {…}}`, several parted by `;`, with or without `<|python_tag|>` before them.
//!
//! No mark parts such a call from an answer in JSON, so an object is one only when it begins with the name of a tool that
//! the client offered.

use std::sync::Arc;

use crate::postprocess::tag_scanner::Marks;
use super::parser::Parser;
use super::parser::Sink;
use super::parser::Tool;
use super::json::CallObject;
use super::json::Reading;

pub(super) const MARKS: &[&str] = &["<|python_tag|>"];

#[derive(Debug)]
pub(super) struct Llama {
    offered: Arc<[Tool]>,
    tag: Marks,
    object: Option<CallObject>,
    /// Only what parts calls has come since the last one.
    after: bool,
}

impl Llama {
    pub(super) fn new(offered: Arc<[Tool]>) -> Self {
        Self { offered, tag: Marks::new(MARKS), object: None, after: false }
    }
}

impl Parser for Llama {
    fn push(&mut self, c: char, out: &mut Sink<'_>) {
        if let Some(object) = &mut self.object {
            match object.push(c, out) {
                Reading::More => {}
                Reading::Done => (self.object, self.after) = (None, true),
                Reading::NoCall => out.text(&self.object.take().map(CallObject::into_raw).unwrap_or_default()),
            }
            return;
        }
        if self.after && (matches!(c, ';' | ',') || c.is_whitespace()) {
            return;
        }
        self.after = false;
        let mut text = String::new();
        self.tag.push(c, &mut text);
        if c == '{' {
            text.pop();
            self.object = Some(CallObject::new(Some(self.offered.clone())));
        }
        out.text(&text);
    }

    fn finish(&mut self, out: &mut Sink<'_>) {
        let mut text = String::new();
        self.tag.finish(&mut text);
        text.extend(self.object.take().map(CallObject::into_raw));
        out.text(&text);
    }
}
