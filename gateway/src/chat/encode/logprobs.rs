//! Serializes logprobs in the formats of chat completions, text completions and `prompt_logprobs`.

use bytes::BytesMut;
use starling_ids::TokenId;
use starling_protocol::pass_through::TextLogprob;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use super::json_writer::{self, write_comma_separated};
use crate::chat::parse::{LogprobEntry, TokenDecoder};

/// Approximate memory for one logprob with its token's text and bytes.
pub const LOGPROB_BYTES: usize = 96;

/// Writes logprobs with the names of their tokens.
pub(crate) struct LogprobWriter<'a> {
    pub(crate) decoder: Option<&'a TokenDecoder>,
    /// Replaces `decoder` for one entry of pass-through output.
    pub(crate) engine_tokens: &'a [TextLogprob],
    /// Name tokens `token_id:N` instead of by their text.
    pub(crate) tokens_as_ids: bool,
}

impl<'a> LogprobWriter<'a> {
    /// Returns a writer that resolves the token IDs of `entry`.
    pub(crate) fn for_entry(&self, entry: &'a LogprobEntry) -> Self {
        Self {
            engine_tokens: &entry.engine_tokens,
            ..*self
        }
    }

    pub(crate) fn token_bytes(&self, id: TokenId) -> Vec<u8> {
        match self.engine_tokens.get(id as usize) {
            Some(token) => token
                .bytes
                .as_deref()
                .unwrap_or(token.token.as_bytes())
                .to_vec(),
            None => self
                .decoder
                .map_or_else(Vec::new, |decoder| decoder.token_bytes(id)),
        }
    }

    pub(crate) fn write_chat_logprobs(&self, out: &mut BytesMut, entries: &[LogprobEntry]) {
        out.extend_from_slice(b"{\"content\":[");
        write_comma_separated(out, entries, |out, entry| {
            let writer = self.for_entry(entry);
            writer.write_token_fields(out, entry.token.id, sampled_logprob(&entry.token));
            out.extend_from_slice(b",\"top_logprobs\":[");
            write_comma_separated(out, &entry.token.top, |out, top: &TokenLogprob| {
                writer.write_token_fields(out, top.id, top.logprob);
                out.extend_from_slice(b"}");
            });
            out.extend_from_slice(b"]}");
        });
        out.extend_from_slice(b"],\"refusal\":null}");
    }

    /// Writes a token's logprob object without the closing brace.
    fn write_token_fields(&self, out: &mut BytesMut, id: TokenId, value: f32) {
        let bytes = self.token_bytes(id);
        out.extend_from_slice(b"{\"token\":");
        if self.tokens_as_ids || !self.engine_tokens.is_empty() {
            json_writer::write_string(out, &self.token_text(id));
        } else {
            json_writer::write_string(out, &String::from_utf8_lossy(&bytes));
        }
        out.extend_from_slice(b",\"logprob\":");
        json_writer::write_logprob(out, value);
        out.extend_from_slice(b",\"bytes\":[");
        write_comma_separated(out, &bytes, |out, byte| {
            json_writer::write_integer(out, u64::from(*byte))
        });
        out.extend_from_slice(b"]");
    }

    /// Writes the top tokens plus the sampled one. Of tokens with the same text, the most likely is
    /// kept.
    fn write_text_top_logprobs(&self, out: &mut BytesMut, token: &SampledToken) {
        let Some(logprob) = token.logprob else {
            return out.extend_from_slice(b"null");
        };
        let mut names: Vec<(String, f32)> = Vec::with_capacity(token.top.len() + 1);
        let sampled = (token.id, logprob);
        let top = token.top.iter().map(|top| (top.id, top.logprob));
        for (id, logprob) in top.chain([sampled]) {
            let name = self.token_text(id);
            if names.iter().all(|(other, _)| *other != name) {
                names.push((name, logprob));
            }
        }
        out.extend_from_slice(b"{");
        write_comma_separated(out, &names, |out, (name, logprob)| {
            json_writer::write_string(out, name);
            out.extend_from_slice(b":");
            json_writer::write_logprob(out, *logprob);
        });
        out.extend_from_slice(b"}");
    }

    fn token_text(&self, id: TokenId) -> String {
        if let Some(token) = self.engine_tokens.get(id as usize) {
            return token.token.clone();
        }
        if self.tokens_as_ids {
            return format!("token_id:{id}");
        }
        String::from_utf8(self.token_bytes(id))
            .unwrap_or_else(|error| escape_bytes(error.as_bytes()))
    }

    pub(crate) fn write_text_logprobs(&self, out: &mut BytesMut, entries: &[LogprobEntry]) {
        out.extend_from_slice(b"{\"tokens\":[");
        write_comma_separated(out, entries, |out, entry| {
            json_writer::write_string(out, &self.for_entry(entry).token_text(entry.token.id))
        });
        out.extend_from_slice(b"],\"token_logprobs\":[");
        write_comma_separated(out, entries, |out, entry| match entry.token.logprob {
            Some(logprob) => json_writer::write_logprob(out, logprob),
            None => out.extend_from_slice(b"null"),
        });
        out.extend_from_slice(b"],\"top_logprobs\":[");
        write_comma_separated(out, entries, |out, entry| {
            self.for_entry(entry)
                .write_text_top_logprobs(out, &entry.token);
        });
        out.extend_from_slice(b"],\"text_offset\":[");
        write_comma_separated(out, entries, |out, entry| {
            json_writer::write_integer(out, entry.char_offset as u64)
        });
        out.extend_from_slice(b"]}");
    }

    /// Writes one object per prompt token, keyed by token ID, with the prompt's own token first.
    pub(crate) fn write_prompt_logprobs(
        &self,
        out: &mut BytesMut,
        tokens: &[SampledToken],
        count: u8,
    ) {
        out.extend_from_slice(b"[");
        write_comma_separated(out, tokens, |out, token| {
            let Some(logprob) = token.logprob else {
                return out.extend_from_slice(b"null");
            };

            let id = token.id;
            let ranked = (1..).zip(&token.top);
            let rank = ranked
                .clone()
                .find_map(|(rank, top)| (top.id == id).then_some(rank));

            out.extend_from_slice(b"{");
            self.write_ranked_token(out, TokenLogprob { id, logprob }, rank);
            for (rank, top) in ranked.take(count.into()).filter(|(_, top)| top.id != id) {
                out.extend_from_slice(b",");
                self.write_ranked_token(out, *top, Some(rank));
            }
            out.extend_from_slice(b"}");
        });
        out.extend_from_slice(b"]");
    }

    fn write_ranked_token(&self, out: &mut BytesMut, token: TokenLogprob, rank: Option<u64>) {
        out.extend_from_slice(b"\"");
        json_writer::write_integer(out, token.id.into());
        out.extend_from_slice(b"\":{\"logprob\":");
        json_writer::write_logprob(out, token.logprob);
        out.extend_from_slice(b",\"rank\":");
        match rank {
            Some(rank) => json_writer::write_integer(out, rank),
            None => out.extend_from_slice(b"null"),
        }
        out.extend_from_slice(b",\"decoded_token\":");
        json_writer::write_string(out, &String::from_utf8_lossy(&self.token_bytes(token.id)));
        out.extend_from_slice(b"}");
    }
}

/// Formats invalid UTF-8 as OpenAI does: `bytes:\xe2\x80`.
fn escape_bytes(bytes: &[u8]) -> String {
    bytes.iter().fold("bytes:".to_owned(), |name, byte| {
        name + &format!("\\x{byte:02x}")
    })
}

/// Returns the sampled token's logprob, which engines always report when logprobs are requested.
fn sampled_logprob(token: &SampledToken) -> f32 {
    token.logprob.unwrap_or(f32::NEG_INFINITY)
}
