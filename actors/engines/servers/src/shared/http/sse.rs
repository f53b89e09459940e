//! Incremental decoder for server-sent events. Only `data` fields are kept.

/// Default maximum size of one event.
pub const MAX_EVENT_BYTES: usize = 4 << 20;

/// An event exceeded the size limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("server-sent event is too large")]
pub struct EventTooLarge;

/// Splits a byte stream into event payloads.
#[derive(Debug, Default)]
pub struct SseDecoder {
    /// The current incomplete line.
    line: Vec<u8>,
    /// Payload of the current incomplete event.
    data: Vec<u8>,
    /// Whether the event has a `data` field, which may be empty.
    has_data: bool,
    extra_bytes: usize,
}

impl SseDecoder {
    /// Creates a decoder for events of up to `extra_bytes` more than [`MAX_EVENT_BYTES`].
    pub fn with_extra_bytes(extra_bytes: usize) -> Self {
        Self {
            extra_bytes,
            ..Self::default()
        }
    }

    /// Consumes `bytes` and appends the payload of each completed event to `out`.
    pub fn push(&mut self, mut bytes: &[u8], out: &mut Vec<Vec<u8>>) -> Result<(), EventTooLarge> {
        while !bytes.is_empty() {
            let part_len = memchr::memchr(b'\n', bytes).map_or(bytes.len(), |end| end + 1);
            let part;
            (part, bytes) = bytes.split_at(part_len);
            if self.line.len() + part.len() + self.data.len() > MAX_EVENT_BYTES + self.extra_bytes {
                return Err(EventTooLarge);
            }
            if !part.ends_with(b"\n") {
                self.line.extend_from_slice(part);
            } else if self.line.is_empty() {
                self.end_line(part, out);
            } else {
                let mut line = std::mem::take(&mut self.line);
                line.extend_from_slice(part);
                self.end_line(&line, out);
            }
        }
        Ok(())
    }

    fn end_line(&mut self, line: &[u8], out: &mut Vec<Vec<u8>>) {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let line = line.strip_suffix(b"\r").unwrap_or(line);
        if line.is_empty() {
            if std::mem::take(&mut self.has_data) {
                out.push(std::mem::take(&mut self.data));
            }
            return;
        }
        let Some(data) = line.strip_prefix(b"data:") else {
            return;
        };
        if std::mem::replace(&mut self.has_data, true) {
            self.data.push(b'\n');
        }
        self.data
            .extend_from_slice(data.strip_prefix(b" ").unwrap_or(data));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(parts: &[&[u8]]) -> Vec<String> {
        let mut decoder = SseDecoder::default();
        let mut out = Vec::new();
        for part in parts {
            decoder
                .push(part, &mut out)
                .expect("event should fit the size limit");
        }
        out.into_iter()
            .map(|data| String::from_utf8(data).expect("event should be UTF-8"))
            .collect()
    }

    #[test]
    fn comments_and_other_fields_are_ignored() {
        let stream = b": ping\r\n\r\nevent: x\ndata: {\"a\":1}\r\n\r\nid: 3\ndata:[DONE]\n\ndata: unfinished\n";
        assert_eq!(read(&[stream]), ["{\"a\":1}", "[DONE]"]);
        assert_eq!(read(&[b"data: a\ndata: b\n\n"]), ["a\nb"]);
    }

    #[test]
    fn oversized_event_is_rejected() {
        let mut decoder = SseDecoder::default();
        let mut out = Vec::new();
        assert_eq!(
            decoder.push(&vec![b'x'; MAX_EVENT_BYTES + 1], &mut out),
            Err(EventTooLarge)
        );
    }

    #[test]
    fn any_split_gives_the_same_events() {
        let bytes = ": hello\n\ndata: {\"a\":\"ä\"}\r\n\r\ndata: [DONE]\n\n".as_bytes();
        for cut in 0..bytes.len() {
            assert_eq!(
                read(&[&bytes[..cut], &bytes[cut..]]),
                ["{\"a\":\"ä\"}", "[DONE]"],
                "cut at {cut}"
            );
        }
    }

    proptest! {
        #[test]
        fn decoding_is_independent_of_chunk_boundaries(
            texts in proptest::collection::vec("[a-z\u{e9}{}:]{0,12}", 0..6), cuts in proptest::collection::vec(1usize..9, 0..40)
        ) {
            let stream: String = texts.iter().map(|text| format!("data: {text}\r\n: c\n\n")).collect();
            let mut rest = stream.as_bytes();
            let mut parts = Vec::new();
            for cut in cuts {
                let (part, left) = rest.split_at(cut.min(rest.len()));
                parts.push(part);
                rest = left;
            }
            parts.push(rest);
            prop_assert_eq!(read(&parts), texts);
        }
    }
}
