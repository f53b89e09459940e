//! Replies and stream events, written into a buffer.
//!
//! A stream's events differ in a few bytes; the rest is made once per stream ([`ReplyWriter::new`]).

use std::sync::Arc;

use bytes::Bytes;
use bytes::BytesMut;
use starling_ids::RequestId;
use starling_ids::TokenId;
use starling_protocol::sampling::SampledToken;
use starling_protocol::sampling::TokenLogprob;

use super::json_writer;
use crate::postprocess::Answer;
use crate::postprocess::Decoding;
use crate::postprocess::Finish;
use crate::postprocess::Piece;
use crate::postprocess::TokenEntry;
use crate::postprocess::Transcript;
use crate::postprocess::Usage;

/// Which of the two shapes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// `chat.completion`.
    Chat,
    /// `text_completion`.
    Text,
}

/// What a reply says about itself.
#[derive(Debug, Clone)]
pub struct ReplyHead {
    /// The request; the reply's id is made of it.
    pub request: RequestId,
    /// Seconds since 1970.
    pub created_s: u64,
    /// The model, as served.
    pub model: String,
    /// Chat or raw.
    pub shape: Shape,
    /// Log-probabilities were asked for.
    pub logprobs: bool,
    /// Names the tokens of log-probabilities.
    pub decoding: Arc<Decoding>,
    /// The ids of tool calls are made of it.
    pub call_seed: u64,
}

/// Writes one reply, whole or as events.
#[derive(Debug)]
pub struct ReplyWriter {
    head: ReplyHead,
    /// From `{"id":` to `"choices":[`, for an event.
    event_head: Bytes,
    /// From `]` to the end of an event with choices.
    event_tail: &'static [u8],
    /// Choices whose role was told.
    opened: Vec<bool>,
}

impl ReplyWriter {
    /// The writer of one reply with `choices` answers. With `usage_follows`, events say that their usage is null.
    #[must_use]
    pub fn new(head: ReplyHead, choices: usize, usage_follows: bool) -> Self {
        let mut event_head = BytesMut::with_capacity(192);
        event_head.extend_from_slice(b"data: ");
        let object = match head.shape {
            Shape::Chat => "chat.completion.chunk",
            Shape::Text => "text_completion",
        };
        write_head(&mut event_head, &head, object);
        let event_tail: &[u8] = if usage_follows { b"}],\"usage\":null}\n\n" } else { b"}]}\n\n" };
        Self { head, event_head: event_head.freeze(), event_tail, opened: vec![false; choices] }
    }

    /// The events of one piece of one answer: the role when it is the first, the text, the end.
    pub fn piece(&mut self, out: &mut BytesMut, choice: u32, piece: &Piece) {
        if let Some(opened) = self.opened.get_mut(choice as usize)
            && !*opened
        {
            *opened = true;
            if self.head.shape == Shape::Chat {
                self.event(out, choice, None, |out| {
                    out.extend_from_slice(br#""delta":{"role":"assistant","content":""},"logprobs":null"#)
                });
            }
        }
        // Log-probabilities go with the first event of a piece, whatever part of the answer its tokens are.
        let mut entries = Some(piece.entries.as_slice());
        if !piece.reasoning.is_empty() {
            let thought = |out: &mut BytesMut| {
                out.extend_from_slice(br#""delta":{"reasoning_content":"#);
                json_writer::string(out, &piece.reasoning);
                out.extend_from_slice(b"}");
            };
            self.part(out, choice, entries.take(), thought);
        }
        let only_entries = piece.reasoning.is_empty() && piece.calls.is_empty() && !piece.entries.is_empty();
        if !piece.text.is_empty() || only_entries {
            self.part(out, choice, entries.take(), |out| self.delta(out, &piece.text));
        }
        for call in &piece.calls {
            if let Some(name) = &call.name {
                let id = self.call_id(choice, call.index);
                self.part(out, choice, entries.take(), |out| {
                    call_delta(out, call.index, Some((id.as_str(), name.as_str())), "")
                });
            }
            if !call.arguments.is_empty() {
                self.part(out, choice, entries.take(), |out| call_delta(out, call.index, None, &call.arguments));
            }
        }
        if let Some(finish) = piece.finish {
            self.event(out, choice, Some(finish), |out| match self.head.shape {
                Shape::Chat => out.extend_from_slice(br#""delta":{},"logprobs":null"#),
                Shape::Text => out.extend_from_slice(br#""text":"","logprobs":null"#),
            });
        }
    }

    /// The event that carries the usage.
    pub fn usage_event(&self, out: &mut BytesMut, usage: &Usage) {
        out.extend_from_slice(&self.event_head);
        out.extend_from_slice(b"],\"usage\":");
        write_usage(out, usage);
        out.extend_from_slice(b"}\n\n");
    }

    /// The whole reply.
    pub fn unary(&self, out: &mut BytesMut, transcript: &Transcript, usage: &Usage) {
        let object = match self.head.shape {
            Shape::Chat => "chat.completion",
            Shape::Text => "text_completion",
        };
        write_head(out, &self.head, object);
        for (index, answer) in transcript.answers.iter().enumerate() {
            if index > 0 {
                out.extend_from_slice(b",");
            }
            self.choice(out, index as u64, answer);
        }
        out.extend_from_slice(b"],\"usage\":");
        write_usage(out, usage);
        out.extend_from_slice(b"}");
    }

    fn choice(&self, out: &mut BytesMut, index: u64, answer: &Answer) {
        out.extend_from_slice(b"{\"index\":");
        json_writer::integer(out, index);
        match self.head.shape {
            Shape::Chat => {
                out.extend_from_slice(br#","message":{"role":"assistant","content":"#);
                if answer.text.is_empty() && !(answer.calls.is_empty() && answer.reasoning.is_empty()) {
                    out.extend_from_slice(b"null");
                } else {
                    json_writer::string(out, &answer.text);
                }
                out.extend_from_slice(b",\"refusal\":null");
                if !answer.reasoning.is_empty() {
                    out.extend_from_slice(b",\"reasoning_content\":");
                    json_writer::string(out, &answer.reasoning);
                }
                if !answer.calls.is_empty() {
                    out.extend_from_slice(b",\"tool_calls\":[");
                    let numbered: Vec<_> = (0..).zip(&answer.calls).collect();
                    separated(out, &numbered, |out, (number, call)| {
                        write_call(out, &self.call_id(index as u32, *number), &call.name, &call.arguments);
                    });
                    out.extend_from_slice(b"]");
                }
                out.extend_from_slice(b"}");
            }
            Shape::Text => {
                out.extend_from_slice(b",\"text\":");
                json_writer::string(out, &answer.text);
            }
        }
        out.extend_from_slice(b",\"logprobs\":");
        self.logprobs(out, &answer.entries);
        write_finish(out, answer.finish);
        out.extend_from_slice(b"}");
    }

    fn event(&self, out: &mut BytesMut, choice: u32, finish: Option<Finish>, body: impl FnOnce(&mut BytesMut)) {
        out.reserve(self.event_head.len() + 160);
        out.extend_from_slice(&self.event_head);
        out.extend_from_slice(b"{\"index\":");
        json_writer::integer(out, u64::from(choice));
        out.extend_from_slice(b",");
        body(out);
        write_finish(out, finish);
        out.extend_from_slice(self.event_tail);
    }

    /// An event in the middle of an answer; only one of a piece has its log-probabilities.
    fn part(&self, out: &mut BytesMut, choice: u32, entries: Option<&[TokenEntry]>, delta: impl FnOnce(&mut BytesMut)) {
        self.event(out, choice, None, |out| {
            delta(out);
            out.extend_from_slice(b",\"logprobs\":");
            match entries {
                Some(entries) => self.logprobs(out, entries),
                None => out.extend_from_slice(b"null"),
            }
        });
    }

    /// Nine letters and digits: Mistral's templates take no other id, and everybody else takes any.
    fn call_id(&self, choice: u32, call: u32) -> String {
        const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
        let number = self.head.call_seed.wrapping_add(u64::from(choice) << 16).wrapping_add(u64::from(call));
        (0..9).map(|place| char::from(DIGITS[(number / 62u64.pow(place) % 62) as usize])).collect()
    }

    fn delta(&self, out: &mut BytesMut, text: &str) {
        match self.head.shape {
            Shape::Chat => {
                out.extend_from_slice(br#""delta":{"content":"#);
                json_writer::string(out, text);
                out.extend_from_slice(b"}");
            }
            Shape::Text => {
                out.extend_from_slice(br#""text":"#);
                json_writer::string(out, text);
            }
        }
    }

    fn logprobs(&self, out: &mut BytesMut, entries: &[TokenEntry]) {
        match self.head.shape {
            _ if !self.head.logprobs => out.extend_from_slice(b"null"),
            Shape::Chat => self.chat_logprobs(out, entries),
            Shape::Text => self.text_logprobs(out, entries),
        }
    }

    fn chat_logprobs(&self, out: &mut BytesMut, entries: &[TokenEntry]) {
        out.extend_from_slice(b"{\"content\":[");
        separated(out, entries, |out, entry| {
            self.token(out, entry.token.id, chosen(&entry.token));
            out.extend_from_slice(b",\"top_logprobs\":[");
            separated(out, &entry.token.top, |out, top: &TokenLogprob| {
                self.token(out, top.id, top.logprob);
                out.extend_from_slice(b"}");
            });
            out.extend_from_slice(b"]}");
        });
        out.extend_from_slice(b"],\"refusal\":null}");
    }

    /// A token's object, left open.
    fn token(&self, out: &mut BytesMut, id: TokenId, value: f32) {
        let bytes = self.head.decoding.token_bytes(id);
        out.extend_from_slice(b"{\"token\":");
        json_writer::string(out, &String::from_utf8_lossy(&bytes));
        out.extend_from_slice(b",\"logprob\":");
        json_writer::logprob(out, value);
        out.extend_from_slice(b",\"bytes\":[");
        separated(out, &bytes, |out, byte| json_writer::integer(out, u64::from(*byte)));
        out.extend_from_slice(b"]");
    }

    /// The likeliest tokens, and the chosen one when it is not among them. A name appears once: the likeliest wins.
    fn text_top(&self, out: &mut BytesMut, token: &SampledToken) {
        let mut names: Vec<(String, f32)> = Vec::with_capacity(token.top.len() + 1);
        let own = (token.id, chosen(token));
        for (id, logprob) in token.top.iter().map(|top| (top.id, top.logprob)).chain([own]) {
            let name = self.text_name(id);
            if names.iter().all(|(other, _)| *other != name) {
                names.push((name, logprob));
            }
        }
        out.extend_from_slice(b"{");
        separated(out, &names, |out, (name, logprob)| {
            json_writer::string(out, name);
            out.extend_from_slice(b":");
            json_writer::logprob(out, *logprob);
        });
        out.extend_from_slice(b"}");
    }

    fn text_name(&self, id: TokenId) -> String {
        String::from_utf8(self.head.decoding.token_bytes(id)).unwrap_or_else(|error| bytes_name(error.as_bytes()))
    }

    fn text_logprobs(&self, out: &mut BytesMut, entries: &[TokenEntry]) {
        let name = |out: &mut BytesMut, id: TokenId| json_writer::string(out, &self.text_name(id));
        out.extend_from_slice(b"{\"tokens\":[");
        separated(out, entries, |out, entry| name(out, entry.token.id));
        out.extend_from_slice(b"],\"token_logprobs\":[");
        separated(out, entries, |out, entry| json_writer::logprob(out, chosen(&entry.token)));
        out.extend_from_slice(b"],\"top_logprobs\":[");
        separated(out, entries, |out, entry| {
            self.text_top(out, &entry.token);
        });
        out.extend_from_slice(b"],\"text_offset\":[");
        separated(out, entries, |out, entry| json_writer::integer(out, entry.char_offset as u64));
        out.extend_from_slice(b"]}");
    }
}

/// Estimates the memory that `piece` adds to a non-streaming response: its part of the transcript and of the JSON.
#[must_use]
pub fn buffered_bytes(piece: &Piece) -> usize {
    /// One log-probability with its token's text and bytes.
    const LOGPROB_BYTES: usize = 96;
    let arguments = piece.calls.iter().map(|call| &call.arguments);
    let texts = arguments.chain([&piece.text, &piece.reasoning]).map(|text| text.len() + json_writer::escaped_len(text));
    let entries =
        piece.entries.iter().map(|entry| size_of::<TokenEntry>() + (1 + entry.token.top.len()) * LOGPROB_BYTES);
    texts.chain(entries).sum()
}

/// The beginning of a call with its id and its name, or more of its arguments.
fn call_delta(out: &mut BytesMut, index: u32, begin: Option<(&str, &str)>, arguments: &str) {
    out.extend_from_slice(br#""delta":{"tool_calls":[{"index":"#);
    json_writer::integer(out, u64::from(index));
    out.extend_from_slice(b",");
    match begin {
        Some((id, name)) => write_call_fields(out, id, name),
        None => out.extend_from_slice(b"\"function\":{"),
    }
    out.extend_from_slice(b"\"arguments\":");
    json_writer::string(out, arguments);
    out.extend_from_slice(b"}}]}");
}

fn write_call(out: &mut BytesMut, id: &str, name: &str, arguments: &str) {
    out.extend_from_slice(b"{");
    write_call_fields(out, id, name);
    out.extend_from_slice(b"\"arguments\":");
    json_writer::string(out, arguments);
    out.extend_from_slice(b"}}");
}

/// Up to the name, with the function's object left open.
fn write_call_fields(out: &mut BytesMut, id: &str, name: &str) {
    out.extend_from_slice(b"\"id\":");
    json_writer::string(out, id);
    out.extend_from_slice(b",\"type\":\"function\",\"function\":{\"name\":");
    json_writer::string(out, name);
    out.extend_from_slice(b",");
}

/// Bytes that are no text, as OpenAI names them: `bytes:\xe2\x80`.
fn bytes_name(bytes: &[u8]) -> String {
    bytes.iter().fold("bytes:".to_owned(), |name, byte| name + &format!("\\x{byte:02x}"))
}

/// The chosen token's own log-probability; an engine that was asked always reports it.
fn chosen(token: &SampledToken) -> f32 {
    token.logprob.unwrap_or(f32::NEG_INFINITY)
}

fn separated<T>(out: &mut BytesMut, items: &[T], each: impl Fn(&mut BytesMut, &T)) {
    for (index, item) in items.iter().enumerate() {
        if index > 0 {
            out.extend_from_slice(b",");
        }
        each(out, item);
    }
}

fn write_head(out: &mut BytesMut, head: &ReplyHead, object: &str) {
    let prefix = match head.shape {
        Shape::Chat => "chatcmpl-",
        Shape::Text => "cmpl-",
    };
    out.extend_from_slice(b"{\"id\":");
    json_writer::string(out, &format!("{prefix}{}", head.request));
    out.extend_from_slice(b",\"object\":");
    json_writer::string(out, object);
    out.extend_from_slice(b",\"created\":");
    json_writer::integer(out, head.created_s);
    out.extend_from_slice(b",\"model\":");
    json_writer::string(out, &head.model);
    out.extend_from_slice(b",\"choices\":[");
}

fn write_finish(out: &mut BytesMut, finish: Option<Finish>) {
    out.extend_from_slice(b",\"finish_reason\":");
    match finish {
        Some(finish) => json_writer::string(out, finish.as_str()),
        None => out.extend_from_slice(b"null"),
    }
}

fn write_usage(out: &mut BytesMut, usage: &Usage) {
    out.extend_from_slice(b"{\"prompt_tokens\":");
    json_writer::integer(out, usage.prompt_tokens);
    out.extend_from_slice(b",\"completion_tokens\":");
    json_writer::integer(out, usage.completion_tokens);
    out.extend_from_slice(b",\"total_tokens\":");
    json_writer::integer(out, usage.total_tokens());
    out.extend_from_slice(b",\"prompt_tokens_details\":{\"cached_tokens\":");
    json_writer::integer(out, usage.cached_tokens);
    out.extend_from_slice(b"},\"completion_tokens_details\":{\"reasoning_tokens\":");
    json_writer::integer(out, usage.reasoning_tokens);
    out.extend_from_slice(b"}}");
}
