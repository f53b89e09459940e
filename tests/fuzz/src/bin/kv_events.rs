//! Fuzzes KV events on their way into the router's index: ZeroMQ frames, an engine's payloads, and
//! a worker's own events.
//!
//! The header bytes are the kind of input and, for an engine's payloads, the block size and the
//! number of blocks to track.
#![no_main]

#[expect(dead_code, reason = "the target does not subscribe")]
#[path = "../../../../actors/engines/servers/src/engine/kv_events/zmtp.rs"]
mod zmtp;

use std::collections::BTreeSet;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use libfuzzer_sys::fuzz_target;
use serde::de::IgnoredAny;
use serde_json::json;
use starling_codec::decode;
use starling_fuzz::{seeds, split_input};
use starling_ids::{BlockHash, NodeId, WorkerId};
use starling_kv::engine_events::{self, EventSequencer, EventTranslator, MessageSource};
use starling_kv::events::KvEvent;
use starling_kv::hash::HashSeed;
use starling_kv::index::{CacheOwner, CacheSummary, PrefixIndex, Tier};
use starling_protocol::worker_events::WorkerEvent;

const FRAMES: u8 = 0;
const WORKER_EVENTS: u8 = 1;
const ENGINE_EVENTS: u8 = 2;

/// The prompt, the cached tokens and the event payloads of a request in `kv/tests/recordings`.
type RecordedRequest<'a> = (IgnoredAny, IgnoredAny, Vec<&'a [u8]>);

fuzz_target!(init: add_seeds(), |input| {
    let ([kind, block_size, max_blocks], body) = split_input(input);
    match kind {
        FRAMES => assert_eq!(read_frames(body, usize::MAX), read_frames(body, 1)),
        WORKER_EVENTS => index_worker_events(body),
        _ => index_engine_events(body, block_size.into(), max_blocks.into()),
    }
});

fn add_seeds() {
    let frames = [
        zmtp::greeting().to_vec(),
        zmtp::ready(zmtp::SocketType::Sub),
        zmtp::message(&[b"", &[0; 8], &[0; 256]]),
    ];
    seeds::add([FRAMES, 0, 0], frames.concat());

    let mut messages = seeds::golden_messages();
    messages.retain(|message| decode::<WorkerEvent>(message).is_ok());
    seeds::add([WORKER_EVENTS, 0, 0], messages.concat());

    for exchange in ["vllm", "sglang"]
        .into_iter()
        .flat_map(seeds::recorded_exchanges)
    {
        if let Some(payload) = exchange.events.first() {
            let payload = BASE64_STANDARD.decode(payload).expect("payload is Base64");
            seeds::add([ENGINE_EVENTS, 16, u8::MAX], payload);
        }
    }
    for file in seeds::read_files("kv/tests/recordings") {
        let (block_size, requests): (u16, Vec<RecordedRequest<'_>>) =
            decode(&file).expect("recording should be valid");
        for (.., payloads) in requests.iter().take(3) {
            seeds::add(
                [ENGINE_EVENTS, block_size as u8, u8::MAX],
                payloads.concat(),
            );
        }
    }

    // With one-byte hashes, a mutation often names another block.
    let batch = |medium: &str, group: u8, kind: &str| {
        let stored = |hashes: &[u8], parent: Option<u8>, tokens: &[u8]| {
            json!([
                "BlockStored",
                hashes,
                parent,
                tokens,
                2,
                null,
                medium,
                null,
                null,
                group,
                kind,
                3
            ])
        };
        let root = stored(&[1, 2], None, &[1, 2, 3, 4]);
        let child = stored(&[3], Some(2), &[5, 6]);
        let events = json!([root, child, ["BlockRemoved", [3], medium, group]]);
        rmp_serde::to_vec(&(0, events)).expect("JSON should encode")
    };
    let batches = [
        batch("GPU", 0, "full_attention"),
        batch("GPU", 1, "sliding_window"),
        batch("CPU", 0, "full_attention"),
    ];
    for block_size in [1, 2, 4] {
        seeds::add([ENGINE_EVENTS, block_size, 8], batches.concat());
    }
}

fn read_frames(stream: &[u8], chunk_size: usize) -> Result<Vec<zmtp::ZmtpItem>, zmtp::ZmtpError> {
    let mut decoder = zmtp::Decoder::default();
    let mut items = Vec::new();
    for chunk in stream.chunks(chunk_size) {
        decoder.push(chunk);
        while let Some(item) = decoder.next()? {
            items.push(item);
        }
    }
    Ok(items)
}

/// Splits concatenated MessagePack values, which may be malformed.
fn split_messages(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let start = rest;
        rmpv::decode::read_value_ref(&mut rest).ok();
        (!start.is_empty()).then(|| &start[..start.len() - rest.len()])
    })
}

/// An integer between two payloads sets the sequence number, and a malformed payload ends a replay.
fn index_engine_events(body: &[u8], block_size: usize, max_blocks: usize) {
    let translator = EventTranslator::new(HashSeed(0), block_size, max_blocks);
    let mut sequencer = EventSequencer::new(translator);
    let mut published = Published::default();

    let mut next_seq = 0u64;
    for message in split_messages(body) {
        let output = if let Ok(seq) = decode::<i64>(message) {
            next_seq = seq.cast_unsigned();
            continue;
        } else if let Ok(batch) = engine_events::decode(message) {
            let seq = next_seq;
            next_seq = seq.wrapping_add(1);
            let source = match batch.rank {
                0 => MessageSource::Live,
                _ => MessageSource::Replayed,
            };
            sequencer.handle_message(seq, batch.events, source)
        } else {
            sequencer.finish_replay()
        };

        // An incompatible block size ends the subscription.
        let Ok(output) = output else { return };
        output
            .events
            .into_iter()
            .for_each(|event| published.apply(&event));
    }

    let translator = sequencer.translator();
    let mut rebuilt = Published::default();
    for tier in Tier::ALL {
        let tracked: BTreeSet<_> = translator.blocks(tier).collect();
        assert_eq!(published.blocks[tier as usize], tracked, "{tier:?}");
        rebuilt.apply(&match (tier, Vec::from_iter(tracked)) {
            (Tier::Device, blocks) => KvEvent::Stored {
                parent: None,
                blocks,
            },
            (tier, blocks) => KvEvent::OffloadStored {
                tier,
                parent: None,
                blocks,
            },
        });
    }
    let snapshot = published.summary.snapshot();
    assert_eq!(
        BTreeSet::from_iter(&snapshot),
        BTreeSet::from_iter(&rebuilt.summary.snapshot())
    );

    let (index, owner) = new_index();
    index.update(owner, &snapshot);
    index.set_groups(owner, Some(translator.groups()));
    for chain in &published.chains {
        for overlap in index.overlaps(chain, 4096) {
            assert!(overlap.device <= overlap.total && overlap.total as usize <= chain.len());
        }
    }
}

/// Whatever a worker has sent, nothing of it counts once the worker is removed.
fn index_worker_events(body: &[u8]) {
    let (index, owner) = new_index();
    for message in split_messages(body).flat_map(decode::<WorkerEvent>) {
        match message {
            WorkerEvent::Cache(frame) => index.update(owner, &frame.updates),
            WorkerEvent::Load(report) => index.set_groups(owner, report.cache_groups.as_ref()),
        }
        index.maintain();
    }

    index.remove_cache(owner);
    index.maintain();
    assert_eq!(index.stats().num_blocks, 0);
}

fn new_index() -> (PrefixIndex, CacheOwner) {
    let node = NodeId::new("a").expect("name should be valid");
    let index = PrefixIndex::new(usize::MAX);
    let owner = index.add_cache(WorkerId { node, index: 0 });
    index.activate(owner, None);
    (index, owner)
}

/// A worker's summary of its cache, and a plain set per tier to compare it with.
#[derive(Default)]
struct Published {
    summary: CacheSummary,
    blocks: [BTreeSet<BlockHash>; Tier::ALL.len()],
    chains: Vec<Vec<BlockHash>>,
}

impl Published {
    fn apply(&mut self, event: &KvEvent) {
        let cached = &mut self.blocks[event.tier() as usize];
        match event {
            KvEvent::Stored { blocks, .. } | KvEvent::OffloadStored { blocks, .. } => {
                cached.extend(blocks);
                self.chains.push(blocks.clone());
            }
            KvEvent::Removed { blocks } | KvEvent::OffloadRemoved { blocks, .. } => {
                cached.retain(|hash| !blocks.contains(hash));
            }
            KvEvent::Cleared | KvEvent::OffloadCleared { .. } => cached.clear(),
        }
        self.summary.apply(event);
    }
}
