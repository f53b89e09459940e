//! The events of a background response, in the form in which its log stores them. Performs no I/O.
//!
//! Consecutive delta events differ only in their sequence number and their text, so an event is
//! stored as its text and the length of that text (run-length encoding). A whole transcript is also
//! compressed with the response object as zstd's dictionary, which already contains the text.
//! Decoding gives the original bytes of any event.

use std::io::Write;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use zstd_safe::{CCtx, CParameter, DCtx};

const NUMBER_KEY: &str = r#""sequence_number":"#;
const TEXT_KEY: &[u8] = br#","delta":""#;
/// Stands for the sequence number in a head. JSON cannot contain this byte.
const NUMBER_PLACEHOLDER: u8 = 0;
/// Lets a match reach back across any response object. zstd reduces it to fit the input.
const WINDOW_LOG: u32 = 30;

/// A stored value cannot be decoded, or contradicts the events that were read before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the stored events are inconsistent")]
pub(super) struct InconsistentEvents;

/// Events with the same bytes before and after their text. `None` repeats the previous run's.
#[derive(Clone, Serialize, Deserialize)]
struct Run {
    head: Option<Bytes>,
    tail: Option<Bytes>,
    text_lengths: Vec<usize>,
}

/// Consecutive events, which can be decoded only after the earlier ones.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct EventBatch {
    runs: Vec<Run>,
    /// Escaped as in the response object, so that one match covers an item's whole text.
    text: BytesMut,
}

impl EventBatch {
    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    fn push_run(&mut self, run: Run) {
        match self.runs.last_mut() {
            Some(last) if run.head.is_none() && run.tail.is_none() => {
                last.text_lengths.extend(run.text_lengths);
            }
            _ => self.runs.push(run),
        }
    }
}

/// The bytes around an event's text.
#[derive(Clone, Default)]
struct Template {
    head: Bytes,
    tail: Bytes,
}

impl Template {
    fn update(&mut self, run: &Run) {
        if let Some(head) = &run.head {
            self.head = head.clone();
        }
        if let Some(tail) = &run.tail {
            self.tail = tail.clone();
        }
    }
}

/// A position in a transcript, which stays valid as the transcript grows.
#[derive(Default)]
pub(super) struct Cursor {
    number: usize,
    run: usize,
    index_in_run: usize,
    text_offset: usize,
    template: Template,
}

impl Cursor {
    /// Returns the sequence number of the next event.
    pub(super) fn number(&self) -> usize {
        self.number
    }
}

/// All events of a response so far.
#[derive(Default)]
pub(super) struct Transcript {
    events: EventBatch,
    num_events: usize,
    template_bytes: usize,
    last: Template,
}

impl Transcript {
    pub(super) fn num_events(&self) -> usize {
        self.num_events
    }

    pub(super) fn heap_bytes(&self) -> usize {
        self.events.text.len()
            + self.template_bytes
            + self.events.runs.len() * size_of::<Run>()
            + self.num_events * size_of::<usize>()
    }

    /// Adds events, and returns them as a batch for [`Self::extend`].
    pub(super) fn append(&mut self, events: impl IntoIterator<Item = Bytes>) -> EventBatch {
        let mut batch = EventBatch::default();
        for event in events {
            let (head, text, tail) = split_event(&event, self.num_events);
            let run = Run {
                head: (self.last.head != head).then(|| head.into()),
                tail: (self.last.tail != tail).then(|| Bytes::copy_from_slice(tail)),
                text_lengths: vec![text.len()],
            };

            batch.text.extend_from_slice(text);
            batch.push_run(run.clone());
            self.events.text.extend_from_slice(text);
            self.push_run(run);
        }
        batch
    }

    /// Adds the batch that follows the present events.
    pub(super) fn extend(&mut self, batch: EventBatch) -> Result<(), InconsistentEvents> {
        let mut lengths = batch.runs.iter().flat_map(|run| &run.text_lengths);
        let remainder = lengths.try_fold(batch.text.len(), |rest, len| rest.checked_sub(*len));
        if remainder != Some(0) {
            return Err(InconsistentEvents);
        }

        self.events.text.extend_from_slice(&batch.text);
        for run in batch.runs {
            self.push_run(run);
        }
        Ok(())
    }

    /// Encodes all events. Decoding needs the same `document`.
    pub(super) fn compress(&self, document: &[u8]) -> Bytes {
        let packed = rmp_serde::to_vec(&self.events).expect("bytes and integers serialize");
        let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(packed.len()));

        let mut context = CCtx::create();
        let parameters = [
            CParameter::WindowLog(WINDOW_LOG),
            CParameter::EnableLongDistanceMatching(true),
            CParameter::ChecksumFlag(true),
        ];
        (parameters.into_iter())
            .try_for_each(|parameter| context.set_parameter(parameter).map(drop))
            .and_then(|()| context.ref_prefix(document))
            .and_then(|_| context.compress2(&mut compressed, &packed))
            .expect("the parameters are in range, and the buffer fits the worst case");
        Bytes::copy_from_slice(&compressed)
    }

    /// Replaces the events by those from [`Self::compress`], which must start with them.
    pub(super) fn restore(
        &mut self,
        compressed: &[u8],
        document: &[u8],
    ) -> Result<(), InconsistentEvents> {
        let mut restored = Self::default();
        restored.extend(decompress(compressed, document).ok_or(InconsistentEvents)?)?;
        if !restored.starts_with(self) {
            return Err(InconsistentEvents);
        }
        *self = restored;
        Ok(())
    }

    /// Appends the event at `cursor` to `out`, and advances. Returns false if there is none yet.
    pub(super) fn write_next(&self, cursor: &mut Cursor, out: &mut BytesMut) -> bool {
        if cursor.number >= self.num_events {
            return false;
        }
        let runs = &self.events.runs;
        while cursor.index_in_run == runs[cursor.run].text_lengths.len() {
            cursor.run += 1;
            cursor.index_in_run = 0;
        }
        let run = &runs[cursor.run];
        if cursor.index_in_run == 0 {
            cursor.template.update(run);
        }

        let head = &cursor.template.head;
        let mut parts = head.splitn(2, |byte| *byte == NUMBER_PLACEHOLDER);
        out.put_slice(parts.next().unwrap_or_default());
        if let Some(rest) = parts.next() {
            write!(out.writer(), "{}", cursor.number).expect("the buffer grows");
            out.put_slice(rest);
        }
        let len = run.text_lengths[cursor.index_in_run];
        out.put_slice(&self.events.text[cursor.text_offset..][..len]);
        out.put_slice(&cursor.template.tail);

        cursor.number += 1;
        cursor.index_in_run += 1;
        cursor.text_offset += len;
        true
    }

    fn push_run(&mut self, run: Run) {
        let new_parts = run.head.iter().chain(&run.tail);
        self.template_bytes += new_parts.map(Bytes::len).sum::<usize>();
        self.num_events += run.text_lengths.len();
        self.last.update(&run);
        self.events.push_run(run);
    }

    /// Equal events have equal runs however they were batched, so nothing needs decoding.
    fn starts_with(&self, earlier: &Self) -> bool {
        let num_runs = earlier.events.runs.len();
        let mut pairs = (self.events.runs.iter().zip(&earlier.events.runs)).enumerate();
        self.events.runs.len() >= num_runs
            && self.events.text.starts_with(&earlier.events.text)
            && pairs.all(|(index, (run, old))| {
                let may_grow = index + 1 == num_runs;
                (&run.head, &run.tail) == (&old.head, &old.tail)
                    && run.text_lengths.starts_with(&old.text_lengths)
                    && (may_grow || run.text_lengths.len() == old.text_lengths.len())
            })
    }
}

/// Returns the head, the text and the tail. An event without a `delta` is all head.
fn split_event(event: &[u8], number: usize) -> (Vec<u8>, &[u8], &[u8]) {
    let text_start = find(event, TEXT_KEY).map_or(event.len(), |index| index + TEXT_KEY.len());
    let (head, rest) = event.split_at(text_start);

    let mut is_escaped = false;
    let text_len = rest.iter().position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_end
    });
    let (text, tail) = rest.split_at(text_len.unwrap_or(rest.len()));

    let numbered = format!("{NUMBER_KEY}{number}");
    let head = match find(head, numbered.as_bytes()) {
        Some(index) => {
            let before = &head[..index + NUMBER_KEY.len()];
            let after = &head[index + numbered.len()..];
            [before, &[NUMBER_PLACEHOLDER], after].concat()
        }
        None => head.to_vec(),
    };
    (head, text, tail)
}

fn find(haystack: &[u8], needle: &[u8]) -> Option<usize> {
    (haystack.windows(needle.len())).position(|window| window == needle)
}

fn decompress(compressed: &[u8], document: &[u8]) -> Option<EventBatch> {
    let len = zstd_safe::get_frame_content_size(compressed).ok()??;
    let mut packed = Vec::new();
    packed.try_reserve_exact(len.try_into().ok()?).ok()?;

    let mut context = DCtx::create();
    context.ref_prefix(document).ok()?;
    context.decompress(&mut packed, compressed).ok()?;
    starling_codec::decode(&packed).ok()
}

#[cfg(test)]
mod tests;
