//! Handles the requests that routing keeps together, whose symptoms may be their own.
//!
//! A cached prefix, a session or a LoRA adapter draws similar requests to one worker. If they are all
//! short or all invalid, the worker looks like an outlier. They therefore count as one piece of
//! evidence. That would hide a sick worker with a popular prefix, so requests that keep showing a
//! symptom are *diverted* to other workers. If the symptom follows them, the diversion ends.

use std::collections::VecDeque;
use std::time::Duration;

use starling_ids::BlockHash;
use starling_protocol::health::Symptom;
use twox_hash::XxHash3_64;

use super::history::{RETENTION, are_alike};
use crate::request::SchedulingRequest;
use crate::workers::table::WorkerSlot;

/// Keys with a symptom that are remembered per worker.
const MAX_TALLIES: usize = 128;
const MAX_DIVERSIONS: usize = 64;

/// Once this many keys of one worker show a symptom, each counts up to this many times.
const WIDESPREAD: u32 = 3;

/// A key is diverted after this many errors within [`RETENTION`].
const ERRORS_TO_DIVERT: u32 = 3;
/// A key is also diverted if this many requests in a row show one symptom within [`RUN_TIMEOUT`]. The
/// time limit spares a conversation, which would have a long prompt to compute again.
const RUN_TO_DIVERT: u32 = 8;
const RUN_TIMEOUT: Duration = Duration::from_secs(10);

const DIVERSION_DURATION: Duration = Duration::from_secs(60);
/// How long a key whose symptom has appeared on two workers is left alone.
const EXEMPTION_DURATION: Duration = Duration::from_secs(600);

/// What makes the symptoms of several requests depend on each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AffinityKey {
    /// A tenant's requests with media URLs. Its server can tell the engines apart and fail one.
    Media(u64),
    Adapter(u64),
    /// The first block of the prompt that not all workers have.
    Prefix {
        index: usize,
        hash: BlockHash,
    },
    Session(u64),
}

impl AffinityKey {
    /// Returns the key of a request for a worker that has `hit_blocks` of it cached.
    /// `common_blocks` returns how many blocks nearly all workers have.
    pub(crate) fn find(
        request: &SchedulingRequest<'_>,
        hit_blocks: u32,
        common_blocks: impl FnOnce() -> u32,
    ) -> Option<Self> {
        let prefix = || {
            let index = (hit_blocks > 0).then(common_blocks)?;
            Self::prefix(request, index as usize).filter(|_| index < hit_blocks)
        };
        Self::media(request)
            .or_else(|| Self::adapter(request))
            .or_else(prefix)
            .or_else(|| Self::session(request))
    }

    fn matches(self, request: &SchedulingRequest<'_>) -> bool {
        let key = match self {
            Self::Media(_) => Self::media(request),
            Self::Adapter(_) => Self::adapter(request),
            Self::Prefix { index, .. } => Self::prefix(request, index),
            Self::Session(_) => Self::session(request),
        };
        key == Some(self)
    }

    fn media(request: &SchedulingRequest<'_>) -> Option<Self> {
        let tenant = request.owner?.tenant;
        (request.constraints?.fetches_media)
            .then(|| Self::Media(XxHash3_64::oneshot(tenant.as_bytes())))
    }

    fn adapter(request: &SchedulingRequest<'_>) -> Option<Self> {
        let name = request.constraints?.adapter.as_ref()?;
        Some(Self::Adapter(XxHash3_64::oneshot(name.as_bytes())))
    }

    fn prefix(request: &SchedulingRequest<'_>, index: usize) -> Option<Self> {
        let hash = *request.hashes.get(index)?;
        Some(Self::Prefix { index, hash })
    }

    fn session(request: &SchedulingRequest<'_>) -> Option<Self> {
        request.session_key().map(Self::Session)
    }
}

/// How a symptom relates to the earlier ones of its key on the same worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recurrence {
    /// The symptom counts against the worker.
    Independent,
    Repeated,
    /// The key should be diverted.
    Persistent,
}

/// Consecutive requests with one symptom.
#[derive(Debug, Clone, Copy)]
struct Run {
    symptom: Symptom,
    started_at: Duration,
    length: u32,
}

#[derive(Debug)]
struct Tally {
    key: AffinityKey,
    created_at: Duration,
    num_errors: u32,
    last_symptom: Symptom,
    /// How often the key has counted against the worker.
    num_counted: u32,
    run: Option<Run>,
}

/// The keys that have recently shown a symptom on one worker, newest first.
#[derive(Debug, Default)]
pub(super) struct KeyTallies(VecDeque<Tally>);

impl KeyTallies {
    pub(super) fn record_success(&mut self, key: AffinityKey) {
        if let Some(tally) = self.0.iter_mut().find(|tally| tally.key == key) {
            tally.run = None;
        }
    }

    pub(super) fn record_symptom(
        &mut self,
        key: AffinityKey,
        symptom: Symptom,
        now: Duration,
    ) -> Recurrence {
        self.0.retain(|tally| now < tally.created_at + RETENTION);
        let position = self.0.iter().position(|tally| tally.key == key);
        if position.is_none() {
            self.0.truncate(MAX_TALLIES - 1);
            self.0.push_front(Tally {
                key,
                created_at: now,
                num_errors: 0,
                last_symptom: symptom,
                num_counted: 0,
                run: None,
            });
        }

        let alike = self
            .0
            .iter()
            .filter(|tally| are_alike(tally.last_symptom, symptom));
        let is_widespread = alike.count() >= WIDESPREAD as usize;

        let tally = &mut self.0[position.unwrap_or(0)];
        tally.last_symptom = symptom;
        tally.num_errors += u32::from(symptom == Symptom::Errors);
        tally
            .run
            .take_if(|run| !are_alike(run.symptom, symptom) || now > run.started_at + RUN_TIMEOUT);
        let run = tally.run.get_or_insert(Run {
            symptom,
            started_at: now,
            length: 0,
        });
        run.length += 1;

        if tally.num_counted < if is_widespread { WIDESPREAD } else { 1 } {
            tally.num_counted += 1;
            Recurrence::Independent
        } else if run.length >= RUN_TO_DIVERT
            || (symptom == Symptom::Errors && tally.num_errors >= ERRORS_TO_DIVERT)
        {
            Recurrence::Persistent
        } else {
            Recurrence::Repeated
        }
    }
}

#[derive(Debug)]
pub(crate) struct Diversion {
    pub(crate) key: AffinityKey,
    /// The worker to avoid. `None` once the symptom has proved to be the key's own.
    pub(crate) from: Option<WorkerSlot>,
    until: Duration,
}

/// The keys that are being diverted. Usually empty.
#[derive(Debug, Default)]
pub(crate) struct Diversions(Vec<Diversion>);

impl Diversions {
    pub(crate) fn find(&self, request: &SchedulingRequest<'_>) -> Option<&Diversion> {
        self.0.iter().find(|entry| entry.key.matches(request))
    }

    /// Records a persistent symptom of `key` on `slot`. Returns whether a diversion has begun.
    pub(super) fn record(&mut self, key: AffinityKey, slot: WorkerSlot, now: Duration) -> bool {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.key == key) {
            if entry.from.take_if(|from| *from != slot).is_some() {
                entry.until = now + EXEMPTION_DURATION;
            }
            return false;
        }

        if self.0.len() == MAX_DIVERSIONS {
            self.0.remove(0);
        }
        self.0.push(Diversion {
            key,
            from: Some(slot),
            until: now + DIVERSION_DURATION,
        });
        true
    }

    pub(super) fn expire(&mut self, now: Duration) {
        self.0.retain(|entry| now < entry.until);
    }

    pub(super) fn reset_slot(&mut self, slot: WorkerSlot) {
        self.0.retain(|entry| entry.from != Some(slot));
    }
}
