//! Recognizes the session that a prompt continues, by a prefix near the end of its last prompt.
//!
//! A client's name for a session only tells apart sessions with equal prompts. It cannot identify
//! one, because subagents and the users of one `prompt_cache_key` share names.

use std::collections::HashMap;
use std::sync::Arc;

use starling_ids::BlockHash;

use super::turn::{PausedSession, Turn};

/// The capacity is the larger of the two.
const MIN_CAPACITY: usize = 65_536;
const CAPACITY_PER_WORKER: usize = 256;

/// One tenant's sessions, by the hash of their name and their anchor.
type TenantSessions = HashMap<(u64, BlockHash), PausedSession>;

/// The sessions that are between two turns.
#[derive(Debug, Default)]
pub(super) struct SessionHistory {
    tenants: HashMap<Arc<str>, TenantSessions>,
    num_sessions: usize,
}

impl SessionHistory {
    /// Returns the session that shares the longest prefix with `turn`, and that prefix.
    pub(super) fn find(&mut self, turn: &Turn) -> Option<(BlockHash, &mut PausedSession)> {
        let sessions = self.tenants.get_mut(&turn.claim.tenant)?;
        let mut keys = (turn.prefixes.iter()).map(|prefix| (turn.name_hash, prefix.hash));
        let key = keys.find(|key| sessions.contains_key(key))?;
        Some((key.1, sessions.get_mut(&key)?))
    }

    /// Removes the session that `turn` continues. A further request with that prefix is a fork, which
    /// starts a session of its own.
    pub(super) fn remove_predecessor(&mut self, turn: &Turn) {
        let sessions = self.tenants.get_mut(&turn.claim.tenant);
        if let Some((sessions, anchor)) = sessions.zip(turn.previous_anchor) {
            self.num_sessions -= usize::from(sessions.remove(&(turn.name_hash, anchor)).is_some());
        }
    }

    /// Adds the session whose last turn was `turn`.
    pub(super) fn insert(&mut self, turn: &Turn, session: PausedSession, num_workers: usize) {
        let Some(anchor) = turn.anchor() else {
            return;
        };
        if self.num_sessions >= MIN_CAPACITY.max(CAPACITY_PER_WORKER * num_workers) {
            self.evict();
        }

        let sessions = self.tenants.entry(turn.claim.tenant.clone()).or_default();
        let key = (turn.name_hash, anchor);
        if !sessions
            .get(&key)
            .is_some_and(|first| first.precedes_sibling(&session))
        {
            self.num_sessions += usize::from(sessions.insert(key, session).is_none());
        }
    }

    /// Forgets the older half of the sessions of the tenant that has the most.
    fn evict(&mut self) {
        let tenants = self.tenants.iter_mut();
        let largest = tenants.max_by_key(|(tenant, sessions)| (sessions.len(), Arc::clone(tenant)));
        let Some((_, sessions)) = largest.filter(|(_, sessions)| !sessions.is_empty()) else {
            return;
        };

        let mut times: Vec<_> = sessions.values().map(|session| session.ended_at).collect();
        let median = *times.select_nth_unstable(sessions.len() / 2).1;
        sessions.retain(|_, session| session.ended_at > median);
        self.num_sessions -= times.len() - sessions.len();
        self.tenants.retain(|_, sessions| !sessions.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::router::request::SchedulingRequest;

    fn turn(tenant: &str, content: u128) -> Turn {
        let hashes = [0, 1].map(|block| BlockHash(content << 1 | block));
        let request = SchedulingRequest {
            hashes: &hashes,
            ..SchedulingRequest::default()
        };
        let mut turn = Turn::first(&request, Default::default(), Duration::ZERO);
        turn.claim.tenant = tenant.into();
        turn
    }

    #[test]
    fn tenant_that_floods_the_history_displaces_only_its_own_sessions() {
        let mut history = SessionHistory::default();
        let mut insert = |turn: Turn, now| history.insert(&turn, turn.to_paused(now), 1);
        insert(turn("quiet", 0), Duration::ZERO);

        for number in 0..MIN_CAPACITY as u64 + 10 {
            insert(turn("flood", number.into()), Duration::from_micros(number));
        }

        assert!(history.num_sessions < MIN_CAPACITY);
        assert!(history.find(&turn("flood", 0)).is_none());
        assert!(history.find(&turn("flood", MIN_CAPACITY as u128)).is_some());
        assert!(history.find(&turn("quiet", 0)).is_some());
    }
}
