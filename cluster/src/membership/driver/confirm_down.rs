//! What others say about deaths: the member itself is asked before it is believed.
//!
//! An accuser may have been cut off, or its processor busy, when it found a member silent. So the word is passed on at once,
//! but the member stays for a moment more: it is pinged with the accusation, and when it lives it comes back
//! under its next generation, which settles the matter everywhere. A goodbye of the member itself is believed at once, and
//! so is a death that this node's own check has found likely.
//!
//! Called by the driver for what packets and exchanges bring. Pure. Bounds: [`HEARSAY_MAX`] members under question, in
//! clusters of up to [`ASKERS_MAX`] members: in larger ones too many would ask at once.

use std::collections::BTreeMap;
use std::time::Duration;

use foca::Member;

use crate::membership::Identity;

/// Deaths under question at a time. When more are told at once, a rack has died: they are believed.
const HEARSAY_MAX: usize = 64;
/// Largest cluster in which everybody asks.
pub(super) const ASKERS_MAX: usize = 200;
/// How long the member has to answer.
const ANSWER_WITHIN: Duration = Duration::from_millis(400);
/// Between two questions.
const ASK_EVERY: Duration = Duration::from_millis(100);

/// One member that is said to be down.
#[derive(Debug)]
struct Said {
    down: Member<Identity>,
    until: Duration,
    next_ping: Duration,
}

/// All of them, by the key of their names.
#[derive(Debug, Default)]
pub(super) struct Hearsay(BTreeMap<u64, Said>);

impl Hearsay {
    pub(super) fn contains(&self, key: u64) -> bool {
        self.0.contains_key(&key)
    }

    /// Starts confirming a down report. Returns `false` at capacity.
    pub(super) fn try_insert(&mut self, down: &Member<Identity>, now: Duration) -> bool {
        if self.0.len() >= HEARSAY_MAX {
            return false;
        }
        self.0.insert(down.id().key(), Said { down: down.clone(), until: now + ANSWER_WITHIN, next_ping: now });
        true
    }

    /// Removes and returns the reports that were not refuted in time.
    pub(super) fn take_confirmed(&mut self, now: Duration) -> Vec<Member<Identity>> {
        let expired = self.0.values().filter(|report| report.until <= now);
        let confirmed = expired.map(|report| report.down.clone()).collect();
        self.0.retain(|_, report| report.until > now);
        confirmed
    }

    /// Returns the members to ping now and schedules their next ping.
    pub(super) fn poll_pings(&mut self, now: Duration) -> Vec<Member<Identity>> {
        let due = self.0.values_mut().filter(|report| report.next_ping <= now);
        due.map(|report| {
            report.next_ping = now + ASK_EVERY;
            report.down.clone()
        })
        .collect()
    }

    pub(super) fn next(&self) -> Option<Duration> {
        self.0.values().map(|said| said.next_ping.min(said.until)).min()
    }

    /// The member was heard, or there is other news of it.
    pub(super) fn settle(&mut self, key: u64) {
        self.0.remove(&key);
    }

    /// This node stood still, and answers may be in its socket.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.0.values_mut().for_each(|said| said.until += by);
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

