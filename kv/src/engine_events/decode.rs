//! Decodes the KV event messages of vLLM and SGLang.
//!
//! Both publish three frames: topic, sequence number (big-endian u64) and a MessagePack
//! `[timestamp, events, data-parallel rank]`. An event is a map with a `type` key, or an array
//! starting with the type (SGLang, older vLLM). Unknown fields and event types are ignored. See
//! `vllm/distributed/kv_events.py` and `sglang/srt/disaggregation/kv_events.py`.

use std::fmt;
use std::num::NonZeroU32;
use std::ops::Range;

use rmpv::Value;
use serde::de::{Error as _, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use starling_ids::TokenId;
use twox_hash::XxHash3_128;

use super::medium::Medium;
use crate::groups::{SparseGroup, SparseKind};
use crate::hash::media::{MediaDigest, MediaLabel};

/// Maximum payload size, far above what one engine step produces.
pub const MAX_PAYLOAD_BYTES: usize = 16 << 20;

/// Maximum tokens per engine block.
pub const MAX_BLOCK_SIZE: usize = 4096;

/// Stands for the 62-bit pad values that SGLang reports in place of media tokens.
pub(super) const PAD_TOKEN: TokenId = TokenId::MAX >> 1;

/// KV cache kinds that retain the full prefix, unlike sliding windows and Mamba states.
const FULL_ATTENTION_KINDS: [&str; 3] = ["full_attention", "mla_attention", "sink_full_attention"];

/// An engine's block hash: a 64-bit integer, or the xxh3-128 of a byte string with the top bit set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EngineHash(pub u128);

impl EngineHash {
    fn from_bytes(bytes: &[u8]) -> Self {
        Self(XxHash3_128::oneshot(bytes) | 1 << 127)
    }
}

/// A `BlockStored` event: a chain of newly cached blocks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBlocks {
    /// Engine block hashes, parent first.
    pub hashes: Vec<EngineHash>,
    /// Parent of the first block; `None` at the start of a sequence.
    pub parent: Option<EngineHash>,
    /// Token IDs, `hashes.len() * block_size` in total for a full-attention group on the device.
    /// Other groups list the tokens of the whole range, but only the hashes of the blocks that they
    /// retain. Offload tiers may list none.
    pub tokens: Vec<TokenId>,
    /// Tokens per block, from 1 to [`MAX_BLOCK_SIZE`]. Offload tiers may report 0.
    pub block_size: usize,
    /// LoRA adapter name, or `Err` if the engine reported only a numeric ID.
    pub adapter: Result<Option<String>, UnnamedAdapter>,
    /// The tenant's cache salt, if reported explicitly.
    pub salt: Option<String>,
    /// Additional hash inputs per block; may be empty. Non-string keys are `None`. Media that
    /// Starling sent is [marked](crate::hash::media) in `tokens` instead.
    pub extra_keys: Vec<Vec<Option<String>>>,
    /// Per block, the runs of media tokens that SGLang labeled, which are not marked; may be empty.
    pub media_spans: Vec<Vec<(Range<usize>, MediaLabel)>>,
    /// Storage medium, such as `GPU` or `CPU`; `None` means device memory.
    pub medium: Option<String>,
    /// KV cache group index, for hybrid-attention models.
    pub group: Option<u32>,
    /// KV cache kind of the group, such as `full_attention` or `sliding_window`.
    pub kind: Option<String>,
    /// The group's attention window in tokens, if it has one.
    pub sliding_window: Option<u32>,
    /// Whether the storage is remote from the engine, and hence shared with others.
    pub is_remote: bool,
}

impl StoredBlocks {
    /// Returns whether the event's group retains every block.
    pub(super) fn is_full_attention(&self) -> bool {
        let kind = self.kind.as_deref();
        kind.is_none_or(|kind| FULL_ATTENTION_KINDS.contains(&kind))
    }

    /// Describes the event's group if it is a sliding window or a recurrent state.
    pub(super) fn sparse_group(&self) -> Option<SparseGroup> {
        let kind = match self.kind.as_deref()? {
            "sliding_window" | "sliding_window_mla" => {
                SparseKind::SlidingWindow(NonZeroU32::new(self.sliding_window?)?)
            }
            "mamba" => SparseKind::Recurrent,
            _ => return None,
        };
        Some(SparseGroup {
            kind,
            block_size: NonZeroU32::new(self.block_size.try_into().ok()?)?,
            num_parts: 1,
        })
    }

    pub(super) fn medium(&self) -> Option<Medium> {
        Medium::parse(self.medium.as_deref(), self.is_remote)
    }
}

/// A LoRA adapter identified only by an engine-local ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnnamedAdapter;

/// A `BlockRemoved` event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemovedBlocks {
    /// Engine hashes of the evicted blocks.
    pub hashes: Vec<EngineHash>,
    /// Storage medium; `None` means device memory.
    pub medium: Option<String>,
    /// KV cache group index.
    pub group: Option<u32>,
    /// See [`StoredBlocks::is_remote`].
    pub is_remote: bool,
}

impl RemovedBlocks {
    pub(super) fn medium(&self) -> Option<Medium> {
        Medium::parse(self.medium.as_deref(), self.is_remote)
    }
}

/// A KV event as published by an engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineEvent {
    /// Blocks were cached.
    Stored(StoredBlocks),
    /// Blocks were evicted.
    Removed(RemovedBlocks),
    /// The cache was cleared.
    Cleared,
    /// An unknown event type.
    Other,
}

/// The decoded payload of one message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineBatch {
    /// Events in the order they occurred.
    pub events: Vec<EngineEvent>,
    /// The engine's data-parallel rank; 0 if absent.
    pub rank: u32,
}

/// An invalid KV event message. Subscribers treat it as lost.
#[derive(Debug, thiserror::Error)]
pub enum EventDecodeError {
    /// The payload exceeds [`MAX_PAYLOAD_BYTES`].
    #[error("KV event message of {0} bytes exceeds the limit of {MAX_PAYLOAD_BYTES}")]
    TooLong(usize),
    /// The payload does not match the schema.
    #[error("malformed KV event message: {0}")]
    Malformed(#[from] rmp_serde::decode::Error),
    /// The token count does not match the block count.
    #[error("block_size {block_size} with {blocks} block_hashes requires {expected} token_ids, found {tokens}", expected = block_size * blocks)]
    TokenCountMismatch {
        /// Tokens per block.
        block_size: usize,
        /// Number of block hashes received.
        blocks: usize,
        /// Number of token IDs received.
        tokens: usize,
    },
    /// The block size is zero or above [`MAX_BLOCK_SIZE`].
    #[error("block_size {0} must be between 1 and {MAX_BLOCK_SIZE}")]
    InvalidBlockSize(usize),
}

/// Decodes a message's payload (its third frame).
///
/// # Errors
/// Fails if the payload is oversized or malformed, or a full-attention event of the device is
/// inconsistent.
pub fn decode(payload: &[u8]) -> Result<EngineBatch, EventDecodeError> {
    if payload.len() > MAX_PAYLOAD_BYTES {
        return Err(EventDecodeError::TooLong(payload.len()));
    }

    #[expect(clippy::disallowed_methods, reason = "engines define this format")]
    let batch: EngineBatch = rmp_serde::from_slice(payload)?;

    for event in &batch.events {
        let stored = match event {
            EngineEvent::Stored(stored) if stored.is_full_attention() => stored,
            _ => continue,
        };
        if stored.medium() != Some(Medium::Device) {
            continue;
        }

        let block_size = stored.block_size;
        let blocks = stored.hashes.len();
        let tokens = stored.tokens.len();
        if !(1..=MAX_BLOCK_SIZE).contains(&block_size) {
            return Err(EventDecodeError::InvalidBlockSize(block_size));
        }
        if tokens != block_size * blocks {
            return Err(EventDecodeError::TokenCountMismatch {
                block_size,
                blocks,
                tokens,
            });
        }
    }

    Ok(batch)
}

impl<'de> Deserialize<'de> for EngineBatch {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BatchVisitor;

        impl<'de> Visitor<'de> for BatchVisitor {
            type Value = EngineBatch;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("[timestamp, events, rank], or a map of these")
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<EngineBatch, A::Error> {
                seq.next_element::<IgnoredAny>()?;
                let events = seq
                    .next_element()?
                    .ok_or_else(|| A::Error::missing_field("events"))?;
                let rank = seq.next_element::<Option<u32>>()?.flatten().unwrap_or(0);
                while seq.next_element::<IgnoredAny>()?.is_some() {}
                Ok(EngineBatch { events, rank })
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<EngineBatch, A::Error> {
                let mut batch = EngineBatch::default();
                while let Some(key) = map.next_key::<String>()? {
                    match key.as_str() {
                        "events" => batch.events = map.next_value()?,
                        "data_parallel_rank" => {
                            batch.rank = map.next_value::<Option<u32>>()?.unwrap_or(0)
                        }
                        _ => drop(map.next_value::<IgnoredAny>()?),
                    }
                }
                Ok(batch)
            }
        }

        deserializer.deserialize_any(BatchVisitor)
    }
}

/// Field order after the type tag in the array encoding.
const STORED_FIELDS: [&str; 12] = [
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    "extra_keys",
    "group_idx",
    "kv_cache_spec_kind",
    "kv_cache_spec_sliding_window",
    "locality",
];
const REMOVED_FIELDS: [&str; 4] = ["block_hashes", "medium", "group_idx", "locality"];

/// The start, length and label of a run of SGLang's pad values in a block.
type RoutingSpan = (usize, usize, String);

/// Union of all event fields, buffered because `type` may come last in the map encoding.
#[derive(Default)]
struct EventFields {
    hashes: Vec<EngineHash>,
    parent: Option<EngineHash>,
    tokens: Vec<TokenId>,
    block_size: usize,
    lora_id: Option<i64>,
    lora: Option<Value>,
    salt: Option<String>,
    extra_keys: Option<Value>,
    routing_spans: Option<Vec<Vec<RoutingSpan>>>,
    medium: Option<String>,
    group: Option<u32>,
    kind: Option<String>,
    sliding_window: Option<u32>,
    is_remote: bool,
}

/// Returns an array's elements, or an empty slice for any other value.
fn array_items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Yields the next field value from either encoding.
trait ValueSource<'de> {
    type Error: serde::de::Error;
    fn value<T: Deserialize<'de> + Default>(&mut self) -> Result<T, Self::Error>;
}

struct SeqSource<'a, A>(&'a mut A);
struct MapSource<'a, A>(&'a mut A);

impl<'de, A: SeqAccess<'de>> ValueSource<'de> for SeqSource<'_, A> {
    type Error = A::Error;
    fn value<T: Deserialize<'de> + Default>(&mut self) -> Result<T, A::Error> {
        Ok(self.0.next_element()?.unwrap_or_default())
    }
}

impl<'de, A: MapAccess<'de>> ValueSource<'de> for MapSource<'_, A> {
    type Error = A::Error;
    fn value<T: Deserialize<'de> + Default>(&mut self) -> Result<T, A::Error> {
        self.0.next_value()
    }
}

impl EventFields {
    fn read<'de, V: ValueSource<'de>>(
        &mut self,
        name: &str,
        values: &mut V,
    ) -> Result<(), V::Error> {
        match name {
            "block_hashes" => self.hashes = values.value()?,
            "parent_block_hash" => self.parent = values.value()?,
            "token_ids" => {
                let ids = values.value::<Vec<u64>>()?.into_iter();
                self.tokens = ids
                    .map(|id| TokenId::try_from(id).unwrap_or(PAD_TOKEN))
                    .collect();
            }
            "mm_routing_spans" => self.routing_spans = values.value()?,
            "block_size" => self.block_size = values.value()?,
            "lora_id" => self.lora_id = values.value()?,
            "lora_name" => self.lora = values.value()?,
            "cache_salt" => self.salt = values.value()?,
            "extra_keys" => self.extra_keys = values.value()?,
            "medium" => self.medium = values.value()?,
            "group_idx" => self.group = values.value()?,
            "kv_cache_spec_kind" => self.kind = values.value()?,
            "kv_cache_spec_sliding_window" => self.sliding_window = values.value()?,
            "locality" => {
                let locality = values.value::<Option<Value>>()?;
                self.is_remote = locality.as_ref().and_then(Value::as_str) == Some("REMOTE");
            }
            _ => drop(values.value::<IgnoredAny>()?),
        }
        Ok(())
    }

    fn into_event(self, kind: &str) -> EngineEvent {
        match kind {
            "BlockStored" => EngineEvent::Stored(self.into_stored()),
            "BlockRemoved" => EngineEvent::Removed(RemovedBlocks {
                hashes: self.hashes,
                medium: self.medium,
                group: self.group,
                is_remote: self.is_remote,
            }),
            "AllBlocksCleared" => EngineEvent::Cleared,
            _ => EngineEvent::Other,
        }
    }

    /// Marks the media items that `extra_keys` name in the tokens, and returns the other keys.
    fn mark_media(&mut self) -> Vec<Vec<Option<String>>> {
        let mut blocks = self.tokens.chunks_mut(self.block_size.max(1));
        let mark_block = |keys: &Value| {
            let tokens = blocks.next().unwrap_or_default();
            let mut others = Vec::new();
            for key in array_items(keys) {
                if let [id, Value::Integer(offset)] = array_items(key)
                    && let Some(digest) = id.as_str().and_then(MediaDigest::from_engine_id)
                {
                    // The offset is negative if the item starts in an earlier block.
                    if let Some(Ok(offset)) = offset.as_u64().map(usize::try_from) {
                        digest.toggle_mark(tokens, offset);
                    }
                } else {
                    others.push(key.as_str().map(str::to_owned));
                }
            }
            others
        };
        self.extra_keys
            .iter()
            .flat_map(array_items)
            .map(mark_block)
            .collect()
    }

    /// Replaces the pad values that have a [`MediaLabel`] with their token, and returns those runs.
    fn restore_media_tokens(&mut self) -> Vec<Vec<(Range<usize>, MediaLabel)>> {
        let restore_block = |(tokens, spans): (&mut [TokenId], &Vec<RoutingSpan>)| {
            let restored = spans.iter().filter_map(|(start, len, label)| {
                let label = MediaLabel::parse(label)?;
                let span = *start..start.checked_add(*len)?;
                tokens.get_mut(span.clone())?.fill(label.token);
                Some((span, label))
            });
            restored.collect::<Vec<_>>()
        };
        let blocks = self.tokens.chunks_mut(self.block_size.max(1));
        let spans = self.routing_spans.iter().flatten();
        blocks.zip(spans).map(restore_block).collect()
    }

    fn into_stored(mut self) -> StoredBlocks {
        let lora = self.lora.take().unwrap_or(Value::Nil);
        // SGLang sends a map containing the salt at the position of `lora_name`.
        let positional_salt = lora["cache_salt"].as_str();
        let salt = self
            .salt
            .take()
            .or_else(|| positional_salt.map(str::to_owned));
        let adapter = match (lora.as_str(), self.lora_id) {
            (Some(name), _) => Ok(Some(name.to_owned())),
            (None, None | Some(0)) => Ok(None),
            (None, Some(_)) => Err(UnnamedAdapter),
        };
        StoredBlocks {
            extra_keys: self.mark_media(),
            media_spans: self.restore_media_tokens(),
            hashes: self.hashes,
            parent: self.parent,
            tokens: self.tokens,
            block_size: self.block_size,
            adapter,
            salt,
            medium: self.medium,
            group: self.group,
            kind: self.kind,
            sliding_window: self.sliding_window,
            is_remote: self.is_remote,
        }
    }
}

impl<'de> Deserialize<'de> for EngineEvent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct EventVisitor;

        impl<'de> Visitor<'de> for EventVisitor {
            type Value = EngineEvent;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an event: a map with `type`, or an array that begins with it")
            }
            fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<EngineEvent, A::Error> {
                let kind: String = seq
                    .next_element()?
                    .ok_or_else(|| A::Error::missing_field("type"))?;
                let names: &[&str] = match kind.as_str() {
                    "BlockStored" => &STORED_FIELDS,
                    "BlockRemoved" => &REMOVED_FIELDS,
                    _ => &[],
                };

                let mut fields = EventFields::default();
                for name in names {
                    fields.read(name, &mut SeqSource(&mut seq))?;
                }
                while seq.next_element::<IgnoredAny>()?.is_some() {}
                Ok(fields.into_event(&kind))
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<EngineEvent, A::Error> {
                let mut kind = None;
                let mut fields = EventFields::default();
                while let Some(name) = map.next_key::<String>()? {
                    match name.as_str() {
                        "type" => kind = Some(map.next_value::<String>()?),
                        name => fields.read(name, &mut MapSource(&mut map))?,
                    }
                }
                Ok(fields.into_event(&kind.ok_or_else(|| A::Error::missing_field("type"))?))
            }
        }

        deserializer.deserialize_any(EventVisitor)
    }
}

impl<'de> Deserialize<'de> for EngineHash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct HashVisitor;
        impl Visitor<'_> for HashVisitor {
            type Value = EngineHash;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a block hash: a 64-bit integer or bytes")
            }
            fn visit_u64<E>(self, number: u64) -> Result<EngineHash, E> {
                Ok(EngineHash(u128::from(number)))
            }
            fn visit_i64<E>(self, number: i64) -> Result<EngineHash, E> {
                Ok(EngineHash(u128::from(number.cast_unsigned())))
            }
            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<EngineHash, E> {
                Ok(EngineHash::from_bytes(bytes))
            }
            fn visit_str<E>(self, text: &str) -> Result<EngineHash, E> {
                Ok(EngineHash::from_bytes(text.as_bytes()))
            }
        }
        deserializer.deserialize_any(HashVisitor)
    }
}
