//! Tells which prompts a server cannot have cached, for servers that do not report cache hits.
//!
//! Only such a prompt measures the prefill speed. Prefixes are remembered at lengths that are powers
//! of two, which bounds a hit to within a factor of two.

use std::collections::HashSet;
use std::hash::{BuildHasher, Hash, RandomState};

const MIN_PREFIX_TOKENS: usize = 16;
/// All prefixes are forgotten at this count. By then the server has evicted most of them.
const MAX_PREFIXES: usize = 65_536;

#[derive(Debug, Default)]
pub(crate) struct SentPrefixes {
    hashes: HashSet<u64>,
    hasher: RandomState,
}

impl SentPrefixes {
    /// Records `prompt`. Returns `true` if earlier prompts share less than a quarter of it.
    pub(crate) fn insert(&mut self, prompt: &[impl Hash]) -> bool {
        if self.hashes.len() >= MAX_PREFIXES {
            self.hashes.clear();
        }

        let mut is_new = false;
        let mut hash = 0;
        let mut start = 0;
        let mut end = MIN_PREFIX_TOKENS;
        while end <= prompt.len() {
            hash = self.hasher.hash_one((hash, &prompt[start..end]));
            is_new |= self.hashes.insert(hash) && end <= prompt.len() / 4;
            (start, end) = (end, 2 * end);
        }
        is_new
    }

    /// Like [`Self::insert`], for the body of a pass-through request. The fields before the prompt are
    /// skipped, because they may differ between the turns of a session.
    pub(crate) fn insert_json(&mut self, body: &[u8]) -> bool {
        let mut suffixes = (0..body.len()).map(|start| &body[start..]);
        let is_prompt =
            |rest: &&[u8]| rest.starts_with(br#""messages":"#) || rest.starts_with(br#""prompt":"#);
        suffixes
            .find(is_prompt)
            .is_some_and(|prompt| self.insert(prompt))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_is_new_unless_a_long_prefix_was_sent() {
        let prompt = |shared: u32, rest: u32| -> Vec<_> {
            let token = |index| if index < shared { 0 } else { rest };
            (0..1_024).map(token).collect()
        };
        let mut sent = SentPrefixes::default();

        assert!(sent.insert(&prompt(1_024, 0)));
        assert!(sent.insert(&prompt(100, 1)));
        assert!(!sent.insert(&prompt(300, 2)));
        assert!(!sent.insert(&[7; 20]), "too short to measure anything");
    }

    #[test]
    fn pass_through_prompt_is_recognized_after_other_fields() {
        let mut sent = SentPrefixes::default();
        let mut insert = |max_tokens: u32, text: &str| {
            let body = format!(
                r#"{{"max_tokens":{max_tokens},"prompt":"{}"}}"#,
                text.repeat(999)
            );
            sent.insert_json(body.as_bytes())
        };

        assert_eq!(
            [insert(1, "a"), insert(2, "a"), insert(2, "b")],
            [true, false, true]
        );
    }

    #[test]
    fn continuation_is_not_new() {
        let mut sent = SentPrefixes::default();
        assert!(sent.insert(&[1; 1_020]));
        assert!(!sent.insert(&[1; 1_030]));
    }
}
