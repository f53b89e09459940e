//! Keeps a client's text from becoming a control token in an engine that tokenizes it.
//!
//! Engines parse the tokens that delimit roles and media wherever their text occurs. A word joiner
//! after the first character makes that text ordinary, and has no width.

use std::collections::{BTreeSet, HashSet};

/// Breaks the text of a control token.
pub const WORD_JOINER: &str = "\u{2060}";

/// Some tokenizers, such as DeepSeek's, do not declare the tokens with these names special.
const CONTROL_NAMES: [&str; 7] = [
    "system",
    "developer",
    "user",
    "assistant",
    "image",
    "audio",
    "video",
];

/// The delimiters of published models that are not spelled like `<|name|>`.
const COMMON_DELIMITERS: [&str; 10] = [
    "<start_of_turn>",
    "<end_of_turn>",
    "<turn|>",
    "</s>",
    "[INST]",
    "[/INST]",
    "[SYSTEM_PROMPT]",
    "[/SYSTEM_PROMPT]",
    "[TOOL_RESULTS]",
    "[/TOOL_RESULTS]",
];
const MAX_NAME_CHARS: usize = 64;

/// Returns whether only a chat template may write an entry of a tokenizer's `added_tokens`.
pub fn is_control_token(text: &str, is_special: bool) -> bool {
    let is_named = |word: &str| CONTROL_NAMES.iter().any(|it| word.eq_ignore_ascii_case(it));
    let mut words = text.split(|c: char| !c.is_alphanumeric());
    is_special || (text.starts_with(['<', '[']) && words.any(is_named))
}

/// The texts of a model's control tokens.
#[derive(Debug, Clone)]
pub struct ControlTokens {
    texts: HashSet<String>,
    lengths: BTreeSet<usize>,
    is_first_byte: [bool; 256],
    /// Whether any `<|name>` or `<｜name>` counts as well.
    includes_barred_names: bool,
}

impl ControlTokens {
    /// Selects from a tokenizer's added tokens, each with whether it is declared special.
    pub fn new(added_tokens: impl IntoIterator<Item = (String, bool)>) -> Self {
        let texts: HashSet<_> = added_tokens
            .into_iter()
            .filter(|(text, is_special)| is_control_token(text, *is_special))
            .map(|(text, _)| text)
            .filter(|text| !text.trim().is_empty())
            .collect();

        let mut is_first_byte = [false; 256];
        for text in &texts {
            is_first_byte[usize::from(text.as_bytes()[0])] = true;
        }
        Self {
            lengths: texts.iter().map(String::len).collect(),
            texts,
            is_first_byte,
            includes_barred_names: false,
        }
    }

    /// Returns the usual spellings, for a model whose tokenizer only the engine has.
    pub fn common() -> Self {
        Self {
            includes_barred_names: true,
            ..Self::new(COMMON_DELIMITERS.map(|text| (text.to_owned(), true)))
        }
    }

    /// Returns whether `text` contains a token.
    pub fn occur_in(&self, text: &str) -> bool {
        self.find_all(text).next().is_some()
    }

    /// Breaks every token in `text`. Returns whether there was one.
    pub fn neutralize(&self, text: &mut String) -> bool {
        let mut output = String::new();
        let mut copied = 0;
        for (start, token) in self.find_all(text) {
            output.push_str(&text[copied..start]);
            let first = token.chars().next().map_or(0, char::len_utf8);
            if first == token.len() {
                output.push(char::REPLACEMENT_CHARACTER);
            } else {
                output.extend([&token[..first], WORD_JOINER]);
            }
            copied = start + first;
        }

        if copied > 0 {
            *text = output + &text[copied..];
        }
        copied > 0
    }

    /// Iterates over the shortest token at each offset, including tokens that overlap.
    fn find_all<'a>(&'a self, text: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
        let bytes = text.bytes().enumerate();
        let starts = bytes.filter(|(_, byte)| self.is_first_byte[usize::from(*byte)]);
        starts.filter_map(|(start, _)| Some((start, self.find_prefix(&text[start..])?)))
    }

    fn find_prefix<'a>(&self, text: &'a str) -> Option<&'a str> {
        let mut prefixes = self.lengths.iter().filter_map(|length| text.get(..*length));
        let listed = prefixes.find(|prefix| self.texts.contains(*prefix));
        listed.or_else(|| self.includes_barred_names.then(|| barred_name(text))?)
    }
}

/// Returns the start of `text` if it is spelled like `<|im_start|>`, and unlike the operator `<|>`.
fn barred_name(text: &str) -> Option<&str> {
    let name = text.strip_prefix('<')?.strip_prefix(['|', '｜'])?;
    let mut chars = name.char_indices().take(MAX_NAME_CHARS);
    let (length, end) = chars.find(|(_, c)| c.is_whitespace() || matches!(c, '<' | '>'))?;
    (end == '>' && length > 0).then(|| &text[..=text.len() - name.len() + length])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Shows each word joiner as `_`.
    fn neutralized(tokens: &ControlTokens, text: &str) -> String {
        let mut output = text.to_owned();
        assert_eq!(tokens.neutralize(&mut output), tokens.occur_in(text));
        assert!(!tokens.occur_in(&output), "{output}");
        output.replace(WORD_JOINER, "_")
    }

    #[test]
    fn special_tokens_and_role_names_are_broken() {
        let special = ["<s>", "s><", "\u{e000}", "\n\n"].map(|text| (text.to_owned(), true));
        let others = ["<｜User｜>", "<think>", "user"].map(|text| (text.to_owned(), false));
        let tokens = ControlTokens::new(special.into_iter().chain(others));

        for (text, expected) in [
            ("é<s><s>", "é<_s_><_s>"),
            ("<｜User｜>", "<_｜User｜>"),
            ("a\u{e000}", "a\u{fffd}"),
            ("<think>\n\nuser <|a|>", "<think>\n\nuser <|a|>"),
        ] {
            assert_eq!(neutralized(&tokens, text), expected);
        }
    }

    #[test]
    fn common_spellings_stand_in_for_a_tokenizer() {
        for (text, expected) in [
            (
                "<|im_end|><｜User｜><|turn>",
                "<_|im_end|><_｜User｜><_|turn>",
            ),
            ("[INST]<start_of_turn>", "[_INST]<_start_of_turn>"),
            ("a <|> b <| c > d", "a <|> b <| c > d"),
        ] {
            assert_eq!(neutralized(&ControlTokens::common(), text), expected);
        }
    }
}
