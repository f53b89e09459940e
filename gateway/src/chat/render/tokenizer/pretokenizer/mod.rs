//! Fast path for byte-level BPE: pretokenization with a per-word token cache.
//!
//! The `tokenizers` crate tracks offsets and strings for every token, which costs more than the
//! merges. This encoder splits text with the tokenizer's own regexes and calls `tokenizers` only for
//! words that are over 255 bytes or have a byte outside the vocabulary. It is enabled only for
//! supported pipelines (see [`CachedBpeEncoder::new`]) that pass a self-test.
//!
//! Each concurrent call uses its own cache of at most `MAX_CACHED_WORDS` words. Keys come from
//! untrusted prompts, so the hasher is randomly seeded against hash flooding. The caches are shared
//! between tenants; a hit saves well under a microsecond and reveals no word order.

mod merges;
mod split_patterns;

use std::collections::HashMap;

use fancy_regex::Regex;
use foldhash::quality::RandomState;
use merges::MergeTable;
use parking_lot::Mutex;
use serde_json::Value as Json;
use split_patterns::{BYTE_LEVEL, PatternFamily};
use starling_ids::TokenId;
use tokenizers::{Model as _, ModelWrapper, Tokenizer};

use crate::chat::parse::detokenize::token_table::byte_to_char;
use crate::chat::render::{PromptError, WorkBudget};

/// Capacity of one word cache. A full cache is cleared.
const MAX_CACHED_WORDS: usize = 1 << 15;
const MAX_CACHED_WORD_TOKENS: usize = 3;
/// Word caches kept for reuse. Concurrent calls beyond this number use a temporary cache.
const MAX_POOLED_CACHES: usize = 16;
/// What `tokenizers` allocates for each byte of a word that it merges.
const MERGE_BYTES_PER_BYTE: usize = 50;

/// The fast path must encode this text exactly as the `tokenizers` crate does.
const SELF_TEST_TEXT: &str = "Hello, world!  It's 2024-05-06;\n\n\tfn main() {\r\n  let x = \"\u{e9}\u{301}\";  }   \n \u{a0}I'LL we'll \
    \u{c0}\u{df} \u{4f60}\u{597d}\u{ff0c}\u{4e16}\u{754c}123\u{663} \u{1f642}\u{1f44d}\u{1f3fd}\u{200d} \u{5e9}\u{5dc}\u{5d5}\u{5dd}\u{2028} \u{2167}\u{b2} 1234567 12 _a_b__ \u{0} $%^&*~` ...";

/// One pretokenizer step. Both the matches and the text between them become pieces.
#[derive(Debug)]
enum Splitter {
    /// Isolates each digit.
    Digits,
    DigitRuns,
    Pattern(Box<Regex>),
    /// A regex with a hand-written matcher for the common cases.
    KnownPattern(Box<Regex>, PatternFamily),
}

/// Keys and token IDs are stored inline to avoid pointer chasing. See [`cache_key`].
type WordCache = HashMap<u128, CachedTokens, RandomState>;

#[derive(Debug, Clone, Copy)]
struct CachedTokens {
    ids: [TokenId; MAX_CACHED_WORD_TOKENS],
    len: u8,
}

impl CachedTokens {
    /// Returns `None` if there are too many tokens.
    fn new(tokens: &[TokenId]) -> Option<Self> {
        let mut ids = [0; MAX_CACHED_WORD_TOKENS];
        ids.get_mut(..tokens.len())?.copy_from_slice(tokens);
        let len = tokens.len() as u8;
        Some(Self { ids, len })
    }
}

/// Packs a word of at most 15 bytes into an integer.
fn cache_key(word: &str) -> Option<u128> {
    let pack = |key, byte| key << 8 | u128::from(byte);
    // A sentinel 1 bit distinguishes leading NUL bytes from zero padding.
    (word.len() < 16).then(|| word.bytes().fold(1, pack))
}

/// Encodes text that contains no added tokens.
#[derive(Debug)]
pub struct CachedBpeEncoder {
    splitters: Vec<Splitter>,
    /// Set if the tokenizer normalizes to NFC. This encoder does not normalize, so it then accepts
    /// only ASCII text, which NFC leaves unchanged.
    ascii_only: bool,
    /// The character that stands for each byte in a byte-level BPE vocabulary.
    byte_chars: [char; 256],
    merges: MergeTable,
    /// Set if a word that is in the vocabulary becomes that token without merging.
    ignore_merges: bool,
    caches: Mutex<Vec<WordCache>>,
}

impl CachedBpeEncoder {
    /// Returns `None` unless the tokenizer is BPE without dropout, its normalizer is none or NFC,
    /// and its pretokenizer consists of `Digits` and regex `Split` steps followed by `ByteLevel`
    /// without a prefix space. Also returns `None` for subword affixes or if the self-test fails.
    pub fn new(tokenizer: &Tokenizer) -> Option<Self> {
        let ModelWrapper::BPE(bpe) = tokenizer.get_model() else {
            return None;
        };
        if bpe.dropout.is_some() {
            return None;
        }

        let ascii_only = match tokenizer.get_normalizer() {
            None => false,
            Some(normalizer) if serde_json::to_value(normalizer).ok()?["type"] == "NFC" => true,
            Some(_) => return None,
        };
        let splitters =
            parse_splitters(&serde_json::to_value(tokenizer.get_pre_tokenizer()?).ok()?)?;

        let encoder = Self {
            splitters,
            ascii_only,
            byte_chars: std::array::from_fn(|byte| byte_to_char(byte as u8)),
            merges: MergeTable::new(bpe)?,
            ignore_merges: bpe.ignore_merges,
            caches: Mutex::default(),
        };

        let ascii_text = SELF_TEST_TEXT.replace(|c: char| !c.is_ascii(), "");
        let passes_self_test = [SELF_TEST_TEXT, &ascii_text].into_iter().all(|text| {
            let encoding = tokenizer.encode_fast(text, false).ok();
            let expected = encoding.map(|encoding| encoding.get_ids().to_vec());
            !encoder.supports(text)
                || encoder.encode(tokenizer, text, &WorkBudget::default()).ok() == expected
        });
        passes_self_test.then_some(encoder)
    }

    /// Whether the fast path applies to `text`.
    pub fn supports(&self, text: &str) -> bool {
        !self.ascii_only || text.is_ascii()
    }

    /// Encodes `text`, which must satisfy [`Self::supports`] and contain no added token.
    pub fn encode(
        &self,
        tokenizer: &Tokenizer,
        text: &str,
        budget: &WorkBudget,
    ) -> Result<Vec<TokenId>, PromptError> {
        let mut cache = self.caches.lock().pop().unwrap_or_default();
        let mut ids = Vec::with_capacity(text.len() / 3);
        self.split(&self.splitters, text, &mut |word| {
            let _memory = budget.reserve(word.len() * MERGE_BYTES_PER_BYTE)?;
            self.encode_word(tokenizer, &mut cache, word, &mut ids)
        })?;
        let mut caches = self.caches.lock();
        if caches.len() < MAX_POOLED_CACHES {
            caches.push(cache);
        }
        Ok(ids)
    }

    /// Applies the splitters recursively and calls `on_word` for each piece in order.
    fn split(
        &self,
        splitters: &[Splitter],
        text: &str,
        on_word: &mut WordCallback<'_>,
    ) -> Result<(), PromptError> {
        let Some((first, rest)) = splitters.split_first() else {
            return on_word(text);
        };

        let mut cursor = 0;
        let mut emit_match = |start: usize, end: usize| {
            if cursor < start {
                self.split(rest, &text[cursor..start], on_word)?;
            }
            cursor = end;
            self.split(rest, &text[start..end], on_word)
        };

        match first {
            Splitter::Digits => {
                let mut offset = 0;
                while let Some((start, end)) = next_digit(text, offset) {
                    emit_match(start, end)?;
                    offset = end;
                }
            }
            Splitter::DigitRuns => {
                let mut run_start = None;
                for (offset, c) in text.char_indices() {
                    match (run_start, c.is_numeric()) {
                        (None, true) => run_start = Some(offset),
                        (Some(start), false) => {
                            emit_match(start, offset)?;
                            run_start = None;
                        }
                        _ => {}
                    }
                }
                if let Some(start) = run_start {
                    emit_match(start, text.len())?;
                }
            }
            Splitter::Pattern(pattern) => {
                for found in pattern.find_iter(text) {
                    let found = found.map_err(PromptError::untokenizable)?;
                    emit_match(found.start(), found.end())?;
                }
            }
            Splitter::KnownPattern(pattern, family) => {
                let mut offset = 0;
                while offset < text.len() {
                    let (start, end) = match family.match_end(text, offset) {
                        Some(end) => (offset, end),
                        None => match pattern.find_from_pos(text, offset) {
                            Ok(Some(found)) => (found.start(), found.end()),
                            Ok(None) => break,
                            Err(error) => return Err(PromptError::untokenizable(error)),
                        },
                    };
                    emit_match(start, end)?;
                    offset = end;
                }
            }
        }

        if cursor < text.len() {
            self.split(rest, &text[cursor..], on_word)?;
        }
        Ok(())
    }

    fn encode_word(
        &self,
        tokenizer: &Tokenizer,
        cache: &mut WordCache,
        word: &str,
        ids: &mut Vec<TokenId>,
    ) -> Result<(), PromptError> {
        let start = ids.len();
        let key = cache_key(word);
        if let Some(cached) = key.and_then(|key| cache.get(&key)) {
            // A fixed-size copy avoids a call to `memcpy`.
            ids.extend_from_slice(&cached.ids);
            ids.truncate(start + usize::from(cached.len));
            return Ok(());
        }
        self.encode_uncached_word(tokenizer, word, ids)?;
        if let Some((key, tokens)) = key.zip(CachedTokens::new(&ids[start..])) {
            if cache.len() >= MAX_CACHED_WORDS {
                cache.clear();
            }
            cache.insert(key, tokens);
        }
        Ok(())
    }

    #[inline(never)]
    fn encode_uncached_word(
        &self,
        tokenizer: &Tokenizer,
        word: &str,
        ids: &mut Vec<TokenId>,
    ) -> Result<(), PromptError> {
        let model = tokenizer.get_model();
        let byte_level_word = || -> String {
            let to_char = |byte| self.byte_chars[usize::from(byte)];
            word.bytes().map(to_char).collect()
        };
        if self.ignore_merges
            && !word.is_empty()
            && let Some(id) = model.token_to_id(&byte_level_word())
        {
            ids.push(id);
        } else if !self.merges.try_encode(word, ids) {
            let tokens = model.tokenize(&byte_level_word());
            let tokens = tokens.map_err(PromptError::untokenizable)?;
            ids.extend(tokens.iter().map(|token| token.id));
        }
        Ok(())
    }
}

/// Returns the byte range of the next numeric character.
fn next_digit(text: &str, mut cursor: usize) -> Option<(usize, usize)> {
    loop {
        cursor += text.as_bytes()[cursor..]
            .iter()
            .position(|byte| byte.is_ascii_digit() || !byte.is_ascii())?;
        let c = text[cursor..].chars().next()?;
        let end = cursor + c.len_utf8();
        if c.is_numeric() {
            return Some((cursor, end));
        }
        cursor = end;
    }
}

type WordCallback<'a> = dyn FnMut(&str) -> Result<(), PromptError> + 'a;

/// Returns `None` if any step is unsupported.
fn parse_splitters(pre_tokenizer: &Json) -> Option<Vec<Splitter>> {
    let steps = match pre_tokenizer["pretokenizers"].as_array() {
        Some(list) => list.as_slice(),
        None => std::slice::from_ref(pre_tokenizer),
    };
    let (last, preceding) = steps.split_last()?;

    let pattern = |text: &str| {
        let regex = Box::new(Regex::new(text).ok()?);
        Some(match PatternFamily::from_regex(text) {
            Some(family) => Splitter::KnownPattern(regex, family),
            None => Splitter::Pattern(regex),
        })
    };

    let mut splitters = Vec::new();
    for step in preceding {
        splitters.push(match step["type"].as_str()? {
            "Digits" if step["individual_digits"] == true => Splitter::Digits,
            "Digits" => Splitter::DigitRuns,
            "Split" if step["behavior"] == "Isolated" && step["invert"] == false => {
                pattern(step["pattern"]["Regex"].as_str()?)?
            }
            _ => return None,
        });
    }

    if last["type"] != "ByteLevel" || last["add_prefix_space"] != false {
        return None;
    }
    if last["use_regex"] == true {
        splitters.push(pattern(BYTE_LEVEL)?);
    }

    Some(splitters)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::split_patterns::{LLAMA3, QWEN2};
    use super::*;

    /// Builds a byte-level tokenizer with a few merges and the given pretokenizer steps.
    fn tokenizer(normalizer: Json, steps: &[Json]) -> Tokenizer {
        let mut vocab = serde_json::Map::new();
        for byte in 0..=255u8 {
            vocab.insert(byte_to_char(byte).to_string(), u32::from(byte).into());
        }

        let merges = [
            "t h",
            "th e",
            "Ġ the",
            "Ġ a",
            "i n",
            "Ġ Ġ",
            "ĠĠ ĠĠ",
            "1 2",
            "Ã ©",
            "Ġ Ã",
            "Ċ Ċ",
            "' s",
            "l l",
            "' ll",
        ];
        for merge in merges {
            let next = vocab.len();
            vocab.insert(merge.replace(' ', ""), next.into());
        }

        json!({
            "version": "1.0", "truncation": null, "padding": null, "added_tokens": [], "normalizer": normalizer,
            "pre_tokenizer": {"type": "Sequence", "pretokenizers": steps}, "post_processor": null, "decoder": null,
            "model": {"type": "BPE", "dropout": null, "unk_token": null, "continuing_subword_prefix": null,
                "end_of_word_suffix": null, "fuse_unk": false, "byte_fallback": false, "ignore_merges": false,
                "vocab": vocab, "merges": merges}
        })
        .to_string()
        .parse()
        .expect("a valid tokenizer")
    }

    fn byte_level(use_regex: bool) -> Json {
        json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex})
    }

    fn split(regex: &str) -> Json {
        json!({"type": "Split", "pattern": {"Regex": regex}, "behavior": "Isolated", "invert": false})
    }

    /// GPT-2, SmolLM, StarCoder, Llama 3, a regex that matches empty text, and Qwen 2.
    fn families() -> Vec<Tokenizer> {
        let digits = |individual: bool| json!({"type": "Digits", "individual_digits": individual});
        vec![
            tokenizer(Json::Null, &[byte_level(true)]),
            tokenizer(Json::Null, &[digits(true), byte_level(true)]),
            tokenizer(Json::Null, &[digits(false), byte_level(true)]),
            tokenizer(Json::Null, &[split(LLAMA3), byte_level(false)]),
            tokenizer(Json::Null, &[split(r"\p{L}*|\s+"), byte_level(false)]),
            tokenizer(json!({"type": "NFC"}), &[split(QWEN2), byte_level(false)]),
        ]
    }

    #[test]
    fn unsupported_pipelines_disable_the_fast_path() {
        assert!(
            families()
                .iter()
                .all(|tokenizer| CachedBpeEncoder::new(tokenizer).is_some())
        );
        let spaced = json!({"type": "ByteLevel", "add_prefix_space": true, "trim_offsets": true, "use_regex": true});
        assert!(CachedBpeEncoder::new(&tokenizer(Json::Null, &[spaced])).is_none());
        assert!(
            CachedBpeEncoder::new(&tokenizer(
                json!({"type": "Lowercase"}),
                &[byte_level(true)]
            ))
            .is_none()
        );
        assert!(
            CachedBpeEncoder::new(&tokenizer(
                Json::Null,
                &[json!({"type": "Whitespace"}), byte_level(true)]
            ))
            .is_none()
        );
    }

    #[test]
    fn cache_overflow_does_not_change_output() {
        let tokenizer = &families()[0];
        let encoder = CachedBpeEncoder::new(tokenizer).expect("tokenizer should be supported");
        // Three-letter words have at most three tokens, so all of them are cached.
        let letters = || ('a'..='z').chain('A'..='Z');
        let words = letters().flat_map(|a| {
            letters().flat_map(move |b| letters().map(move |c| format!("{a}{b}{c}.")))
        });
        let text: String = words.take(MAX_CACHED_WORDS + 10).collect();
        let expected = tokenizer
            .encode_fast(text.as_str(), false)
            .expect("encodes")
            .get_ids()
            .to_vec();
        for _ in 0..2 {
            assert_eq!(
                encoder.encode(tokenizer, &text, &WorkBudget::default()),
                Ok(expected.clone())
            );
        }
    }

    #[test]
    fn cache_keys_distinguish_leading_nul_bytes() {
        assert_ne!(cache_key("\0!"), cache_key("!"));
        assert_ne!(cache_key(&"\0".repeat(15)), cache_key(&"\0".repeat(14)));
        assert_eq!(cache_key(&"a".repeat(16)), None);
    }

    #[test]
    fn encodes_a_million_spaces() {
        // The regex engine alone fails on this input.
        let families = families();
        for tokenizer in [&families[0], &families[3]] {
            let encoder = CachedBpeEncoder::new(tokenizer).expect("tokenizer should be supported");
            for whitespace in [" ", "\u{a0}"] {
                let ids = encoder.encode(
                    tokenizer,
                    &(whitespace.repeat(1_100_000) + "x"),
                    &WorkBudget::default(),
                );
                assert!(ids.is_ok_and(|ids| ids.len() > 10_000));
            }
        }
    }

    proptest! {
        #[test]
        fn merges_match_the_tokenizers_crate(
            pairs in prop::collection::vec(any::<[prop::sample::Index; 2]>(), 0..40),
            ignore_merges: bool,
            words in prop::collection::vec("[abc]{1,6}|[abcd]{1,70}|[abc]{250,260}", 1..20),
        ) {
            // `d` is missing from the vocabulary.
            let mut tokens = ["a", "b", "c", "Ġ"].map(str::to_owned).to_vec();
            let mut merges = Vec::new();
            for pair in pairs {
                let [left, right] = pair.map(|index| index.get(&tokens).clone());
                let merged = format!("{left}{right}");
                if merged.len() <= 8 {
                    merges.push([left, right]);
                    if !tokens.contains(&merged) {
                        tokens.push(merged);
                    }
                }
            }
            let vocab: HashMap<String, u32> = tokens.into_iter().zip(0..).collect();
            let model = json!({"type": "BPE", "ignore_merges": ignore_merges, "vocab": vocab, "merges": merges});
            let config = json!({"pre_tokenizer": byte_level(true), "model": model});
            let tokenizer: Tokenizer = config.to_string().parse().expect("a valid tokenizer");
            let encoder = CachedBpeEncoder::new(&tokenizer).expect("tokenizer should be supported");
            let text = words.join(" ").repeat(2);
            let expected = tokenizer.encode_fast(text.as_str(), false).expect("encodes");
            prop_assert_eq!(encoder.encode(&tokenizer, &text, &WorkBudget::default()).expect("encodes"), expected.get_ids());
        }

        #[test]
        fn matches_the_tokenizers_crate(
            text in prop_oneof![
                any::<String>(),
                "[ \n\t\r'a-dA-D0-9é٣²Ⅷ\u{301}\u{a0}\u{2028}你🙂<|>.]{0,60}",
                "[ \n\r\t\u{a0}\u{2028}x1.]{0,14}",
                "( the| a|in|'ll|'s|12|  |\n\n){0,20}",
            ],
        ) {
            thread_local!(static FAMILIES: Vec<(Tokenizer, CachedBpeEncoder)> = families()
                .into_iter()
                .map(|tokenizer| { let encoder = CachedBpeEncoder::new(&tokenizer).expect("tokenizer should be supported"); (tokenizer, encoder) })
                .collect());
            FAMILIES.with(|families| {
                for (tokenizer, encoder) in families {
                    if encoder.supports(&text) {
                        let expected = tokenizer.encode_fast(text.as_str(), false).expect("encodes").get_ids().to_vec();
                        prop_assert_eq!(encoder.encode(tokenizer, &text, &WorkBudget::default()).expect("encodes"), expected);
                    }
                }
                Ok(())
            })?;
        }
    }
}
