//! Incremental decoder for Python string literals, including triple-quoted and raw strings.

/// Decodes one string, starting after its first quote.
#[derive(Debug)]
pub(super) struct PythonStringDecoder {
    quote: char,
    is_raw: bool,
    /// The number of quotes that close the string; `None` while reading the opening quotes.
    delimiter_len: Option<usize>,
    /// Consecutive quotes just read.
    quotes: usize,
    /// An incomplete escape sequence, including its backslash.
    escape: String,
    high_surrogate: Option<u32>,
}

impl PythonStringDecoder {
    pub(super) fn new(quote: char, is_raw: bool) -> Self {
        Self {
            quote,
            is_raw,
            delimiter_len: None,
            quotes: 1,
            escape: String::new(),
            high_surrogate: None,
        }
    }

    /// Returns false if the string ended before `c`.
    pub(super) fn push(&mut self, c: char, out: &mut String) -> bool {
        match self.delimiter_len {
            None if c == self.quote && self.quotes < 3 => {}
            None if self.quotes == 2 => return false,
            None => self.delimiter_len = Some(std::mem::take(&mut self.quotes)),
            Some(len) if self.quotes == len => return false,
            Some(_) => {}
        }

        if self.escape.len() > 1 && !c.is_ascii_hexdigit() {
            out.push_str(&std::mem::take(&mut self.escape));
        }

        if !self.escape.is_empty() {
            self.push_escape(c, out);
        } else if c == self.quote {
            self.quotes += 1;
        } else {
            out.extend(std::iter::repeat_n(
                self.quote,
                std::mem::take(&mut self.quotes),
            ));
            if c == '\\' {
                self.escape.push(c)
            } else {
                out.push(c)
            }
        }

        true
    }

    fn push_escape(&mut self, c: char, out: &mut String) {
        self.escape.push(c);
        match (self.escape.as_bytes()[1], self.escape.len() - 2) {
            _ if self.is_raw => out.push_str(&self.escape),
            (b'x', 2) | (b'u', 4) | (b'U', 8) => self.push_code_point(out),
            (b'x' | b'u' | b'U', _) => return,
            (b'n', _) => out.push('\n'),
            (b't', _) => out.push('\t'),
            (b'r', _) => out.push('\r'),
            (b'b', _) => out.push('\u{8}'),
            (b'f', _) => out.push('\u{c}'),
            (b'\\' | b'\'' | b'"', _) => out.push(c),
            (b'\n', _) => {}
            _ => out.push_str(&self.escape),
        }
        self.escape.clear();
    }

    /// Decodes a hexadecimal escape. Surrogate pairs are joined, as in JSON.
    fn push_code_point(&mut self, out: &mut String) {
        let mut code = u32::from_str_radix(&self.escape[2..], 16).unwrap_or(u32::MAX);
        match (self.high_surrogate.take(), code) {
            (_, 0xD800..0xDC00) => {
                self.high_surrogate = Some(code);
                return;
            }
            (Some(high), 0xDC00..0xE000) => {
                code = 0x10000 + ((high & 0x3FF) << 10) + (code & 0x3FF)
            }
            _ => {}
        }
        out.push(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER));
    }
}
