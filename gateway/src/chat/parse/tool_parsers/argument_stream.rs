//! Decides which part of a call's arguments may be sent to the client.
//!
//! A tag of the format inside a string is either text or the sign of a missing closing quote.
//! Output is therefore held back from such a tag until the call proves to be valid. So is the last
//! brace, which may be part of a string with an unescaped quote.

use super::json_validator::JsonValidator;
use crate::chat::parse::tag_scanner::TagScanner;

/// The tags to look for inside arguments.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ArgumentTags {
    pub(super) tags: &'static [&'static str],
    /// A tag makes the call malformed even if the JSON is valid.
    pub(super) are_reserved: bool,
}

/// The arguments of one call.
#[derive(Debug)]
pub(super) struct ArgumentStream {
    pub(super) json: JsonValidator,
    scanner: TagScanner,
    /// The JSON from the first tag on.
    held: String,
    holds_last_brace: bool,
    rejects_tags: bool,
}

impl ArgumentStream {
    pub(super) fn new(tags: ArgumentTags) -> Self {
        Self {
            json: JsonValidator::default(),
            scanner: TagScanner::new(tags.tags),
            held: String::new(),
            holds_last_brace: false,
            rejects_tags: tags.are_reserved,
        }
    }

    /// Returns the rest of the input if it cannot continue the arguments.
    pub(super) fn push(&mut self, text: &str, out: &mut String) -> Option<String> {
        let mut json = String::new();
        let rejected = text
            .char_indices()
            .find(|(_, c)| !self.json.push(*c, &mut json));
        self.holds_last_brace |= self.json.is_complete() && json.pop().is_some();
        self.write(&json, out);
        rejected.map(|(start, _)| self.json.take_pending() + &text[start..])
    }

    /// Completes the arguments. Returns false if they are malformed.
    pub(super) fn close(&mut self, out: &mut String) -> bool {
        let mut json = String::new();
        if (self.rejects_tags && !self.held.is_empty()) || !self.json.close(&mut json) {
            return false;
        }
        self.flush(out);
        out.push_str(&json);
        true
    }

    /// Writes everything that is held back.
    pub(super) fn flush(&mut self, out: &mut String) {
        self.scanner.finish(out);
        out.extend(self.held.drain(..));
        out.push_str(&self.json.take_pending());
        out.extend(std::mem::take(&mut self.holds_last_brace).then_some('}'));
    }

    /// Leaves the arguments invalid, and returns the text that was held back.
    pub(super) fn abandon(mut self, out: &mut String) -> String {
        // Clients read empty arguments as `{}`.
        if self.json.is_empty() {
            out.push('{');
        }
        self.scanner.finish(out);
        self.held + &self.json.take_pending()
    }

    fn write(&mut self, json: &str, out: &mut String) {
        for c in json.chars() {
            if self.held.is_empty() {
                self.held.extend(self.scanner.push_for_tag(c, out));
            } else {
                self.held.push(c);
            }
        }
    }
}
