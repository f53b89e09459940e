//! Splits a text file into lines as its chunks arrive. I/O-free.
//!
//! The file is UTF-8, or what its byte order mark names. Lines end with LF, CR LF or CR.

use std::ops::ControlFlow;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

/// The text that is decoded at a time.
const PIECE_BYTES: usize = 64 << 10;

/// A line that is not blank.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Line<'a> {
    /// Counts from 1, with the blank lines.
    pub(crate) number: u32,
    /// Counts from 0, without the blank lines.
    pub(crate) index: u32,
    pub(crate) text: Result<&'a str, Unreadable>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unreadable {
    NotText,
    /// With the limit in bytes.
    TooLong(usize),
}

pub(crate) struct LineSplitter {
    decoder: Decoder,
    max_line_bytes: usize,
    /// The start of the current line.
    text: String,
    fault: Option<Unreadable>,
    follows_carriage_return: bool,
    num_lines: u32,
    num_visited: u32,
}

impl LineSplitter {
    pub(crate) fn new(max_line_bytes: usize) -> Self {
        Self {
            decoder: UTF_8.new_decoder(),
            max_line_bytes,
            text: String::new(),
            fault: None,
            follows_carriage_return: false,
            num_lines: 0,
            num_visited: 0,
        }
    }

    /// Passes the lines that `bytes` completes to `visit`, until that breaks.
    pub(crate) fn push(
        &mut self,
        mut bytes: &[u8],
        is_last: bool,
        mut visit: impl FnMut(Line<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut piece = String::with_capacity(PIECE_BYTES);
        loop {
            piece.clear();
            let (result, num_read) =
                (self.decoder).decode_to_string_without_replacement(bytes, &mut piece, is_last);
            bytes = &bytes[num_read..];

            for part in piece.split_inclusive(['\n', '\r']) {
                let follows =
                    std::mem::replace(&mut self.follows_carriage_return, part.ends_with('\r'));
                let content = part.strip_suffix(['\n', '\r']);
                self.append(content.unwrap_or(part));
                if content.is_some() && !(follows && part == "\n") {
                    self.end_line(&mut visit)?;
                }
            }

            match result {
                DecoderResult::InputEmpty if is_last => return self.end_line(&mut visit),
                DecoderResult::InputEmpty => return ControlFlow::Continue(()),
                DecoderResult::OutputFull => {}
                DecoderResult::Malformed(..) => {
                    self.fault = Some(Unreadable::NotText);
                    self.follows_carriage_return = false;
                }
            }
        }
    }

    fn append(&mut self, text: &str) {
        if self.text.len() + text.len() > self.max_line_bytes {
            self.fault = Some(Unreadable::TooLong(self.max_line_bytes));
        }
        if self.fault.is_none() {
            self.text.push_str(text);
        }
    }

    fn end_line(&mut self, visit: &mut impl FnMut(Line<'_>) -> ControlFlow<()>) -> ControlFlow<()> {
        self.num_lines = self.num_lines.saturating_add(1);
        // Files that were joined with `cat` have a byte order mark at the start of each.
        let text = self.text.trim_start_matches('\u{feff}').trim();
        let text = self.fault.take().map_or(Ok(text), Err);

        let mut flow = ControlFlow::Continue(());
        if text != Ok("") {
            flow = visit(Line {
                number: self.num_lines,
                index: self.num_visited,
                text,
            });
            self.num_visited += 1;
        }
        self.text.clear();
        flow
    }
}
