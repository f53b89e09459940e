//! Where known expressions end a match, without running them.
//!
//! Called by the word encoder for every piece of a text. Most of what people write is ASCII, and there a look at a few
//! bytes says what the expression would, a hundred times sooner. Never guesses: where a character of another script
//! could change the match, the answer is `None` and the expression is asked.

/// How GPT-2 cuts text, which a `ByteLevel` step does when asked for its expression.
pub(super) const BYTE_LEVEL: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
/// How Llama 3 cuts text.
pub(super) const LLAMA3: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// How Qwen 2 cuts text.
pub(super) const QWEN2: &str =
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// What all of them take for a word of its own behind an apostrophe.
const CONTRACTIONS: [&[u8]; 7] = [b"s", b"t", b"re", b"ve", b"m", b"ll", b"d"];

/// Expressions that differ in a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    /// GPT-2's. A space goes with whatever follows it.
    Gpt2,
    /// Llama 3's and Qwen 2's. Line ends are taken first, and any one sign goes with the word behind it.
    Lines {
        /// Longest number.
        digits: usize,
    },
}

/// What the expressions tell apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Letter,
    Digit,
    White,
    Sign,
    /// Part of a character that is not ASCII.
    Foreign,
}

/// The kind of every byte: each one of a text is looked up.
const KINDS: [Kind; 256] = {
    let mut kinds = [Kind::Sign; 256];
    let mut byte = 0;
    while byte < kinds.len() {
        kinds[byte] = match byte as u8 {
            b'a'..=b'z' | b'A'..=b'Z' => Kind::Letter,
            b'0'..=b'9' => Kind::Digit,
            b'\t'..=b'\r' | b' ' => Kind::White,
            0x80.. => Kind::Foreign,
            _ => Kind::Sign,
        };
        byte += 1;
    }
    kinds
};

impl Kind {
    fn of(byte: u8) -> Self {
        KINDS[usize::from(byte)]
    }
}

impl Family {
    /// The family of an expression.
    pub(super) fn of(expression: &str) -> Option<Self> {
        match expression {
            BYTE_LEVEL => Some(Self::Gpt2),
            LLAMA3 => Some(Self::Lines { digits: 3 }),
            QWEN2 => Some(Self::Lines { digits: 1 }),
            _ => None,
        }
    }

    /// The end of the match at `at`, where it is certain.
    pub(super) fn known(self, text: &str, at: usize) -> Option<usize> {
        let bytes = text.as_bytes();
        self.contraction(bytes, at).or_else(|| self.run(bytes, at)).or_else(|| self.white(text, at))
    }

    fn contraction(self, text: &[u8], at: usize) -> Option<usize> {
        let rest = text[at..].strip_prefix(b"'")?;
        let said = |word: &&&[u8]| {
            rest.get(..word.len()).is_some_and(|said| match self {
                Self::Gpt2 => said == **word,
                Self::Lines { .. } => said.eq_ignore_ascii_case(word),
            })
        };
        CONTRACTIONS.iter().find(said).map(|word| at + 1 + word.len())
    }

    /// Letters, digits or other signs in a row, with what goes before them.
    fn run(self, text: &[u8], at: usize) -> Option<usize> {
        let kind = |at: usize| text.get(at).map(|byte| Kind::of(*byte));
        let leads = text[at] == b' ' || (self.leads(text[at]) && kind(at + 1) == Some(Kind::Letter));
        let start = at + usize::from(leads);
        let kind = kind(start).filter(|kind| !matches!(kind, Kind::White | Kind::Foreign))?;
        let longest = match self {
            Self::Lines { .. } if kind == Kind::Digit && leads => return None,
            Self::Lines { digits } if kind == Kind::Digit => digits,
            _ => usize::MAX,
        };
        let row = text[start..].iter().take(longest).take_while(|byte| Kind::of(**byte) == kind).count();
        let end = start + row;
        if text.get(end).is_some_and(|byte| !byte.is_ascii()) {
            return None;
        }
        if kind != Kind::Sign || self == Self::Gpt2 {
            return Some(end);
        }
        Some(end + text[end..].iter().take_while(|byte| matches!(byte, b'\r' | b'\n')).count())
    }

    /// Whether it goes with the word behind it, a space aside.
    fn leads(self, byte: u8) -> bool {
        self != Self::Gpt2 && matches!(Kind::of(byte), Kind::White | Kind::Sign) && !matches!(byte, b'\r' | b'\n')
    }

    /// White characters: as `\s+(?!\S)` all but the last, or all at the end of the text. Expressions that know lines take
    /// everything up to the last line end first. The expression itself would try every length, one by one.
    fn white(self, text: &str, at: usize) -> Option<usize> {
        let (mut count, mut last, mut line_end, mut end) = (0, at, None, at);
        for c in text[at..].chars().take_while(|c| c.is_whitespace()) {
            (count, last, end) = (count + 1, end, end + c.len_utf8());
            if matches!(c, '\r' | '\n') {
                line_end = Some(end);
            }
        }
        match (self, text.as_bytes().get(end)) {
            _ if count == 0 => None,
            (Self::Lines { .. }, _) if line_end.is_some() => line_end,
            (_, None) => Some(end),
            _ if count > 1 => Some(last),
            // A single one stands alone unless it goes with what follows.
            (Self::Gpt2, _) => (!text[at..].starts_with(' ')).then_some(end),
            (Self::Lines { .. }, Some(next)) => next.is_ascii_digit().then_some(end),
        }
    }
}
