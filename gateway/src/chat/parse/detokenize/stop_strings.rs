//! Streaming stop string matching.
//!
//! The match that ends first wins, and the longer match breaks ties. This rule never retracts
//! emitted text and is independent of chunk boundaries. Partial matches are buffered.

use std::ops::Range;
use std::sync::Arc;

/// Matching state of one choice. Buffers at most the length of the longest stop string.
#[derive(Debug)]
pub struct StopMatcher {
    stops: Arc<[String]>,
    pending: String,
    matched: Option<String>,
}

impl StopMatcher {
    /// Creates a matcher. Stop strings must not be empty.
    pub fn new(stops: Arc<[String]>) -> Self {
        Self {
            stops,
            pending: String::new(),
            matched: None,
        }
    }

    /// Appends text that cannot be part of a stop string to `out`. Returns true on a match.
    pub fn push(&mut self, chunk: &str, out: &mut String) -> bool {
        if self.stops.is_empty() {
            out.push_str(chunk);
            return false;
        }
        self.pending.push_str(chunk);
        if let Some(span) = self.find_match() {
            out.push_str(&self.pending[..span.start]);
            self.matched = Some(self.pending[span].to_owned());
            self.pending.clear();
            return true;
        }
        let safe_len = self.partial_match_start();
        out.push_str(&self.pending[..safe_len]);
        self.pending.drain(..safe_len);
        false
    }

    /// Flushes buffered text at the end of the output.
    pub fn finish(&mut self, out: &mut String) {
        out.push_str(&self.pending);
        self.pending.clear();
    }

    /// Takes the stop string that matched, if any.
    pub fn take_match(&mut self) -> Option<String> {
        self.matched.take()
    }

    /// Returns the match that ends first.
    fn find_match(&self) -> Option<Range<usize>> {
        let match_span = |stop: &String| {
            let start = self.pending.find(stop.as_str())?;
            Some((start + stop.len(), start))
        };
        let (end, start) = self.stops.iter().filter_map(match_span).min()?;
        Some(start..end)
    }

    /// Returns the start of the longest suffix that is a prefix of a stop string.
    fn partial_match_start(&self) -> usize {
        let longest = self.stops.iter().map(String::len).max().unwrap_or(0);
        let earliest = self.pending.len().saturating_sub(longest.saturating_sub(1));
        let is_partial_match = |offset: usize| {
            self.pending
                .get(offset..)
                .is_some_and(|tail| self.stops.iter().any(|stop| stop.starts_with(tail)))
        };
        (earliest..self.pending.len())
            .find(|offset| is_partial_match(*offset))
            .unwrap_or(self.pending.len())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run_matcher(stops: &[&str], chunks: &[&str]) -> (String, bool) {
        let mut matcher = StopMatcher::new(stops.iter().map(|stop| (*stop).to_owned()).collect());
        let mut out = String::new();
        for chunk in chunks {
            if matcher.push(chunk, &mut out) {
                return (out, true);
            }
        }
        matcher.finish(&mut out);
        (out, false)
    }

    #[test]
    fn earliest_match_wins_regardless_of_list_order() {
        assert_eq!(run_matcher(&["re", "he"], &["there"]), ("t".into(), true));
        assert_eq!(run_matcher(&["he", "re"], &["there"]), ("t".into(), true));
        assert_eq!(
            run_matcher(&["he", "re"], &["t", "h", "e", "r", "e"]),
            ("t".into(), true)
        );
    }

    #[test]
    fn matches_across_chunks_and_flushes_partial_matches() {
        assert_eq!(
            run_matcher(&["END"], &["a E", "N", "D b"]),
            ("a ".into(), true)
        );
        assert_eq!(
            run_matcher(&["END"], &["a E", "N", "d b"]),
            ("a ENd b".into(), false)
        );
        assert_eq!(run_matcher(&["END"], &["a E", "N"]), ("a EN".into(), false));
        assert_eq!(run_matcher(&["살"], &["삼겹", "살"]), ("삼겹".into(), true));
    }

    proptest! {
        #[test]
        fn result_is_independent_of_chunk_boundaries(
            text in "[ab]{0,24}",
            stops in prop::collection::vec("[ab]{1,4}", 0..4),
            splits in prop::collection::vec(0usize..24, 0..8),
        ) {
            let stops: Vec<&str> = stops.iter().map(String::as_str).collect();
            let singles: Vec<String> = text.chars().map(String::from).collect();
            let one_by_one = run_matcher(&stops, &singles.iter().map(String::as_str).collect::<Vec<_>>());
            let mut boundaries: Vec<usize> = splits.into_iter().filter(|offset| *offset <= text.len()).collect();
            boundaries.extend([0, text.len()]);
            boundaries.sort_unstable();
            let chunks: Vec<&str> = boundaries.windows(2).map(|pair| &text[pair[0]..pair[1]]).collect();
            prop_assert_eq!(run_matcher(&stops, &chunks), one_by_one.clone());
            prop_assert_eq!(run_matcher(&stops, &[&text]), one_by_one);
        }
    }
}
