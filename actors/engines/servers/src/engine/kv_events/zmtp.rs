//! Minimal ZMTP 3.0 codec (ZeroMQ RFC 23) for SUB and DEALER sockets with NULL security.
//!
//! Both peers send a greeting and a READY command, followed by multipart messages.

use starling_kv::engine_events::MAX_PAYLOAD_BYTES;

/// Limit on the total size of a message's frames.
const MAX_MESSAGE_BYTES: usize = MAX_PAYLOAD_BYTES + 4_096;
const MAX_FRAMES: usize = 16;

const GREETING_LEN: usize = 64;
const FLAG_MORE: u8 = 1;
const FLAG_LONG: u8 = 2;
const FLAG_COMMAND: u8 = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SocketType {
    Sub,
    Dealer,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ZmtpError {
    #[error("peer does not support ZMTP 3")]
    NotZmtp,
    #[error("peer requires security mechanism {0:?}; only NULL is supported")]
    Mechanism(String),
    #[error("message exceeds {MAX_MESSAGE_BYTES} bytes or {MAX_FRAMES} frames")]
    TooLong,
    #[error("peer rejected the connection: {0}")]
    Rejected(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ZmtpItem {
    /// The peer completed the handshake.
    Ready,
    /// A heartbeat. Holds the encoded PONG reply.
    Ping(Vec<u8>),
    Message(Vec<Vec<u8>>),
}

/// Encodes the greeting that opens a connection.
pub(super) fn greeting() -> [u8; GREETING_LEN] {
    let mut bytes = [0; GREETING_LEN];
    bytes[0] = 0xff;
    bytes[9] = 0x7f;
    bytes[10] = 3;
    bytes[12..16].copy_from_slice(b"NULL");
    bytes
}

/// The command that follows the greeting.
pub(super) fn ready(socket_type: SocketType) -> Vec<u8> {
    let name: &[u8] = match socket_type {
        SocketType::Sub => b"SUB",
        SocketType::Dealer => b"DEALER",
    };
    let mut body = b"\x05READY".to_vec();
    write_property(&mut body, b"Socket-Type", name);
    if socket_type == SocketType::Dealer {
        write_property(&mut body, b"Identity", b"");
    }
    encode_frame(FLAG_COMMAND, &body)
}

/// Encodes a subscription to all topics with the prefix `topic`.
pub(super) fn subscribe(topic: &[u8]) -> Vec<u8> {
    encode_frame(0, &[b"\x01", topic].concat())
}

/// Encodes a multipart message.
pub(super) fn message(frames: &[&[u8]]) -> Vec<u8> {
    let last = frames.len().saturating_sub(1);
    let encode = |(index, body): (usize, &&[u8])| {
        encode_frame(if index < last { FLAG_MORE } else { 0 }, body)
    };
    frames.iter().enumerate().flat_map(encode).collect()
}

fn write_property(body: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    // Names and values are short constants, so the casts cannot truncate.
    body.push(name.len() as u8);
    body.extend_from_slice(name);
    body.extend_from_slice(&(value.len() as u32).to_be_bytes());
    body.extend_from_slice(value);
}

fn encode_frame(flags: u8, body: &[u8]) -> Vec<u8> {
    match u8::try_from(body.len()) {
        Ok(len) => [&[flags, len], body].concat(),
        Err(_) => {
            let len = (body.len() as u64).to_be_bytes();
            [&[flags | FLAG_LONG], len.as_slice(), body].concat()
        }
    }
}

/// Incremental decoder for a ZMTP byte stream.
#[derive(Debug, Default)]
pub(super) struct Decoder {
    bytes: Vec<u8>,
    read_pos: usize,
    greeting_received: bool,
    frames: Vec<Vec<u8>>,
    message_len: usize,
}

impl Decoder {
    pub(super) fn push(&mut self, bytes: &[u8]) {
        self.bytes.drain(..self.read_pos);
        self.read_pos = 0;
        self.bytes.extend_from_slice(bytes);
    }

    /// Decodes the next item. Returns `None` if more bytes are needed.
    pub(super) fn next(&mut self) -> Result<Option<ZmtpItem>, ZmtpError> {
        if !self.greeting_received && !self.read_greeting()? {
            return Ok(None);
        }
        while let Some((flags, body)) = self.read_frame()? {
            if flags & FLAG_COMMAND != 0 {
                if let Some(item) = parse_command(&body)? {
                    return Ok(Some(item));
                }
                continue;
            }
            self.message_len += body.len();
            self.frames.push(body);
            if self.message_len > MAX_MESSAGE_BYTES || self.frames.len() > MAX_FRAMES {
                return Err(ZmtpError::TooLong);
            }
            if flags & FLAG_MORE == 0 {
                self.message_len = 0;
                return Ok(Some(ZmtpItem::Message(std::mem::take(&mut self.frames))));
            }
        }
        Ok(None)
    }

    fn read_greeting(&mut self) -> Result<bool, ZmtpError> {
        let rest = &self.bytes[self.read_pos..];
        if rest.first().is_some_and(|first| *first != 0xff)
            || rest.get(10).is_some_and(|major| *major < 3)
        {
            return Err(ZmtpError::NotZmtp);
        }
        let Some(greeting) = rest.get(..GREETING_LEN) else {
            return Ok(false);
        };
        let padded = String::from_utf8_lossy(&greeting[12..32]);
        let mechanism = padded.split('\0').next().unwrap_or_default();
        if mechanism != "NULL" {
            return Err(ZmtpError::Mechanism(mechanism.to_owned()));
        }
        self.read_pos += GREETING_LEN;
        self.greeting_received = true;
        Ok(true)
    }

    /// Reads the next frame's flags and body. Returns `None` if more bytes are needed.
    fn read_frame(&mut self) -> Result<Option<(u8, Vec<u8>)>, ZmtpError> {
        let rest = &self.bytes[self.read_pos..];
        let Some(flags) = rest.first().copied() else {
            return Ok(None);
        };
        let header_len = if flags & FLAG_LONG == 0 { 2 } else { 9 };
        let Some(size) = rest.get(1..header_len) else {
            return Ok(None);
        };
        let size = size
            .iter()
            .fold(0u64, |size, byte| size << 8 | u64::from(*byte));
        let size = usize::try_from(size)
            .ok()
            .filter(|size| *size <= MAX_MESSAGE_BYTES)
            .ok_or(ZmtpError::TooLong)?;
        let Some(body) = rest.get(header_len..header_len + size) else {
            return Ok(None);
        };
        let body = body.to_vec();
        self.read_pos += header_len + size;
        Ok(Some((flags, body)))
    }
}

fn parse_command(body: &[u8]) -> Result<Option<ZmtpItem>, ZmtpError> {
    let len = usize::from(body.first().copied().unwrap_or(0));
    let name = body.get(1..1 + len).unwrap_or_default();
    let rest = body.get(1 + len..).unwrap_or_default();
    match name {
        b"READY" => Ok(Some(ZmtpItem::Ready)),
        b"ERROR" => Err(ZmtpError::Rejected(
            String::from_utf8_lossy(rest.get(1..).unwrap_or_default()).into_owned(),
        )),
        b"PING" => {
            let context = rest.get(2..).unwrap_or_default();
            let pong = encode_frame(FLAG_COMMAND, &[b"\x04PONG", context].concat());
            Ok(Some(ZmtpItem::Ping(pong)))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn items(parts: &[&[u8]]) -> Result<Vec<ZmtpItem>, ZmtpError> {
        let mut decoder = Decoder::default();
        let mut items = Vec::new();
        for part in parts {
            decoder.push(part);
            while let Some(item) = decoder.next()? {
                items.push(item);
            }
        }
        Ok(items)
    }

    #[test]
    fn encoding_matches_rfc() {
        let bytes = greeting();
        assert_eq!(bytes[..12], [0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 0]);
        assert_eq!(&bytes[12..17], b"NULL\0");
        assert_eq!(
            ready(SocketType::Sub),
            b"\x04\x19\x05READY\x0bSocket-Type\0\0\0\x03SUB"
        );
        assert_eq!(subscribe(b"kv"), b"\0\x03\x01kv");
        assert_eq!(message(&[b"", b"ab"]), b"\x01\x00\x00\x02ab");
    }

    #[test]
    fn invalid_streams_are_rejected() {
        assert_eq!(items(&[b"HTTP/1.1 400"]), Err(ZmtpError::NotZmtp));
        let mut old = greeting();
        old[10] = 1;
        assert_eq!(items(&[&old]), Err(ZmtpError::NotZmtp));
        let mut curve = greeting();
        curve[12..17].copy_from_slice(b"CURVE");
        assert_eq!(
            items(&[&curve]),
            Err(ZmtpError::Mechanism("CURVE".to_owned()))
        );
        let error = encode_frame(FLAG_COMMAND, b"\x05ERROR\x03bad");
        assert_eq!(
            items(&[&greeting(), &error]),
            Err(ZmtpError::Rejected("bad".to_owned()))
        );
        let long = [&greeting()[..], &[FLAG_LONG], &u64::MAX.to_be_bytes()].concat();
        assert_eq!(items(&[&long]), Err(ZmtpError::TooLong));
        let many = [&greeting()[..], &message(&[b"".as_slice(); MAX_FRAMES + 1])].concat();
        assert_eq!(items(&[&many]), Err(ZmtpError::TooLong));
    }

    #[test]
    fn pong_echoes_ping_context() {
        let ping = encode_frame(FLAG_COMMAND, b"\x04PING\0\x0axyz");
        assert_eq!(
            items(&[&greeting(), &ping]),
            Ok(vec![ZmtpItem::Ping(encode_frame(
                FLAG_COMMAND,
                b"\x04PONGxyz"
            ))])
        );
    }

    #[test]
    fn buffer_stays_bounded_when_reads_end_mid_frame() {
        let frame = message(&[b"payload"]);
        let (head, tail) = frame.split_at(4);
        let mut decoder = Decoder::default();
        decoder.push(&[&greeting()[..], head].concat());
        for _ in 0..100 {
            decoder.push(&[tail, head].concat());
            assert!(decoder.next().unwrap().is_some());
        }
        assert!(decoder.bytes.len() < 2 * frame.len());
    }

    proptest! {
        #[test]
        fn decoding_is_independent_of_chunk_boundaries(
            messages in proptest::collection::vec(
                proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..300), 1..4), 0..5),
            cuts in proptest::collection::vec(1usize..90, 0..60)
        ) {
            let mut stream = [&greeting()[..], &ready(SocketType::Dealer)].concat();
            for frames in &messages {
                let frames: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
                stream.extend(message(&frames));
            }
            let mut rest = &stream[..];
            let mut parts = Vec::new();
            for cut in cuts {
                let (part, left) = rest.split_at(cut.min(rest.len()));
                parts.push(part);
                rest = left;
            }
            parts.push(rest);
            let mut expected = vec![ZmtpItem::Ready];
            expected.extend(messages.into_iter().map(ZmtpItem::Message));
            prop_assert_eq!(items(&parts), Ok(expected));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            drop(items(&[&bytes]));
            drop(items(&[&greeting(), &bytes]));
        }
    }
}
