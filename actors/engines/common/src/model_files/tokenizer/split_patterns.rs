//! The regexes with which byte-level BPE tokenizers split text into words. tiktoken and GGUF files
//! do not contain them.
//!
//! `tokenizers` runs a well-known regex as SIMD code only if it is spelled as the model publishes it.

pub(super) const DIGIT: &str = r"\p{N}";
pub(super) const GPT2: &str =
    r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
pub(super) const LLAMA3: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}",
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);
pub(super) const QWEN2: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}",
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);
pub(super) const QWEN35: &str = concat!(
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}",
    r"| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);

/// Matches a word that ends where lower case changes to upper case. `$filter` narrows the letter
/// classes, and `$suffix` follows the word.
macro_rules! cased_word {
    ($filter:literal, $suffix:literal) => {
        concat!(
            cased_word!($filter, "*", "+"),
            $suffix,
            "|",
            cased_word!($filter, "+", "*"),
            $suffix
        )
    };
    ($filter:literal, $upper:literal, $lower:literal) => {
        concat!(
            r"[^\r\n\p{L}\p{N}]?",
            concat!(r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}", $filter, "]", $upper),
            concat!(r"[\p{Ll}\p{Lm}\p{Lo}\p{M}", $filter, "]", $lower),
        )
    };
}

pub(super) const O200K: &str = concat!(
    cased_word!("", "(?i:'s|'t|'re|'ve|'m|'ll|'d)?"),
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);
pub(super) const TEKKEN: &str = concat!(
    cased_word!("", ""),
    r"|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);
pub(super) const KIMI: &str = concat!(
    r"[\p{Han}]+|",
    cased_word!(r"&&[^\p{Han}]", "(?i:'s|'t|'re|'ve|'m|'ll|'d)?"),
    r"|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
);

pub(super) const DEEPSEEK_V3: [&str; 3] = [
    r"\p{N}{1,3}",
    r"[\x{4e00}-\x{9fa5}\x{3040}-\x{30ff}]+",
    concat!(
        r"[[:punct:]][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+",
        r"| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    ),
];
const DEEPSEEK_CJK: &str = r"[\x{800}-\x{9fa5}\x{ac00}-\x{d7ff}]+";
pub(super) const DEEPSEEK_CODER: [&str; 5] =
    [r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", DEEPSEEK_CJK, DIGIT];
pub(super) const DEEPSEEK_LLM: [&str; 6] = [
    r"[\r\n]",
    // Cased letters, except for the ranges that the model's explicit list omits.
    concat!(
        r"\s?[\p{LC}--[\x{560}-\x{588}\x{10c7}-\x{10ff}\x{1c80}-\x{1c8a}\x{2d00}-\x{2d2d}",
        r"\x{a790}-\x{ab68}\x{10570}-\x{105bc}\x{16e40}-\x{1dfff}]]+",
    ),
    r"\s?[!-/:-~\x{ff01}-\x{ff0f}\x{ff1a}-\x{ff5e}\x{2018}-\x{201f}\x{3000}-\x{3002}]+",
    r"\s+$",
    DEEPSEEK_CJK,
    r"\p{N}+",
];
pub(super) const FALCON: [&str; 3] = [r"[\p{P}$+<=>^~|`]+", GPT2, "[0-9]{3}"];
