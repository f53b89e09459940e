//! Tests that stored events decode to the same bytes, and take little space.

use itertools::Itertools;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::*;
use crate::api::responses::output_item::EventSequence;

fn delta(number: usize, item: u8, text: &str, logprobs: &[u8]) -> Bytes {
    let mut out = BytesMut::new();
    EventSequence::starting_at(number)
        .event(&mut out, "response.output_text.delta")
        .field("item_id", item)
        .field("delta", text)
        .field("logprobs", logprobs);
    out.freeze()
}

fn transcript_of(texts: &[&str]) -> Transcript {
    let mut transcript = Transcript::default();
    let numbered = texts.iter().enumerate();
    transcript.append(numbered.map(|(number, text)| delta(number, 0, text, &[])));
    transcript
}

fn decode_rest(transcript: &Transcript, cursor: &mut Cursor) -> Vec<Bytes> {
    let next = || {
        let mut event = BytesMut::new();
        (transcript.write_next(cursor, &mut event)).then(|| event.freeze())
    };
    std::iter::from_fn(next).collect()
}

/// Deltas with escapes, and other events with fragments of the keys that encoding looks for.
fn any_events() -> impl Strategy<Value = Vec<Bytes>> {
    let fragments = r#"(,"delta":"|"sequence_number":|[0-9"\\a]){0,6}"#;
    let event = (0..4u8, "[a\"\\\\\n\0é]{0,3}", fragments);
    prop::collection::vec(event, 0..30).prop_map(|events| {
        let encode = |(number, (kind, text, other)): (usize, (u8, String, String))| match kind {
            0 => other.into(),
            1 => delta(number, 1, &text, text.as_bytes()),
            _ => delta(number, 0, &text, &[]),
        };
        events.into_iter().enumerate().map(encode).collect()
    })
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), cases: 128, ..Config::default() })]

    #[test]
    fn a_reader_gets_the_same_bytes_wherever_it_changes_from_batches_to_the_whole(
        events in any_events(),
        batch_len in 1..5usize,
        num_batches in 0..30usize,
    ) {
        let mut written = Transcript::default();
        let mut read = Transcript::default();
        let mut cursor = Cursor::default();
        let mut decoded = Vec::new();
        for (index, batch) in events.chunks(batch_len).enumerate() {
            let stored = rmp_serde::to_vec(&written.append(batch.to_vec())).unwrap();
            if index < num_batches {
                read.extend(starling_codec::decode(&stored).unwrap()).unwrap();
                decoded.extend(decode_rest(&read, &mut cursor));
            }
        }

        read.restore(&written.compress(b"document"), b"document").unwrap();
        decoded.extend(decode_rest(&read, &mut cursor));
        prop_assert_eq!(decoded, events);
    }
}

#[test]
fn a_transcript_must_continue_the_events_that_were_read() {
    let read = ["a", "bc"];
    for other in [&["a"][..], &["a", "bd", "e"], &["ab", "c", "d"]] {
        let compressed = transcript_of(other).compress(b"");
        let restored = transcript_of(&read).restore(&compressed, b"");
        assert_eq!(restored, Err(InconsistentEvents), "{other:?}");
    }

    let mut other_item = transcript_of(&["a"]);
    other_item.append([delta(1, 1, "bc", &[])]);
    let restored = transcript_of(&read).restore(&other_item.compress(b""), b"");
    assert_eq!(restored, Err(InconsistentEvents));
}

#[test]
fn damaged_values_are_refused() {
    let text = "a text that is long enough to be found in the document";
    let compressed = transcript_of(&[text]).compress(text.as_bytes());
    let restore = |compressed, document| Transcript::default().restore(compressed, document);
    assert_eq!(restore(&compressed, text.as_bytes()), Ok(()));

    let other = text.to_uppercase();
    assert!(restore(&compressed, other.as_bytes()).is_err());
    assert!(restore(&compressed[..compressed.len() - 1], text.as_bytes()).is_err());

    let mut batch = Transcript::default().append([delta(0, 0, "ab", &[])]);
    batch.text.truncate(1);
    assert!(Transcript::default().extend(batch).is_err());
}

#[test]
fn text_that_the_document_contains_is_not_stored_again() {
    // Longer than zstd's default window, and incompressible.
    let mut rng = StdRng::seed_from_u64(1);
    let texts = (0..3_000).map(|_| hex::encode(rng.random::<[u8; 512]>()));
    let texts = texts.collect_vec();
    let document = json!({"text": texts.concat()}).to_string();

    let transcript = transcript_of(&texts.iter().map(String::as_str).collect_vec());
    let compressed = transcript.compress(document.as_bytes());

    assert!(compressed.len() < 3_000, "{}", compressed.len());
    let mut restored = Transcript::default();
    restored.restore(&compressed, document.as_bytes()).unwrap();
    assert_eq!(restored.num_events(), texts.len());
}
