//! Hand-written matchers for well-known pretokenizer regexes.
//!
//! On ASCII text they are about 100 times faster than the regex. If a non-ASCII character could
//! affect the match, they return `None` and the caller runs the regex.

/// GPT-2's regex, used by `ByteLevel` with `use_regex`.
pub(super) const BYTE_LEVEL: &str =
    r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
pub(super) const LLAMA3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub(super) const QWEN2: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// Suffixes that all three regexes split off after an apostrophe.
const CONTRACTIONS: [&[u8]; 7] = [b"s", b"t", b"re", b"ve", b"m", b"ll", b"d"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PatternFamily {
    /// GPT-2's regex, in which a space is matched together with the word that follows it.
    Gpt2,
    /// The regexes of Llama 3 and Qwen 2. Whitespace is split after its last newline, and a word
    /// may include one leading symbol.
    Llama3 { max_digits: usize },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ByteClass {
    Letter,
    Digit,
    Whitespace,
    Symbol,
    NonAscii,
}

const BYTE_CLASSES: [ByteClass; 256] = {
    let mut classes = [ByteClass::Symbol; 256];
    let mut byte = 0;
    while byte < classes.len() {
        classes[byte] = match byte as u8 {
            b'a'..=b'z' | b'A'..=b'Z' => ByteClass::Letter,
            b'0'..=b'9' => ByteClass::Digit,
            b'\t'..=b'\r' | b' ' => ByteClass::Whitespace,
            0x80.. => ByteClass::NonAscii,
            _ => ByteClass::Symbol,
        };
        byte += 1;
    }
    classes
};

impl ByteClass {
    fn from_byte(byte: u8) -> Self {
        BYTE_CLASSES[usize::from(byte)]
    }
}

impl PatternFamily {
    pub(super) fn from_regex(regex: &str) -> Option<Self> {
        match regex {
            BYTE_LEVEL => Some(Self::Gpt2),
            LLAMA3 => Some(Self::Llama3 { max_digits: 3 }),
            QWEN2 => Some(Self::Llama3 { max_digits: 1 }),
            _ => None,
        }
    }

    /// Returns the end of the match at `offset`, or `None` if the regex must decide.
    pub(super) fn match_end(self, text: &str, offset: usize) -> Option<usize> {
        let bytes = text.as_bytes();
        self.match_contraction(bytes, offset)
            .or_else(|| self.match_run(bytes, offset))
            .or_else(|| self.match_whitespace(text, offset))
    }

    fn match_contraction(self, text: &[u8], offset: usize) -> Option<usize> {
        let rest = text[offset..].strip_prefix(b"'")?;
        let is_match = |suffix: &&&[u8]| {
            rest.get(..suffix.len())
                .is_some_and(|candidate| match self {
                    Self::Gpt2 => candidate == **suffix,
                    Self::Llama3 { .. } => candidate.eq_ignore_ascii_case(suffix),
                })
        };
        Some(offset + 1 + CONTRACTIONS.iter().find(is_match)?.len())
    }

    /// Matches a run of letters, digits or symbols, with its optional prefix.
    fn match_run(self, text: &[u8], offset: usize) -> Option<usize> {
        let class = |offset: usize| text.get(offset).map(|byte| ByteClass::from_byte(*byte));
        let has_prefix = text[offset] == b' '
            || (self.can_prefix_word(text[offset]) && class(offset + 1) == Some(ByteClass::Letter));
        let start = offset + usize::from(has_prefix);
        let class = class(start)
            .filter(|class| !matches!(class, ByteClass::Whitespace | ByteClass::NonAscii))?;

        let max_len = match self {
            Self::Llama3 { .. } if class == ByteClass::Digit && has_prefix => return None,
            Self::Llama3 { max_digits } if class == ByteClass::Digit => max_digits,
            _ => usize::MAX,
        };
        let run_len = text[start..]
            .iter()
            .take(max_len)
            .take_while(|byte| ByteClass::from_byte(**byte) == class)
            .count();
        let end = start + run_len;
        if text.get(end).is_some_and(|byte| !byte.is_ascii()) {
            return None;
        }

        if class != ByteClass::Symbol || self == Self::Gpt2 {
            return Some(end);
        }
        let is_newline = |byte: &&u8| matches!(byte, b'\r' | b'\n');
        Some(end + text[end..].iter().take_while(is_newline).count())
    }

    /// Whether `byte` is matched together with the letters after it, as `(` is in `(foo`. The
    /// caller handles a leading space itself.
    fn can_prefix_word(self, byte: u8) -> bool {
        let class = ByteClass::from_byte(byte);
        self != Self::Gpt2
            && matches!(class, ByteClass::Whitespace | ByteClass::Symbol)
            && !matches!(byte, b'\r' | b'\n')
    }

    /// Matches `\s+(?!\S)` without backtracking: all whitespace but the last character, or all of
    /// it at the end of the text. The Llama 3 family first matches up to the last newline.
    fn match_whitespace(self, text: &str, offset: usize) -> Option<usize> {
        let mut count = 0;
        let mut last = offset;
        let mut line_end = None;
        let mut end = offset;
        for c in text[offset..].chars().take_while(|c| c.is_whitespace()) {
            count += 1;
            last = end;
            end += c.len_utf8();
            if matches!(c, '\r' | '\n') {
                line_end = Some(end);
            }
        }
        match (self, text.as_bytes().get(end)) {
            _ if count == 0 => None,
            (Self::Llama3 { .. }, _) if line_end.is_some() => line_end,
            (_, None) => Some(end),
            _ if count > 1 => Some(last),
            // A lone whitespace character is its own match, unless it may be the prefix of what
            // follows. The regex decides that case.
            (Self::Gpt2, _) => (!text[offset..].starts_with(' ')).then_some(end),
            (Self::Llama3 { .. }, Some(next)) => next.is_ascii_digit().then_some(end),
        }
    }
}
