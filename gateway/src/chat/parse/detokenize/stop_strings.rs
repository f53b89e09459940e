//! Streaming stop string matching, in time linear in the output.
//!
//! The match that ends first wins, and the longer match breaks ties. This rule never retracts
//! emitted text and is independent of chunk boundaries. Partial matches are held back.

use std::sync::Arc;

/// Matching state of one choice.
#[derive(Debug)]
pub struct StopMatcher {
    stops: Arc<[String]>,
    /// One for each of `stops`.
    searches: Vec<Search>,
    matched: Option<String>,
}

/// A Knuth-Morris-Pratt search for one stop string.
#[derive(Debug, Clone, Default)]
struct Search {
    /// The length of the longest prefix of the stop string with which the output ends.
    len: usize,
    /// `borders[i]` is the length of the longest proper suffix of `stop[..=i]` that is also a prefix.
    /// It grows only as far as the output has matched, so a long stop string costs nothing up front.
    borders: Vec<usize>,
}

impl Search {
    /// Returns the offset in `chunk` at which `stop` first ends.
    fn push(&mut self, stop: &[u8], chunk: &[u8]) -> Option<usize> {
        for (offset, byte) in chunk.iter().enumerate() {
            self.len = self.extend(stop, self.len, *byte);
            if self.len == stop.len() {
                return Some(offset + 1);
            }
            if self.len > self.borders.len() {
                let previous = self.borders.last();
                let border = previous.map_or(0, |len| self.extend(stop, *len, *byte));
                self.borders.push(border);
            }
        }
        None
    }

    /// Returns the length of the longest prefix of `stop` with which `stop[..len]` plus `byte` ends.
    fn extend(&self, stop: &[u8], mut len: usize, byte: u8) -> usize {
        while len > 0 && stop[len] != byte {
            len = self.borders[len - 1];
        }
        len + usize::from(stop[len] == byte)
    }
}

impl StopMatcher {
    /// Creates a matcher. Stop strings must not be empty.
    pub fn new(stops: Arc<[String]>) -> Self {
        Self {
            searches: vec![Search::default(); stops.len()],
            stops,
            matched: None,
        }
    }

    /// Appends text that cannot be part of a stop string to `out`. Returns true on a match.
    pub fn push(&mut self, chunk: &str, out: &mut String) -> bool {
        if self.stops.is_empty() {
            out.push_str(chunk);
            return false;
        }

        let held = longest_partial_match(&self.stops, &self.searches);
        let searches = self.stops.iter().zip(&mut self.searches);
        let matches = searches.filter_map(|(stop, search)| {
            let end = held.len() + search.push(stop.as_bytes(), chunk.as_bytes())?;
            Some((end, end - stop.len(), stop))
        });
        let first = matches.min();

        // An offset in `held` followed by `chunk`.
        let safe_len = match first {
            Some((_, start, stop)) => {
                self.matched = Some(stop.clone());
                self.searches.fill(Search::default());
                start
            }
            None => {
                held.len() + chunk.len() - longest_partial_match(&self.stops, &self.searches).len()
            }
        };
        out.push_str(&held[..safe_len.min(held.len())]);
        out.push_str(&chunk[..safe_len.saturating_sub(held.len())]);
        first.is_some()
    }

    /// Flushes the text that is held back at the end of the output.
    pub fn finish(&mut self, out: &mut String) {
        out.push_str(longest_partial_match(&self.stops, &self.searches));
        self.searches.fill(Search::default());
    }

    /// Takes the stop string that matched, if any.
    pub fn take_match(&mut self) -> Option<String> {
        self.matched.take()
    }
}

/// Returns the text that is held back. It is a prefix of a stop string, so it needs no buffer.
fn longest_partial_match<'a>(stops: &'a [String], searches: &[Search]) -> &'a str {
    let pairs = stops.iter().zip(searches);
    let prefixes = pairs.map(|(stop, search)| &stop[..search.len]);
    prefixes.max_by_key(|prefix| prefix.len()).unwrap_or("")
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
        fn result_equals_that_of_a_search_in_the_whole_text(
            chunks in prop::collection::vec("[aéè]{0,4}", 0..8),
            stops in prop::collection::vec("[aé]{2,7}", 1..4),
        ) {
            let text = chunks.concat();
            let spans = stops.iter().filter_map(|stop| text.find(stop.as_str()).map(|start| (start + stop.len(), start)));
            let start = spans.min().map(|(_, start)| start);
            let stops: Vec<&str> = stops.iter().map(String::as_str).collect();
            let chunks: Vec<&str> = chunks.iter().map(String::as_str).collect();
            let expected = (text[..start.unwrap_or(text.len())].to_owned(), start.is_some());
            prop_assert_eq!(run_matcher(&stops, &chunks), expected);
        }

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
