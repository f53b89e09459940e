//! Finds tags such as `<tool_call>` in a character stream.
//!
//! Buffers at most one partial tag.

#[derive(Debug)]
pub(super) struct TagScanner {
    tags: &'static [&'static str],
    pending: String,
}

impl TagScanner {
    /// No tag may contain another.
    pub(super) const fn new(tags: &'static [&'static str]) -> Self {
        Self {
            tags,
            pending: String::new(),
        }
    }

    /// Appends text that cannot be part of a tag to `out`. Returns the index of the tag that `c`
    /// completes, if any.
    pub(super) fn push(&mut self, c: char, out: &mut String) -> Option<usize> {
        if self.pending.is_empty() && !self.tags.iter().any(|tag| tag.starts_with(c)) {
            out.push(c);
            return None;
        }
        self.pending.push(c);
        while !self.pending.is_empty() && !self.is_tag_prefix() {
            out.push(self.pending.remove(0));
        }
        let found = self.tags.iter().position(|tag| *tag == self.pending)?;
        self.pending.clear();
        Some(found)
    }

    /// Like [`Self::push`], but returns the tag itself.
    pub(super) fn push_for_tag(&mut self, c: char, out: &mut String) -> Option<&'static str> {
        self.push(c, out).map(|index| self.tags[index])
    }

    /// Scans for other tags from now on, keeping any buffered text.
    pub(super) fn set_tags(&mut self, tags: &'static [&'static str]) {
        self.tags = tags;
    }

    /// Flushes a partial tag at the end of the output.
    pub(super) fn finish(&mut self, out: &mut String) {
        out.push_str(&self.pending);
        self.pending.clear();
    }

    fn is_tag_prefix(&self) -> bool {
        self.tags.iter().any(|tag| tag.starts_with(&self.pending))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_tag_after_failed_partial_match() {
        let mut scanner = TagScanner::new(&["<a>", "<bc>"]);
        let mut out = String::new();
        let found: Vec<_> = "x<<a>y<b<bc>z<a"
            .chars()
            .filter_map(|c| scanner.push(c, &mut out))
            .collect();
        assert_eq!(
            (out.as_str(), found.as_slice()),
            ("x<y<bz", [0, 1].as_slice())
        );
        scanner.finish(&mut out);
        assert_eq!(out, "x<y<bz<a");
    }
}
