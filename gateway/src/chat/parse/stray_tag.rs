//! Removes a closing reasoning tag that has no opening tag from the content.

use super::tag_scanner::TagScanner;
use crate::metrics::fallback::Fallback;

/// Removes at most one tag, and none that the content quotes or opens itself.
#[derive(Debug)]
pub(super) struct StrayTagFilter {
    tags: &'static [&'static str; 2],
    scanner: TagScanner,
    previous: Option<char>,
    is_done: bool,
}

impl StrayTagFilter {
    /// `tags` are the opening and the closing tag.
    pub(super) fn new(tags: &'static [&'static str; 2]) -> Self {
        Self {
            tags,
            scanner: TagScanner::new(tags),
            previous: None,
            is_done: false,
        }
    }

    pub(super) fn push(&mut self, text: &str, out: &mut String) {
        for c in text.chars() {
            if self.is_done {
                out.push(c);
                continue;
            }

            let start = out.len();
            let found = self.scanner.push(c, out);
            self.previous = out[start..].chars().next_back().or(self.previous);

            let Some(index) = found else {
                continue;
            };
            self.is_done = true;
            if index == 0 || matches!(self.previous, Some('`' | '"' | '\'')) {
                out.push_str(self.tags[index]);
            } else {
                Fallback::ReasoningTagRemoved.record();
            }
        }
    }

    /// Flushes a partial tag at the end of the output.
    pub(super) fn finish(&mut self, out: &mut String) {
        self.scanner.finish(out);
    }
}
