//! Polls TensorRT-LLM's `/kv_cache_events` and translates the events to Starling block hashes.
//!
//! A poll removes the events from the server's buffer, and there is no replay. After a failed poll
//! or a gap in the event IDs, the cache is therefore reported as empty.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use async_trait::async_trait;
use serde::Deserialize;
use serde_json::Value;
use starling_ids::TokenId;
use starling_kv::engine_events::{
    EngineEvent, EngineHash, EventTranslator, RemovedBlocks, StoredBlocks,
};
use starling_kv::events::KvEvent;
use starling_metrics::Metric;
use starling_protocol::model::hash_fields;
use tokio::time::{sleep, timeout};

use crate::shared::api::capabilities::EventPoller;
use crate::shared::http::{HttpClient, read_body_up_to};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Older servers hold a poll open until no event has arrived for 2 s.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
/// Holds the events of about a million tokens.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

pub(super) fn create_poller(
    translator: EventTranslator,
    block_size: usize,
) -> Box<dyn EventPoller> {
    Box::new(Poller {
        tracker: CacheTracker::new(translator, block_size),
        is_failing: false,
    })
}

struct Poller {
    tracker: CacheTracker,
    is_failing: bool,
}

#[async_trait]
impl EventPoller for Poller {
    async fn poll(&mut self, client: &HttpClient) -> Vec<KvEvent> {
        sleep(if self.is_failing {
            RETRY_INTERVAL
        } else {
            POLL_INTERVAL
        })
        .await;

        let result = timeout(POLL_TIMEOUT, fetch_events(client)).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());

        let mut out = Vec::new();
        match result {
            Ok(events) => events
                .into_iter()
                .for_each(|event| self.tracker.apply(event, &mut out)),
            Err(_) if was_failing => {}
            Err(error) => {
                tracing::warn!(%error, "failed to poll /kv_cache_events; clearing the block inventory");
                self.tracker.translator.clear(&mut out);
            }
        }
        out
    }
}

async fn fetch_events(client: &HttpClient) -> Result<Vec<Event>, Box<dyn Error + Send + Sync>> {
    let response = client.post("/kv_cache_events", &Value::Null).await?;
    let body = read_body_up_to(response.error_for_status()?, MAX_RESPONSE_BYTES).await?;
    Ok(serde_json::from_slice(&body)?)
}

#[derive(Deserialize)]
struct Event {
    /// Consecutive within an attention data-parallel rank.
    event_id: u64,
    attention_dp_rank: Option<u16>,
    /// The server has one cache per attention window size.
    window_size: Option<u64>,
    data: EventData,
}

/// The fields of `stored` and `removed` events. Other types have none of them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EventData {
    parent_hash: Option<Value>,
    blocks: Vec<Block>,
    block_hashes: Vec<Value>,
}

#[derive(Deserialize)]
struct Block {
    block_hash: Value,
    tokens: Vec<Token>,
    cache_salt: Option<String>,
}

#[derive(Deserialize)]
struct Token {
    token_id: TokenId,
}

/// A hash is an integer or a string, depending on the server's KV cache manager.
fn engine_hash(hash: &Value) -> EngineHash {
    EngineHash(hash_fields([hash.to_string()]))
}

/// Tracks the cache of the largest attention window, over all ranks and cache levels. I/O-free.
struct CacheTracker {
    translator: EventTranslator,
    block_size: usize,
    last_event_ids: HashMap<Option<u16>, u64>,
    window_size: Option<u64>,
}

impl CacheTracker {
    fn new(translator: EventTranslator, block_size: usize) -> Self {
        Self {
            translator,
            block_size,
            last_event_ids: HashMap::new(),
            window_size: None,
        }
    }

    fn apply(&mut self, event: Event, out: &mut Vec<KvEvent>) {
        let last_id = self
            .last_event_ids
            .insert(event.attention_dp_rank, event.event_id);
        if last_id.is_some_and(|last_id| event.event_id != last_id.wrapping_add(1)) {
            metrics::counter!(Metric::EngineEventsLost.name(), "reason" => "gap").increment(1);
            tracing::warn!(
                "gap in KV events; if the server did not restart, raise its event_buffer_max_size"
            );
            self.translator.clear(out);
            self.window_size = None;
        }

        if event.window_size < self.window_size {
            return;
        }
        if event.window_size > self.window_size {
            self.window_size = event.window_size;
            self.translator.clear(out);
        }

        let mut parent = event.data.parent_hash.as_ref().map(engine_hash);
        // A sequence's last block may be partial, so each block is translated separately.
        let blocks = event.data.blocks.into_iter();
        let stored = blocks
            .take_while(|block| block.tokens.len() >= self.block_size)
            .map(|block| {
                let hash = engine_hash(&block.block_hash);
                EngineEvent::Stored(StoredBlocks {
                    hashes: vec![hash],
                    parent: parent.replace(hash),
                    tokens: block.tokens.iter().map(|token| token.token_id).collect(),
                    block_size: block.tokens.len(),
                    adapter: Ok(None),
                    salt: block.cache_salt,
                    extra_keys: Vec::new(),
                    media_spans: Vec::new(),
                    medium: None,
                    group: None,
                    kind: None,
                    sliding_window: None,
                    is_remote: false,
                })
            });

        let removed = EngineEvent::Removed(RemovedBlocks {
            hashes: event.data.block_hashes.iter().map(engine_hash).collect(),
            ..RemovedBlocks::default()
        });

        for event in stored.chain([removed]) {
            // Fails only for a partial block, which is not indexed.
            self.translator.apply(&event, out).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::ops::Range;

    use serde_json::json;
    use starling_kv::hash::{HashSeed, block_hashes};
    use starling_kv::index::Tier;

    use super::*;

    const SEED: HashSeed = HashSeed(5);

    fn apply(tracker: &mut CacheTracker, id: u64, window_size: u64, data: Value) {
        let event = json!({"event_id": id, "window_size": window_size, "data": data});
        tracker.apply(serde_json::from_value(event).unwrap(), &mut Vec::new());
    }

    fn tracker_with_84_tokens() -> CacheTracker {
        let block = |hash: Value, ids: Range<u32>| {
            let tokens: Value = ids
                .map(|id| json!({"token_id": id, "token_extra_id": 0}))
                .collect();
            json!({"type": "stored_block", "block_hash": hash, "tokens": tokens, "cache_level": 0})
        };
        let blocks = [
            block(json!(u64::MAX), 0..32),
            block(json!("b"), 32..64),
            block(json!(3), 64..84),
        ];
        let mut tracker = CacheTracker::new(EventTranslator::new(SEED, 16, 1_000), 16);
        apply(&mut tracker, 0, 4_096, json!({"type": "created"}));
        apply(
            &mut tracker,
            1,
            4_096,
            json!({"type": "stored", "parent_hash": null, "blocks": blocks}),
        );
        tracker
    }

    fn assert_cached(tracker: &CacheTracker, num_tokens: u32) {
        let expected = block_hashes(SEED, &Vec::from_iter(0..num_tokens), 16);
        let cached: HashSet<_> = tracker.translator.blocks(Tier::Device).collect();
        assert_eq!(cached, HashSet::from_iter(expected));
    }

    #[test]
    fn full_blocks_are_indexed_until_the_largest_window_removes_them() {
        let mut tracker = tracker_with_84_tokens();
        let removed = json!({"type": "removed", "block_hashes": ["b"]});
        apply(&mut tracker, 2, 128, removed.clone());
        assert_cached(&tracker, 64);
        apply(&mut tracker, 3, 4_096, removed);
        assert_cached(&tracker, 32);
    }

    #[test]
    fn lost_events_and_server_restarts_clear_the_cache() {
        for (id, num_tokens) in [(2, 64), (3, 0), (0, 0)] {
            let mut tracker = tracker_with_84_tokens();
            apply(&mut tracker, id, 4_096, json!({"type": "updated"}));
            assert_cached(&tracker, num_tokens);
        }
    }
}
