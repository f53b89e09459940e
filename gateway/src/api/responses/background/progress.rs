//! The values that a background response adds to its log, and the state that they restore.
//!
//! A running response appends one `Progress` value for each batch of events. Its first and last
//! writes hold a response object, followed by the transcript of all events so far. The last write
//! is a summary, so the ended log keeps nothing else but the input and the output items.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::TokenId;

use super::transcript::{EventBatch, InconsistentEvents, Transcript};
use crate::generate::recording::Recording;
use starling_response_store::{LogWriter, Section};

/// Encoded without field names, which would take more than the one token that is usual.
#[derive(Serialize, Deserialize)]
struct Progress {
    events: EventBatch,
    /// The token IDs of each frame, if nothing else has to be recorded.
    tokens: Vec<Vec<TokenId>>,
    /// Otherwise, a [`Recording`] with field names.
    recording: Option<Bytes>,
}

/// Encodes the progress of one writer.
#[derive(Default)]
pub(super) struct ProgressEncoder {
    /// The latest recording that was encoded whole, without its frames.
    previous: Option<Recording>,
}

impl ProgressEncoder {
    pub(super) fn encode(&mut self, events: EventBatch, frames: Option<Recording>) -> Bytes {
        let mut progress = Progress {
            events,
            tokens: Vec::new(),
            recording: None,
        };
        if let Some(frames) = frames {
            match (self.previous.as_ref()).and_then(|previous| frames.only_tokens_after(previous)) {
                Some(tokens) => progress.tokens = tokens,
                None => {
                    let encoded = rmp_serde::to_vec_named(&frames).expect("frames serialize");
                    progress.recording = Some(encoded.into());
                    self.previous = Some(frames.without_frames());
                }
            }
        }

        let encoded = rmp_serde::to_vec(&progress).expect("bytes and integers serialize");
        Bytes::copy_from_slice(&encoded)
    }
}

/// Adds the frames in a `Progress` value to `recording`.
pub(super) fn read_frames(value: &[u8], recording: &mut Recording) -> Option<()> {
    let progress: Progress = starling_codec::decode(value).ok()?;
    if let Some(frames) = progress.recording {
        recording.extend(starling_codec::decode(&frames).ok()?);
    }
    for tokens in progress.tokens {
        recording.push_tokens(&tokens);
    }
    Some(())
}

/// Writes a response object, and all events up to the one that contains it.
pub(super) fn push_snapshot(writer: &mut LogWriter, document: Bytes, transcript: &Transcript) {
    let events = transcript.compress(&document);
    writer.push(Section::Document, document);
    writer.push(Section::Event, events);
}

/// What the clients of a background response can see.
#[derive(Default)]
pub(super) struct ResponseState {
    /// The latest response object.
    pub(super) document: Bytes,
    pub(super) transcript: Transcript,
}

impl ResponseState {
    /// Applies the log's next value.
    pub(super) fn read(
        &mut self,
        section: Section,
        value: Bytes,
    ) -> Result<(), InconsistentEvents> {
        match section {
            Section::Document => self.document = value,
            Section::Event => self.transcript.restore(&value, &self.document)?,
            Section::Progress => {
                let progress: Progress =
                    starling_codec::decode(&value).map_err(|_| InconsistentEvents)?;
                self.transcript.extend(progress.events)?;
            }
            Section::Request | Section::InputItem | Section::OutputItem => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use itertools::Itertools;

    use super::*;
    use crate::api::responses::background::transcript::Cursor;

    const DOCUMENT: &str = r#"{"text":"the first words of a text, and the last"}"#;
    const TEXTS: [&str; 2] = ["the first words of a text", ", and the last"];
    /// Values of version 1 of the response store's format. Never regenerate them.
    const PROGRESS: [&str; 2] = [
        "93929193c42d6576656e743a20650a646174613a207b2273657175656e63655f6e756d626572223a002c\
         2264656c7461223a22c404227d0a0a9119c41974686520666972737420776f726473206f662061207465\
         787490c4b186a776657273696f6ec0a47365656400a66672616d65739188a663686f69636500a6746f6b\
         656e739183a26964cd012ca76c6f6770726f62c0a3746f7090ad6361636865645f746f6b656e73c0a666\
         696e697368c0af70726f6d70745f6c6f6770726f627390a6706172736564c0ae7765696768745f766572\
         73696f6ec0ae726f757465645f65787065727473c0ae616461707465725f646967657374c0ac6d656469\
         615f646967657374c0a3746167c0",
        "93929193c0c0910ec40e2c20616e6420746865206c6173749191cd012dc0",
    ];
    const TRANSCRIPT: &str = "\
        28b52ffd24642d0200d403929193c42d6576656e743a20650a646174613a207b2273657175656e63655f\
        6e756d626572223a002c2264656c7461223a22c404227d0a0a92190ec42701002d2d0314db4a8bef";

    fn event(number: usize) -> String {
        let text = TEXTS[number];
        format!("event: e\ndata: {{\"sequence_number\":{number},\"delta\":\"{text}\"}}\n\n")
    }

    fn events_of(state: &ResponseState) -> BytesMut {
        let mut out = BytesMut::new();
        let mut cursor = Cursor::default();
        while state.transcript.write_next(&mut cursor, &mut out) {}
        out
    }

    #[test]
    fn values_of_the_first_format_decode() {
        let decode = |text| Bytes::from(hex::decode(text).unwrap());
        let events = (0..TEXTS.len()).map(event).join("");

        let mut running = ResponseState::default();
        let mut recording = Recording::default();
        let mut expected = Recording::default();
        for (value, token) in PROGRESS.map(decode).into_iter().zip(300..) {
            read_frames(&value, &mut recording).unwrap();
            running.read(Section::Progress, value).unwrap();
            expected.push_tokens(&[token]);
        }
        assert_eq!(events_of(&running), events);
        assert_eq!(recording, expected);

        let mut ended = ResponseState::default();
        ended.read(Section::Document, DOCUMENT.into()).unwrap();
        ended.read(Section::Event, decode(TRANSCRIPT)).unwrap();
        assert_eq!(events_of(&ended), events);
    }
}
