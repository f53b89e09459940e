//! The prompts that a worker has served lately. A KV cache knows only blocks, and a peer needs a
//! prompt's tokens in order to verify them.

use std::cmp::Reverse;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use itertools::Itertools;
use starling_ids::TokenId;
use starling_protocol::generate::GenerateSpec;

use crate::router::disagg::MIN_TRANSFER_TOKENS;

const MAX_PROMPTS: usize = 512;
/// 64 MiB, and about what a worker with a large host tier can cache.
const MAX_TOKENS: usize = 1 << 24;

/// A session that has been quiet for this long is not worth a transfer.
const MAX_AGE: Duration = Duration::from_secs(600);

/// The next turn may rewrite this much of a prompt's end, such as the generation prompt. A longer
/// difference may be all that tells two sessions with one system prompt apart.
const MAX_REWRITTEN_TOKENS: usize = 64;

const MAX_SHARED_PREFIXES: usize = 8;
/// Keeps the list of shared prefixes within one message.
const MAX_SHARED_TOKENS: usize = 1 << 20;

/// Marks a prompt as running until dropped.
#[derive(Debug)]
pub(crate) struct RunningPrompt(Arc<()>);

/// A prompt whose request has ended.
#[derive(Debug)]
pub(crate) struct IdlePrompt {
    pub(crate) spec: Arc<GenerateSpec>,
    pub(crate) is_session: bool,
    _taken: Arc<()>,
}

#[derive(Debug)]
struct Entry {
    spec: Arc<GenerateSpec>,
    /// Whether the prompt continues an earlier one.
    is_session: bool,
    used_at: Instant,
    running: Weak<()>,
}

/// The last prompt of each recent session, oldest first.
#[derive(Debug, Default)]
pub(crate) struct RecentPrompts {
    entries: Vec<Entry>,
    num_tokens: usize,
    /// Each [`IdlePrompt`] holds a clone.
    taken: Arc<()>,
}

impl RecentPrompts {
    /// Records the prompt of `spec` in place of the one that it continues. `is_moved` is set for a
    /// session that arrives from another worker. Returns `None` for a short prompt.
    pub(crate) fn record(
        &mut self,
        spec: &GenerateSpec,
        is_moved: bool,
        now: Instant,
    ) -> Option<RunningPrompt> {
        if spec.prompt.len() <= MIN_TRANSFER_TOKENS as usize {
            return None;
        }

        // A turn is longer than the one before it. A repeated prompt is no session.
        let is_predecessor = |earlier: &GenerateSpec| {
            earlier.prompt.len() < spec.prompt.len() && extends(spec, earlier)
        };
        let is_continued = self.remove_last(is_predecessor);

        let running = RunningPrompt(Arc::new(()));
        self.num_tokens += spec.prompt.len();
        self.entries.push(Entry {
            spec: Arc::new(spec.to_prefix(usize::MAX)),
            is_session: is_continued || is_moved,
            used_at: now,
            running: Arc::downgrade(&running.0),
        });

        while self.entries.len() > MAX_PROMPTS || self.num_tokens > MAX_TOKENS {
            self.remove(self.eviction_candidate(now));
        }
        Some(running)
    }

    /// Forgets the session of `spec`, which continues on another worker.
    pub(crate) fn forget(&mut self, spec: &GenerateSpec) {
        self.remove_last(|earlier| {
            earlier.prompt.len() <= spec.prompt.len() && extends(spec, earlier)
        });
    }

    /// Forgets the prompts that do not satisfy `keep`.
    pub(crate) fn retain(&mut self, keep: impl Fn(&GenerateSpec) -> bool) {
        for entry in self.entries.extract_if(.., |entry| !keep(&entry.spec)) {
            self.num_tokens -= entry.spec.prompt.len();
        }
    }

    /// Removes the prompts that have no running request. Returns the recent ones, sessions first
    /// and then the latest first.
    pub(crate) fn take_idle(&mut self, now: Instant) -> Vec<IdlePrompt> {
        let idle: Vec<_> = self
            .entries
            .extract_if(.., |entry| entry.is_idle())
            .collect();
        self.num_tokens -= idle
            .iter()
            .map(|entry| entry.spec.prompt.len())
            .sum::<usize>();

        let recent = idle
            .into_iter()
            .rev()
            .filter(|entry| !entry.is_expired(now));
        let prompts = recent.map(|entry| IdlePrompt {
            spec: entry.spec,
            is_session: entry.is_session,
            _taken: self.taken.clone(),
        });
        prompts.sorted_by_key(|prompt| !prompt.is_session).collect()
    }

    /// Returns whether a prompt is idle, or has been taken and not yet dropped.
    pub(crate) fn has_idle(&self) -> bool {
        Arc::strong_count(&self.taken) > 1 || self.entries.iter().any(Entry::is_idle)
    }

    pub(crate) fn prompts(&self) -> Vec<Arc<GenerateSpec>> {
        let entries = self.entries.iter();
        entries.map(|entry| entry.spec.clone()).collect()
    }

    /// Live sessions are evicted last, so that a burst of other requests does not displace them. A
    /// quarter of the entries stay open to first turns.
    fn eviction_candidate(&self, now: Instant) -> usize {
        let is_expendable = |entry: &Entry| !entry.is_session || entry.is_expired(now);
        let older = &self.entries[..self.entries.len() * 3 / 4];
        older.iter().position(is_expendable).unwrap_or(0)
    }

    fn remove_last(&mut self, predicate: impl Fn(&GenerateSpec) -> bool) -> bool {
        let index = self
            .entries
            .iter()
            .rposition(|entry| predicate(&entry.spec));
        index.map(|index| self.remove(index)).is_some()
    }

    fn remove(&mut self, index: usize) {
        self.num_tokens -= self.entries.remove(index).spec.prompt.len();
    }
}

impl Entry {
    fn is_idle(&self) -> bool {
        self.running.strong_count() == 0
    }

    fn is_expired(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.used_at) > MAX_AGE
    }
}

/// Identifies the prompts that can share blocks.
fn cache_scope(spec: &GenerateSpec) -> [Option<&String>; 3] {
    [&spec.cache_salt, &spec.adapter, &spec.adapter_digest].map(Option::as_ref)
}

/// Returns whether the prompt of `later` repeats that of `earlier`, except perhaps for its end.
fn extends(later: &GenerateSpec, earlier: &GenerateSpec) -> bool {
    let length = earlier.prompt.len();
    let stable = &earlier.prompt[..length.saturating_sub(MAX_REWRITTEN_TOKENS)];
    // Sessions tend to start alike, so the end tells them apart sooner.
    let tail = stable.len().saturating_sub(16)..stable.len();

    later.prompt.get(tail.clone()) == stable.get(tail)
        && later.prompt.starts_with(stable)
        && cache_scope(later) == cache_scope(earlier)
}

/// Returns the prefixes that several of `prompts` start with, the most widely shared first.
pub(crate) fn shared_prefixes(mut prompts: Vec<Arc<GenerateSpec>>) -> Vec<GenerateSpec> {
    // As in a suffix array, the prompts with a common prefix become neighbors.
    prompts.sort_by(|a, b| (cache_scope(a), &a.prompt).cmp(&(cache_scope(b), &b.prompt)));
    let shared_length = |(a, b): (&Arc<GenerateSpec>, &Arc<GenerateSpec>)| {
        let is_same_scope = cache_scope(a) == cache_scope(b);
        usize::from(is_same_scope) * common_length(&a.prompt, &b.prompt)
    };
    let lengths: Vec<_> = prompts.iter().tuple_windows().map(shared_length).collect();

    let long = (0..lengths.len()).filter(|index| lengths[*index] >= MIN_TRANSFER_TOKENS as usize);
    let groups = long.map(|index| {
        let is_shared = |length: &&usize| **length >= lengths[index];
        let before = lengths[..index].iter().rev().take_while(is_shared).count();
        let after = lengths[index..].iter().take_while(is_shared).count();
        (Reverse(before + after), index - before, lengths[index])
    });

    let mut num_tokens = 0;
    let best = groups.sorted().dedup().take(MAX_SHARED_PREFIXES);
    best.take_while(|(_, _, length)| {
        num_tokens += length;
        num_tokens <= MAX_SHARED_TOKENS
    })
    // The last token of a prompt is not loaded.
    .map(|(_, first, length)| prompts[first].to_prefix(length + 1))
    .collect()
}

fn common_length(a: &[TokenId], b: &[TokenId]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;
    use crate::tests::harness::spec;

    fn prompt(parts: &[Range<TokenId>]) -> GenerateSpec {
        spec(parts.iter().cloned().flatten().collect(), 1)
    }

    fn idle_lengths(recent: &mut RecentPrompts, now: Instant) -> Vec<(usize, bool)> {
        let describe = |prompt: IdlePrompt| (prompt.spec.prompt.len(), prompt.is_session);
        recent.take_idle(now).into_iter().map(describe).collect()
    }

    #[test]
    fn turn_replaces_the_previous_one_even_if_its_end_is_rewritten() {
        let now = Instant::now();
        let mut recent = RecentPrompts::default();

        recent.record(&prompt(&[0..500, 500..1_000]), false, now);
        recent.record(&prompt(&[0..980, 5_000..5_200]), false, now);
        recent.record(&prompt(&[0..500, 7_000..8_000]), false, now);

        let expected = [(1_180, true), (1_500, false)];
        assert_eq!(idle_lengths(&mut recent, now), expected);
        assert_eq!(recent.num_tokens, 0);
    }

    #[test]
    fn sessions_with_a_long_system_prompt_stay_apart() {
        let now = Instant::now();
        let mut recent = RecentPrompts::default();

        recent.record(&prompt(&[0..20_000, 30_000..30_200]), false, now);
        recent.record(&prompt(&[0..20_000, 40_000..40_300]), false, now);

        let expected = [(20_300, false), (20_200, false)];
        assert_eq!(idle_lengths(&mut recent, now), expected);
    }

    #[test]
    fn running_moved_and_old_prompts_are_not_handed_over() {
        let now = Instant::now();
        let later = now + MAX_AGE * 2;
        let mut recent = RecentPrompts::default();

        recent.record(&prompt(&[0..1, 1_000..1_400]), false, now);
        let running = recent.record(&prompt(&[0..1, 2_000..2_500]), false, later);
        recent.record(&prompt(&[0..1, 3_000..3_600]), false, later);
        recent.forget(&prompt(&[0..1, 3_000..3_700]));
        assert_eq!(idle_lengths(&mut recent, later), []);

        drop(running);
        assert_eq!(idle_lengths(&mut recent, later), [(501, false)]);
    }

    #[test]
    fn burst_of_requests_is_bounded_and_displaces_no_session() {
        let now = Instant::now();
        let mut recent = RecentPrompts::default();
        recent.record(&prompt(&[0..1, 1..300]), true, now);

        for first in 1..2_000 {
            recent.record(&prompt(&[first..first + 1, 0..400]), false, now);
        }

        let idle = idle_lengths(&mut recent, now);
        assert_eq!((idle.len(), idle[0]), (MAX_PROMPTS, (300, true)));
    }

    #[test]
    fn shared_prefixes_are_ranked_by_their_users_and_stay_within_a_salt() {
        let salted = |salt: &str| GenerateSpec {
            cache_salt: Some(salt.to_owned()),
            ..prompt(&[0..1, 1..2_000])
        };
        let prompts = [
            prompt(&[0..300, 1_000..1_500, 4_000..4_100]),
            salted("a"),
            prompt(&[0..300, 2_000..2_500]),
            prompt(&[0..100, 3_000..3_500]),
            salted("b"),
            prompt(&[0..300, 1_000..1_500, 5_000..5_100]),
        ];

        let shared = shared_prefixes(prompts.map(Arc::new).into());

        let lengths: Vec<_> = shared.iter().map(|spec| spec.prompt.len() - 1).collect();
        assert_eq!(lengths, [300, 800]);
    }
}
