//! Frame codec. The layout is `length (4 B) | kind (1 B) | stream ID (4 B) | body`, big-endian,
//! with MessagePack headers.
//!
//! [`limits::MAX_FRAME_BYTES`] and [`limits::MAX_FRAME_HEADER`] are checked before allocating.
//! Payloads above [`limits::COPY_THRESHOLD`] are zero-copy slices of the read buffer.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

use super::Frame;
use super::frame::StreamId;
use crate::limits;

/// Frame decoding error, which closes the connection.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum WireError {
    /// The length prefix is out of range.
    #[error("invalid frame length {0}")]
    InvalidLength(usize),
    /// The kind byte is not recognized.
    #[error("unknown frame kind {0}")]
    UnknownKind(u8),
    /// The body is invalid for this frame kind.
    #[error("malformed frame of kind {0}")]
    Malformed(u8),
}

mod kind {
    pub(super) const HELLO: u8 = 1;
    pub(super) const OPEN: u8 = 2;
    pub(super) const ACCEPT: u8 = 3;
    pub(super) const REJECT: u8 = 4;
    pub(super) const DATA: u8 = 5;
    pub(super) const CREDIT: u8 = 6;
    pub(super) const CANCEL: u8 = 7;
    pub(super) const END: u8 = 8;
    pub(super) const FAIL: u8 = 9;
    pub(super) const PING: u8 = 10;
    pub(super) const PONG: u8 = 11;
    pub(super) const GOODBYE: u8 = 12;
}

/// Size of the frame kind (1 B) and stream ID (4 B).
const FIXED_HEADER_LEN: usize = 5;

/// Appends a frame to `out`.
pub fn encode(frame: &Frame, out: &mut BytesMut) {
    if let Some(payload) = encode_header(frame, out) {
        out.put(payload);
    }
}

/// Bytes before the payload of a data frame.
const DATA_HEADER_LEN: usize = 4 + FIXED_HEADER_LEN;

/// Appends the header of a data frame with a payload of `len` bytes.
pub fn encode_data_header(stream: StreamId, len: usize, out: &mut BytesMut) {
    let mut header = [0; DATA_HEADER_LEN];
    let length = u32::try_from(FIXED_HEADER_LEN + len).unwrap_or(u32::MAX);
    header[..4].copy_from_slice(&length.to_be_bytes());
    header[4] = kind::DATA;
    header[5..].copy_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(&header);
}

/// Appends a frame without its payload, and returns the payload for a zero-copy write.
pub fn encode_header(frame: &Frame, out: &mut BytesMut) -> Option<Bytes> {
    let offset = out.len();
    out.put_u32(0);
    let mut put = |kind, stream: StreamId| {
        out.put_u8(kind);
        out.put_u32(stream);
    };
    let mut payload = None;

    match frame {
        Frame::Hello(hello) => {
            put(kind::HELLO, 0);
            put_header(hello, out);
        }
        Frame::Open {
            stream,
            header,
            body,
        } => {
            put(kind::OPEN, *stream);
            let header_offset = out.len();
            out.put_u32(0);
            put_header(header, out);
            patch_length(out, header_offset);
            payload = Some(body.clone());
        }
        Frame::Accept { stream, reply } => {
            put(kind::ACCEPT, *stream);
            payload = Some(reply.clone());
        }
        Frame::Reject { stream, error } => {
            put(kind::REJECT, *stream);
            put_header(error, out);
        }
        Frame::Data {
            stream,
            payload: data,
        } => {
            put(kind::DATA, *stream);
            payload = Some(data.clone());
        }
        Frame::Credit { stream, amount } => {
            put(kind::CREDIT, *stream);
            out.put_u32(*amount);
        }
        Frame::Cancel { stream } => put(kind::CANCEL, *stream),
        Frame::End { stream } => put(kind::END, *stream),
        Frame::Fail { stream, reason } => {
            put(kind::FAIL, *stream);
            put_header(reason, out);
        }
        Frame::Ping(number) => {
            put(kind::PING, 0);
            out.put_u64(*number);
        }
        Frame::Pong(number) => {
            put(kind::PONG, 0);
            out.put_u64(*number);
        }
        Frame::Goodbye(reason) => {
            put(kind::GOODBYE, 0);
            put_header(reason, out);
        }
    }

    let payload_len = payload.as_ref().map_or(0, Bytes::len);
    let length = out.len() - offset - 4 + payload_len;
    out[offset..offset + 4]
        .copy_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
    payload.filter(|payload| !payload.is_empty())
}

fn put_header<T: Serialize>(header: &T, out: &mut BytesMut) {
    // Serializing these types into a growable buffer cannot fail. The peer would reject a truncated
    // header anyway.
    let written = rmp_serde::encode::write_named(&mut out.writer(), header);
    debug_assert!(written.is_ok(), "{written:?}");
}

fn patch_length(out: &mut BytesMut, offset: usize) {
    let length = u32::try_from(out.len() - offset - 4).unwrap_or(u32::MAX);
    out[offset..offset + 4].copy_from_slice(&length.to_be_bytes());
}

/// Incremental frame decoder.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
}

impl Decoder {
    /// Returns the input buffer, with spare capacity for the next read.
    pub fn buffer(&mut self) -> &mut BytesMut {
        if self.buffer.capacity() - self.buffer.len() < limits::WRITE_BATCH_BYTES {
            self.buffer.reserve(limits::READ_BUFFER_BYTES);
        }
        &mut self.buffer
    }

    /// Decodes the next frame, or returns `None` if more input is needed.
    pub fn decode(&mut self) -> Result<Option<Frame>, WireError> {
        let Some(prefix) = self.buffer.first_chunk::<4>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*prefix) as usize;
        if !(FIXED_HEADER_LEN..=limits::MAX_FRAME_BYTES).contains(&length) {
            return Err(WireError::InvalidLength(length));
        }
        if self.buffer.len() < 4 + length {
            return Ok(None);
        }
        if length <= FIXED_HEADER_LEN + limits::COPY_THRESHOLD
            && let Some(data) = parse_small_data(&self.buffer[4..4 + length])
        {
            self.buffer.advance(4 + length);
            return Ok(Some(data));
        }
        self.buffer.advance(4);
        let mut rest = self.buffer.split_to(length);
        let kind = rest.get_u8();
        let stream = rest.get_u32();
        parse(kind, stream, rest).map(Some)
    }
}

/// Fast path for small data frames, such as tokens. Copies the payload without splitting the read
/// buffer.
fn parse_small_data(frame: &[u8]) -> Option<Frame> {
    let (header, payload) = frame.split_first_chunk::<FIXED_HEADER_LEN>()?;
    let [kind::DATA, stream @ ..] = *header else {
        return None;
    };
    Some(Frame::Data {
        stream: u32::from_be_bytes(stream),
        payload: Bytes::copy_from_slice(payload),
    })
}

fn parse(kind: u8, stream: StreamId, mut rest: BytesMut) -> Result<Frame, WireError> {
    let malformed = WireError::Malformed(kind);
    let frame = match kind {
        kind::HELLO => Frame::Hello(parse_header(kind, &rest)?),
        kind::OPEN => {
            let length = rest.try_get_u32().map_err(|_| malformed.clone())? as usize;
            if length > rest.len() {
                return Err(malformed);
            }
            let header = parse_header(kind, &rest.split_to(length))?;
            Frame::Open {
                stream,
                header,
                body: parse_payload(kind, rest)?,
            }
        }
        kind::ACCEPT => Frame::Accept {
            stream,
            reply: parse_payload(kind, rest)?,
        },
        kind::REJECT => Frame::Reject {
            stream,
            error: parse_header(kind, &rest)?,
        },
        kind::DATA => Frame::Data {
            stream,
            payload: parse_payload(kind, rest)?,
        },
        kind::CREDIT => {
            let amount = rest.try_get_u32().map_err(|_| malformed.clone())?;
            expect_empty(kind, &rest)?;
            Frame::Credit { stream, amount }
        }
        kind::CANCEL => expect_empty(kind, &rest).map(|()| Frame::Cancel { stream })?,
        kind::END => expect_empty(kind, &rest).map(|()| Frame::End { stream })?,
        kind::FAIL => Frame::Fail {
            stream,
            reason: parse_header(kind, &rest)?,
        },
        kind::PING | kind::PONG => {
            let number = rest.try_get_u64().map_err(|_| malformed)?;
            expect_empty(kind, &rest)?;
            if kind == kind::PING {
                Frame::Ping(number)
            } else {
                Frame::Pong(number)
            }
        }
        kind::GOODBYE => Frame::Goodbye(parse_header(kind, &rest)?),
        unknown => return Err(WireError::UnknownKind(unknown)),
    };

    Ok(frame)
}

fn parse_header<T: DeserializeOwned>(kind: u8, bytes: &[u8]) -> Result<T, WireError> {
    if bytes.len() > limits::MAX_FRAME_HEADER {
        return Err(WireError::Malformed(kind));
    }
    let mut reader = rmp_serde::Deserializer::new(bytes);
    let parsed = T::deserialize(&mut reader).map_err(|_| WireError::Malformed(kind))?;
    if reader.get_ref().is_empty() {
        Ok(parsed)
    } else {
        Err(WireError::Malformed(kind))
    }
}

fn parse_payload(kind: u8, bytes: BytesMut) -> Result<Bytes, WireError> {
    match bytes.len() {
        0 => Ok(Bytes::new()),
        small if small <= limits::COPY_THRESHOLD => Ok(Bytes::copy_from_slice(&bytes)),
        large if large > limits::MAX_FRAME_PAYLOAD => Err(WireError::Malformed(kind)),
        _ => Ok(bytes.freeze()),
    }
}

fn expect_empty(kind: u8, bytes: &[u8]) -> Result<(), WireError> {
    if bytes.is_empty() {
        Ok(())
    } else {
        Err(WireError::Malformed(kind))
    }
}

#[cfg(test)]
mod tests;
