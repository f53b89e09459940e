//! Keeps a conversation on one model version while several are served under the same name.
//!
//! A new conversation is assigned by rendezvous hashing of its first turn, weighted by each
//! version's capacity, so gateways agree without shared state. Those weights shift during a
//! rollout, so each gateway also remembers the version of recent conversations.
//!
//! Unrelated requests can start with the same messages, such as a few-shot preamble, and would all
//! land on one version. Once too many requests have continued a prefix for it to be a single
//! conversation, they are hashed by their full content instead.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};

use serde_json::Value;
use starling_protocol::model::{ModelVersion, ServedModel};
use starling_protocol::version_selection;
use twox_hash::XxHash3_64;

/// Maximum entries in each of the `young` and `old` maps of [`VersionAffinity`].
const GENERATION_SIZE: usize = 100_000;
/// Once this many requests have repeated or extended a message prefix, it is assumed to be shared
/// by unrelated conversations.
const MAX_CONTINUATIONS: u32 = 16;

/// Identifies the conversation that a request belongs to, within one tenant and model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConversationKey {
    /// Hash of the client's session ID.
    Session(u64),
    /// Hash of a text prompt, or of a chat without an assistant message.
    FirstTurn(u64),
    /// A chat with assistant messages. `first` hashes the messages before the first of them,
    /// `previous` those before the last, and `current` the whole chat.
    FollowUp {
        first: u64,
        previous: u64,
        current: u64,
    },
}

impl ConversationKey {
    /// Returns a hash that all turns of the conversation share.
    pub(crate) fn id(self) -> u64 {
        match self {
            Self::Session(id) | Self::FirstTurn(id) | Self::FollowUp { first: id, .. } => id,
        }
    }

    pub(crate) fn from_session(scope: impl Hash, session: &str) -> Self {
        Self::Session(hasher_for((scope, session)).finish())
    }

    pub(crate) fn from_prompt(scope: impl Hash, prompt: impl Hash) -> Self {
        Self::FirstTurn(hasher_for((scope, prompt)).finish())
    }

    pub(crate) fn from_messages(scope: impl Hash, messages: &[Value]) -> Self {
        let mut hasher = hasher_for(scope);
        let mut first = None;
        let mut previous = 0;
        for message in messages {
            if message["role"] == "assistant" {
                // Leave assistant messages out of the hash, because clients rewrite them between
                // turns, for example to drop reasoning.
                previous = hasher.finish();
                first.get_or_insert(previous);
            } else {
                message["content"].hash(&mut hasher);
            }
        }
        let current = hasher.finish();
        first.map_or(Self::FirstTurn(current), |first| Self::FollowUp {
            first,
            previous,
            current,
        })
    }
}

fn hasher_for(value: impl Hash) -> XxHash3_64 {
    let mut hasher = XxHash3_64::new();
    value.hash(&mut hasher);
    hasher
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    version: ModelVersion,
    /// Requests that repeated this prefix or continued from it.
    continuations: u32,
}

/// Maps conversation prefixes to versions. Approximates LRU eviction with two generations.
#[derive(Debug, Default)]
pub(crate) struct VersionAffinity {
    young: HashMap<u64, Entry>,
    old: HashMap<u64, Entry>,
}

impl VersionAffinity {
    /// Sorts `candidates` into the order in which the request should try them.
    pub(crate) fn rank(&self, candidates: &mut [ServedModel], key: ConversationKey, random: u64) {
        let is_shared = |prefix| {
            self.get(prefix)
                .is_some_and(|entry| entry.continuations >= MAX_CONTINUATIONS)
        };

        let (hash, pinned) = match key {
            ConversationKey::Session(hash) => (hash, self.get(hash)),
            ConversationKey::FirstTurn(hash) => (if is_shared(hash) { random } else { hash }, None),
            ConversationKey::FollowUp {
                first,
                previous,
                current,
            } => {
                let prefix = self.longest_known_prefix(first, previous);
                if is_shared(prefix) {
                    (current, self.get(current))
                } else {
                    (first, self.get(prefix))
                }
            }
        };

        version_selection::rank(candidates, hash);
        if let Some(pinned) = pinned {
            candidates.sort_by_key(|served| served.version != pinned.version);
        }
    }

    /// Records that `version` accepted a request.
    pub(crate) fn record(&mut self, key: ConversationKey, version: ModelVersion) {
        match key {
            ConversationKey::Session(hash) | ConversationKey::FirstTurn(hash) => {
                self.touch(hash, version)
            }
            ConversationKey::FollowUp {
                first,
                previous,
                current,
            } => {
                self.touch(self.longest_known_prefix(first, previous), version);
                self.touch(current, version);
            }
        }
    }

    fn longest_known_prefix(&self, first: u64, previous: u64) -> u64 {
        if self.get(previous).is_some() {
            previous
        } else {
            first
        }
    }

    fn get(&self, prefix: u64) -> Option<Entry> {
        self.young
            .get(&prefix)
            .or_else(|| self.old.get(&prefix))
            .copied()
    }

    fn touch(&mut self, prefix: u64, version: ModelVersion) {
        let continuations = self
            .get(prefix)
            .map_or(0, |entry| entry.continuations.saturating_add(1));
        if self.young.len() >= GENERATION_SIZE {
            self.old = std::mem::take(&mut self.young);
        }
        let entry = Entry {
            version,
            continuations,
        };
        self.young.insert(prefix, entry);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixtures::cluster::card;

    /// Routes a chat with these user messages, and returns the index of the chosen version.
    fn route(affinity: &mut VersionAffinity, turns: &[u64], capacities: [u32; 2]) -> u64 {
        let turn = |text: &u64| {
            [
                json!({"role": "assistant"}),
                json!({"role": "user", "content": text.to_string()}),
            ]
        };
        let messages: Vec<Value> = turns.iter().flat_map(turn).skip(1).collect();
        let key = ConversationKey::from_messages("tenant", &messages);
        let mut candidates = [0, 1].map(|index| ServedModel {
            codec: Default::default(),
            card: card("m", 64),
            workers: 1,
            version: ModelVersion(index as u64),
            capacity: capacities[index],
        });
        affinity.rank(&mut candidates, key, 0);
        affinity.record(key, candidates[0].version);
        candidates[0].version.0
    }

    #[test]
    fn long_conversation_keeps_its_version_while_capacity_shifts() {
        let mut affinity = VersionAffinity::default();
        let turns: Vec<u64> = (0..50).collect();
        assert_eq!(route(&mut affinity, &turns[..1], [3, 0]), 0);
        for length in 2..turns.len() {
            assert_eq!(route(&mut affinity, &turns[..length], [1, 1_000]), 0);
        }
    }

    #[test]
    fn gateways_agree_without_shared_state() {
        for opening in 0..50 {
            let first = route(&mut VersionAffinity::default(), &[opening], [1, 1]);
            assert_eq!(
                route(&mut VersionAffinity::default(), &[opening, 7, 8], [1, 1]),
                first
            );
        }
    }

    #[test]
    fn requests_with_a_shared_few_shot_preamble_are_split_by_capacity() {
        let mut affinity = VersionAffinity::default();
        let on_canary: u64 = (0..1_000)
            .map(|query| route(&mut affinity, &[1, 2, query], [3, 1]))
            .sum();
        assert!((200..310).contains(&on_canary), "{on_canary}");
    }
}
