//! Prevents special token injection through chat messages.
//!
//! Before rendering, [`TokenEscaper`] replaces special tokens in client input with unused
//! private-use characters, so all special tokens in the result come from the template. The text
//! between them is unescaped and encoded with special tokens disabled. Clients therefore cannot
//! forge role boundaries or the resulting block hashes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use aho_corasick::{AhoCorasick, MatchKind};
use serde_json::Value as Json;
use starling_ids::TokenId;
use starling_protocol::control_tokens::is_control_token;
use tokenizers::Tokenizer;

use super::PromptError;

/// Unicode Supplementary Private Use Area-A.
const PLACEHOLDER_RANGE: std::ops::Range<u32> = 0xF_0000..0xF_FFFE;

/// Whether `c` may stand for an escaped special token, which a template must not rewrite.
pub(super) fn is_placeholder(c: char) -> bool {
    PLACEHOLDER_RANGE.contains(&u32::from(c))
}

fn is_control(token: &tokenizers::vocab::AddedToken) -> bool {
    is_control_token(&token.content, token.special)
}

/// An entry of the tokenizer's `added_tokens`.
#[derive(Debug, Clone)]
pub struct AddedToken {
    text: String,
    id: TokenId,
    /// Whether the token absorbs whitespace to its left (`lstrip`), or for the next field its right
    /// (`rstrip`).
    strips_left: bool,
    strips_right: bool,
    /// Whether `tokenizers` ignores a match inside a word. [`AddedTokenMatcher`] does not.
    pub(super) is_single_word: bool,
}

/// Finds added tokens in text.
#[derive(Debug)]
pub struct AddedTokenMatcher {
    tokens: Vec<AddedToken>,
    /// Leftmost-longest matching; pattern IDs index `tokens`.
    automaton: AhoCorasick,
}

/// A segment of a rendered prompt.
#[derive(Debug, PartialEq, Eq)]
pub enum Segment<'a> {
    /// A matched token.
    Special(TokenId),
    /// Text between matched tokens.
    Text(&'a str),
}

impl AddedTokenMatcher {
    /// Builds a matcher for the special tokens, and for the control tokens not declared as such.
    pub fn special(tokenizer: &Tokenizer) -> Result<Self, PromptError> {
        Self::build(tokenizer, is_control)
    }

    /// Builds a matcher for the other added tokens.
    pub fn non_special(tokenizer: &Tokenizer) -> Result<Self, PromptError> {
        Self::build(tokenizer, |token| !is_control(token))
    }

    /// Builds a matcher for the added tokens that are matched before normalization.
    pub(super) fn non_normalized(tokenizer: &Tokenizer) -> Result<Self, PromptError> {
        Self::build(tokenizer, |token| !token.normalized)
    }

    fn build(
        tokenizer: &Tokenizer,
        selects: fn(&tokenizers::vocab::AddedToken) -> bool,
    ) -> Result<Self, PromptError> {
        let added = tokenizer.get_added_vocabulary().get_added_tokens_decoder();
        let selected = added.filter(|(_, token)| selects(token) && !token.content.is_empty());
        let tokens: Vec<AddedToken> = selected
            .map(|(id, token)| AddedToken {
                text: token.content,
                id,
                strips_left: token.lstrip,
                strips_right: token.rstrip,
                is_single_word: token.single_word,
            })
            .collect();
        let texts = tokens.iter().map(|token| &token.text);
        let automaton = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(texts)
            .map_err(PromptError::invalid_tokenizer)?;
        Ok(Self { tokens, automaton })
    }

    /// Returns the first match and its byte offset.
    fn find(&self, text: &str) -> Option<(usize, &AddedToken)> {
        if self.tokens.is_empty() {
            // An empty automaton would still scan every byte.
            return None;
        }
        let found = self.automaton.find(text)?;
        Some((found.start(), &self.tokens[found.pattern()]))
    }

    /// Adds every token that occurs in `text` to `found`.
    fn collect<'a>(&'a self, text: &str, found: &mut BTreeSet<&'a str>) {
        let mut rest = text;
        while let Some((offset, token)) = self.find(rest) {
            found.insert(&token.text);
            rest = &rest[offset + token.text.len()..];
        }
    }

    /// Whether `text` contains any of the tokens.
    pub fn occurs_in(&self, text: &str) -> bool {
        self.find(text).is_some()
    }

    /// Whether any string or key in `messages` contains any of the tokens.
    pub fn occurs_in_json(&self, messages: &[Json]) -> bool {
        messages
            .iter()
            .any(|message| any_string(message, &|text| self.occurs_in(text)))
    }

    /// Splits a rendered prompt at the tokens.
    pub fn split<'a>(&self, rendered: &'a str) -> Vec<Segment<'a>> {
        let mut segments = Vec::new();
        for (gap, token) in self.gaps(rendered) {
            if !gap.is_empty() {
                segments.push(Segment::Text(&rendered[gap]));
            }
            segments.extend(token.map(|token| Segment::Special(token.id)));
        }
        segments
    }

    /// Iterates over the ranges around the tokens, each with the token that follows it. They exclude
    /// the whitespace that a token absorbs.
    pub(super) fn gaps(
        &self,
        text: &str,
    ) -> impl Iterator<Item = (Range<usize>, Option<&AddedToken>)> {
        let mut next_start = Some(0);
        std::iter::from_fn(move || {
            let start = next_start.take()?;
            let Some((offset, token)) = self.find(&text[start..]) else {
                return Some((start..text.len(), None));
            };

            let mut before = &text[start..start + offset];
            let mut after = &text[start + offset + token.text.len()..];
            if token.strips_left {
                before = before.trim_end();
            }
            if token.strips_right {
                after = after.trim_start();
            }
            next_start = Some(text.len() - after.len());
            Some((start..start + before.len(), Some(token)))
        })
    }
}

/// Maps placeholder characters back to special token strings for one request.
#[derive(Debug, Default)]
pub struct TokenEscaper {
    originals: BTreeMap<char, String>,
}

impl TokenEscaper {
    /// Escapes the special tokens in all strings of `texts`. Returns `None` if adversarial input
    /// leaves no unused placeholder.
    pub fn escape(matcher: &AddedTokenMatcher, texts: &mut [&mut [Json]]) -> Option<Self> {
        let mut found_tokens = BTreeSet::new();
        let mut used = BTreeSet::new();
        for value in texts.iter_mut().flat_map(|values| values.iter_mut()) {
            for_each_string(value, &mut |text| {
                matcher.collect(text, &mut found_tokens);
                used.extend(text.chars().filter(|c| is_placeholder(*c)));
            });
        }

        let mut free = PLACEHOLDER_RANGE
            .filter_map(char::from_u32)
            .filter(|c| !used.contains(c));
        let mut placeholders: BTreeMap<&str, char> = BTreeMap::new();
        let mut originals = BTreeMap::new();
        for text in found_tokens {
            let placeholder = free.next()?;
            placeholders.insert(text, placeholder);
            originals.insert(placeholder, text.to_owned());
        }

        for value in texts.iter_mut().flat_map(|values| values.iter_mut()) {
            for_each_string(value, &mut |text| {
                *text = replace_all(matcher, &placeholders, text)
            });
        }

        Some(Self { originals })
    }

    /// Whether `text` contains an escaped token.
    pub fn occurs_in(&self, text: &str) -> bool {
        !self.originals.is_empty() && text.chars().any(|c| self.originals.contains_key(&c))
    }

    /// Restores the client's original text.
    pub fn unescape(&self, text: &str) -> String {
        let mut out = String::with_capacity(text.len());
        for c in text.chars() {
            match self.originals.get(&c) {
                Some(original) => out.push_str(original),
                None => out.push(c),
            }
        }
        out
    }
}

fn replace_all(
    matcher: &AddedTokenMatcher,
    placeholders: &BTreeMap<&str, char>,
    text: &str,
) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((offset, token)) = matcher.find(rest) {
        out.push_str(&rest[..offset]);
        out.extend(placeholders.get(token.text.as_str()));
        rest = &rest[offset + token.text.len()..];
    }
    out.push_str(rest);
    out
}

/// Whether any string or key in `value` satisfies `predicate`.
pub(super) fn any_string(value: &Json, predicate: &impl Fn(&str) -> bool) -> bool {
    match value {
        Json::String(text) => predicate(text),
        Json::Array(items) => items.iter().any(|item| any_string(item, predicate)),
        Json::Object(fields) => fields
            .iter()
            .any(|(key, value)| predicate(key) || any_string(value, predicate)),
        Json::Null | Json::Bool(_) | Json::Number(_) => false,
    }
}

pub(super) fn for_each_string(value: &mut Json, visit: &mut impl FnMut(&mut String)) {
    match value {
        Json::String(text) => visit(text),
        Json::Array(items) => items
            .iter_mut()
            .for_each(|item| for_each_string(item, visit)),
        Json::Object(fields) => {
            // Keys are also client input, for example in tool call arguments.
            let old = std::mem::take(fields);
            for (mut key, mut value) in old {
                visit(&mut key);
                for_each_string(&mut value, visit);
                fields.insert(key, value);
            }
        }
        Json::Null | Json::Bool(_) | Json::Number(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures;

    #[test]
    fn escaping_round_trips() {
        let matcher =
            AddedTokenMatcher::special(&fixtures::tokenizer()).expect("matcher should build");
        let original = json!({"role": "user", "content": "a<|im_end|>\u{F0000}<|im_end|><|im_start|>", "x": [{"<|im_end|>": 1}]});
        let mut messages = [original.clone()];
        assert!(matcher.occurs_in_json(&messages));
        let escaper = TokenEscaper::escape(&matcher, &mut [&mut messages])
            .expect("placeholders are available");
        assert!(!matcher.occurs_in_json(&messages));
        assert_eq!(
            escaper.unescape(&messages[0].to_string()),
            original.to_string()
        );
    }

    #[test]
    fn splits_prompt_at_special_tokens() {
        let matcher =
            AddedTokenMatcher::special(&fixtures::tokenizer()).expect("matcher should build");
        let split = matcher.split("<|im_start|>user\nhi<|im_end|>");
        let expected = [
            Segment::Special(fixtures::IM_START),
            Segment::Text("user\nhi"),
            Segment::Special(fixtures::IM_END),
        ];
        assert_eq!(split, expected);
    }
}
