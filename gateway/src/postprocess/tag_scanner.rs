//! Finds marks such as `<tool_call>` in text that comes character by character.
//!
//! What may be the beginning of a mark is held back until it is known: at most a mark's length. No mark repeats its
//! first character, so a beginning that fails never hides another one.

/// A search for the first of some marks.
#[derive(Debug)]
pub(super) struct Marks {
    marks: &'static [&'static str],
    held: String,
}

impl Marks {
    /// A search for any of `marks`. None of them is the beginning of another.
    pub(super) const fn new(marks: &'static [&'static str]) -> Self {
        Self { marks, held: String::new() }
    }

    /// Takes the next character and appends to `out` what is certainly before any mark. The number of the mark that is
    /// complete, if one is.
    pub(super) fn push(&mut self, c: char, out: &mut String) -> Option<usize> {
        self.held.push(c);
        if !self.begins() {
            self.held.pop();
            out.push_str(&self.held);
            self.held.clear();
            self.held.push(c);
            if !self.begins() {
                self.held.clear();
                out.push(c);
            }
        }
        let found = self.marks.iter().position(|mark| *mark == self.held)?;
        self.held.clear();
        Some(found)
    }

    /// Appends what was held back: the text is over.
    pub(super) fn finish(&mut self, out: &mut String) {
        out.push_str(&self.held);
        self.held.clear();
    }

    fn begins(&self) -> bool {
        self.marks.iter().any(|mark| mark.starts_with(&self.held))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_found_behind_its_own_beginnings() {
        let mut marks = Marks::new(&["<a>", "<bc>"]);
        let mut out = String::new();
        let found: Vec<_> = "x<<a>y<b<bc>z<a".chars().filter_map(|c| marks.push(c, &mut out)).collect();
        assert_eq!((out.as_str(), found.as_slice()), ("x<y<bz", [0, 1].as_slice()));
        marks.finish(&mut out);
        assert_eq!(out, "x<y<bz<a");
    }
}
