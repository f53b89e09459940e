//! Maps engine sequences to requests and choices, and converts step deltas into response frames.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use starling_engine::{SequenceDelta, SequenceId};
use starling_ids::{AttemptId, RequestId};
use starling_protocol::attempt_log::to_ms;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::sampling::FinishReason;
use tokio::sync::mpsc;

use crate::worker::engine_handle::request::{EngineRequestId, RequestOutput};

/// What the worker keeps of a request while its engine runs it.
#[derive(Debug)]
pub(crate) struct ActiveRequest {
    pub(crate) outbox: mpsc::Sender<RequestOutput>,
    /// How other workers name the request, if it may migrate.
    pub(crate) migratable_as: Option<(RequestId, AttemptId)>,
    pub(crate) wait: WorkerWait,
}

/// The time from a request's arrival at the worker until the engine starts its first sequence.
#[derive(Debug, Clone, Copy)]
pub(crate) enum WorkerWait {
    Since(Instant),
    Ended(Duration),
    Reported,
}

impl WorkerWait {
    /// Only the first start counts, because an engine starts a preempted sequence again.
    pub(crate) fn end(&mut self, now: Instant) {
        if let Self::Since(since) = *self {
            *self = Self::Ended(now.saturating_duration_since(since));
        }
    }

    /// Returns the wait in milliseconds, once.
    pub(crate) fn take_ms(&mut self) -> Option<f64> {
        match std::mem::replace(self, Self::Reported) {
            Self::Ended(time) => Some(to_ms(time)),
            Self::Since(_) | Self::Reported => None,
        }
    }
}

#[derive(Debug)]
struct Entry<R> {
    request: R,
    /// Summed over all choices.
    num_output_tokens: u64,
    unfinished: Vec<SequenceId>,
}

#[derive(Debug, PartialEq)]
pub(crate) enum DeltaOutcome {
    /// The sequence was already removed.
    Unknown,
    /// Output of one choice. `last` is set if it finishes the request.
    Frame {
        key: EngineRequestId,
        frame: GenerateFrame,
        last: bool,
    },
    /// The engine failed or unexpectedly canceled the sequence.
    Failed { key: EngineRequestId },
}

/// The active requests of one engine.
#[derive(Debug)]
pub(crate) struct RequestTable<R = ActiveRequest> {
    next_id: u64,
    sequences: HashMap<SequenceId, (EngineRequestId, u32)>,
    requests: HashMap<EngineRequestId, Entry<R>>,
}

impl<R> RequestTable<R> {
    pub(crate) fn new() -> Self {
        Self {
            next_id: 0,
            sequences: HashMap::new(),
            requests: HashMap::new(),
        }
    }

    /// Adds a request and returns one sequence ID per choice, in order.
    pub(crate) fn insert(
        &mut self,
        key: EngineRequestId,
        choices: impl IntoIterator<Item = u32>,
        request: R,
    ) -> Vec<SequenceId> {
        let unfinished: Vec<SequenceId> = choices
            .into_iter()
            .map(|choice| {
                let id = SequenceId(self.next_id);
                self.next_id += 1;
                self.sequences.insert(id, (key, choice));
                id
            })
            .collect();
        let entry = Entry {
            request,
            unfinished: unfinished.clone(),
            num_output_tokens: 0,
        };
        self.requests.insert(key, entry);
        unfinished
    }

    /// Returns the sequence of an unfinished choice.
    pub(crate) fn sequence(&self, key: EngineRequestId, choice: u32) -> Option<SequenceId> {
        let unfinished = &self.requests.get(&key)?.unfinished;
        let is_choice = |id: &SequenceId| self.sequences.get(id) == Some(&(key, choice));
        unfinished.iter().copied().find(is_choice)
    }

    pub(crate) fn num_unfinished(&self, key: EngineRequestId) -> usize {
        self.requests
            .get(&key)
            .map_or(0, |entry| entry.unfinished.len())
    }

    /// Removes a migrated sequence. If it was the last, also removes and returns the request.
    pub(crate) fn remove_sequence(&mut self, key: EngineRequestId, id: SequenceId) -> Option<R> {
        self.sequences.remove(&id);
        let entry = self.requests.get_mut(&key)?;
        entry.unfinished.retain(|other| *other != id);
        if !entry.unfinished.is_empty() {
            return None;
        }
        self.remove(key).map(|(request, _)| request)
    }

    pub(crate) fn num_output_tokens(&self, key: EngineRequestId) -> u64 {
        self.requests
            .get(&key)
            .map_or(0, |entry| entry.num_output_tokens)
    }

    /// Moves the deltas of requests without output to the front, so that a first token does not wait
    /// until the rest of its step has been sent. Each request's deltas keep their order.
    pub(crate) fn put_first_tokens_first(&self, deltas: &mut [SequenceDelta]) {
        deltas.sort_by_cached_key(|delta| {
            let sequence = self.sequences.get(&delta.id);
            sequence.is_some_and(|(key, _)| self.num_output_tokens(*key) > 0)
        });
    }

    pub(crate) fn get_mut(&mut self, key: EngineRequestId) -> Option<&mut R> {
        self.requests.get_mut(&key).map(|entry| &mut entry.request)
    }

    /// Returns the request of an unfinished sequence.
    pub(crate) fn owner_mut(&mut self, id: SequenceId) -> Option<&mut R> {
        let (key, _) = *self.sequences.get(&id)?;
        self.get_mut(key)
    }

    /// Returns the newest request that satisfies `predicate`.
    pub(crate) fn find(&self, predicate: impl Fn(&R) -> bool) -> Option<EngineRequestId> {
        let entries = self.requests.iter();
        let matching = entries.filter(|(_, entry)| predicate(&entry.request));
        matching.map(|(key, _)| *key).max()
    }

    /// Removes a request. Returns it with the sequences to cancel.
    pub(crate) fn remove(&mut self, key: EngineRequestId) -> Option<(R, Vec<SequenceId>)> {
        let entry = self.requests.remove(&key)?;
        for id in &entry.unfinished {
            self.sequences.remove(id);
        }
        debug_assert!(
            !self.requests.is_empty() || self.sequences.is_empty(),
            "a sequence outlived its request"
        );
        Some((entry.request, entry.unfinished))
    }

    /// Applies a step delta. A finished or failed request stays until [`Self::remove`].
    pub(crate) fn apply(&mut self, delta: SequenceDelta) -> DeltaOutcome {
        let Some(&(key, choice)) = self.sequences.get(&delta.id) else {
            return DeltaOutcome::Unknown;
        };
        if delta.finish.is_some() {
            self.sequences.remove(&delta.id);
        }

        let Some(entry) = self.requests.get_mut(&key) else {
            return DeltaOutcome::Unknown;
        };
        if delta.finish.is_some() {
            entry.unfinished.retain(|id| *id != delta.id);
        }
        if let Some(FinishReason::Cancelled | FinishReason::Error) = delta.finish {
            return DeltaOutcome::Failed { key };
        }

        entry.num_output_tokens += delta.tokens.len() as u64;
        let last = entry.unfinished.is_empty();
        let frame = GenerateFrame {
            choice,
            tokens: delta.tokens,
            cached_tokens: delta.cached_tokens,
            finish: delta.finish,
            parsed: delta.parsed,
            prompt_logprobs: delta.prompt_logprobs,
            weight_version: None,
            routed_experts: delta.routed_experts,
            worker_wait_ms: None,
            discarded_tokens: None,
        };
        DeltaOutcome::Frame { key, frame, last }
    }

    pub(crate) fn len(&self) -> usize {
        self.requests.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn delta(id: SequenceId, finish: Option<FinishReason>) -> SequenceDelta {
        SequenceDelta {
            id,
            tokens: Vec::new(),
            cached_tokens: None,
            finish,
            parsed: None,
            prompt_logprobs: Vec::new(),
            routed_experts: None,
        }
    }

    #[test]
    fn request_finishes_with_last_choice() {
        let mut table = RequestTable::new();
        let ids = table.insert(EngineRequestId(1), 0..2, ());
        let last = |outcome| matches!(outcome, DeltaOutcome::Frame { last: true, .. });
        assert!(!last(table.apply(delta(ids[1], Some(FinishReason::Stop)))));
        assert!(!last(table.apply(delta(ids[0], None))));
        assert!(last(table.apply(delta(ids[0], Some(FinishReason::Length)))));
        assert_eq!(table.remove(EngineRequestId(1)), Some(((), Vec::new())));
        assert_eq!(table.len(), 0);
    }

    #[test]
    fn first_tokens_overtake_only_other_requests() {
        let mut table = RequestTable::new();
        let [old, new] = [1, 2].map(|key| table.insert(EngineRequestId(key), 0..1, ())[0]);
        table
            .requests
            .get_mut(&EngineRequestId(1))
            .unwrap()
            .num_output_tokens = 1;
        let stop = Some(FinishReason::Stop);
        let mut deltas = [(old, None), (new, None), (old, stop), (new, stop)]
            .map(|(id, finish)| delta(id, finish));

        table.put_first_tokens_first(&mut deltas);

        assert_eq!(
            deltas.map(|delta| (delta.id, delta.finish)),
            [(new, None), (new, stop), (old, None), (old, stop)]
        );
    }

    #[test]
    fn failed_choice_fails_request_and_returns_sequences_to_cancel() {
        let mut table = RequestTable::new();
        let ids = table.insert(EngineRequestId(1), 0..3, ());
        assert_eq!(
            table.apply(delta(ids[1], Some(FinishReason::Error))),
            DeltaOutcome::Failed {
                key: EngineRequestId(1)
            }
        );
        assert_eq!(
            table.remove(EngineRequestId(1)),
            Some(((), vec![ids[0], ids[2]]))
        );
        assert_eq!(table.apply(delta(ids[0], None)), DeltaOutcome::Unknown);
    }

    proptest! {
        #[test]
        fn no_entries_leak_in_any_order(steps in proptest::collection::vec((0u64..6, 0usize..3, 0u8..3), 0..60)) {
            let mut table = RequestTable::new();
            let ids: Vec<Vec<SequenceId>> = (0..6).map(|key| table.insert(EngineRequestId(key), 0..3, key)).collect();
            for (key, index, action) in steps {
                let request_key = EngineRequestId(key);
                let id = ids[key as usize][index];
                match action {
                    0 => drop(table.apply(delta(id, None))),
                    1 => match table.apply(delta(id, Some(FinishReason::Stop))) {
                        DeltaOutcome::Frame { key, last: true, .. } => prop_assert!(table.remove(key).is_some()),
                        DeltaOutcome::Failed { .. } => prop_assert!(false),
                        _ => {}
                    },
                    _ => drop(table.remove(request_key)),
                }
                let is_found = table.get_mut(request_key).is_some();
                prop_assert_eq!(is_found, table.requests.contains_key(&request_key));
            }
            for key in 0..6 {
                drop(table.remove(EngineRequestId(key)));
            }
            prop_assert!(table.sequences.is_empty() && table.requests.is_empty());
        }
    }
}
