//! The crash rule for requests: two strikes isolate one, and a third quarantines it.
//!
//! Strikes are kept by tenant and fingerprint, so they outlive the request and apply to its retries
//! through any gateway. One strike changes nothing, because failover must stay fast.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::{RequestId, WorkerId};
use starling_protocol::health::{Fingerprint, QuarantinedRequest};

use super::ISOLATION_TIMEOUT;
use super::attempt::{Attempt, RequestKey, TenantKey};
use super::deaths::{EngineDeaths, Loss, QUARANTINE_DURATION};
use super::shapes::TestedShapes;

const SUSPECT_STRIKES: usize = 2;
/// How often output withdraws a request's strikes. Without a limit, a request that crashes every
/// engine after a few seconds would go through the whole fleet.
const MAX_WITHDRAWALS: usize = 3;
/// A suspect's turn on a worker lasts this long, plus twice as long as its last attempt took to fail.
const MIN_TURN: Duration = Duration::from_millis(500);
/// Further requests get no strikes until older ones expire. Clients still limit their failovers.
const MAX_TRACKED_REQUESTS: usize = 16_384;

/// How a request may be routed, given its own strikes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RequestVerdict {
    Allow,
    Suspect(SuspectPlacement),
    /// The request must wait for its last strike to be confirmed or dropped.
    Wait,
    Quarantined {
        fingerprint: Fingerprint,
        time_left: Duration,
    },
}

/// Where a suspect request runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SuspectPlacement {
    /// On none of the `occupied` workers, where other suspects have their turns.
    Apart {
        occupied: Vec<WorkerId>,
        /// Whether it has waited long enough to run there if no other worker is free.
        may_share: bool,
    },
    /// On the worker where an identical request has its turn. Copies must not crash an engine each.
    With(WorkerId),
}

#[derive(Debug)]
struct Strike {
    loss: Loss,
    /// Whether the request was the only suspect on the engine.
    was_alone: bool,
    /// Whether the request has since completed, so that the strike lasts only while the engine is down.
    ends_with_outage: bool,
}

#[derive(Debug)]
struct Record {
    request: RequestId,
    /// Oldest first.
    strikes: Vec<Strike>,
    last_strike_at: Duration,
    num_withdrawals: usize,
}

impl Record {
    /// A crash that several suspects shared identifies none of them, so each gets one more try.
    fn has_final_strike(&self) -> bool {
        let was_alone = self.strikes.last().is_some_and(|last| last.was_alone);
        self.strikes.len() > SUSPECT_STRIKES + usize::from(!was_alone)
    }

    fn time_left(&self, now: Duration) -> Duration {
        (self.last_strike_at + QUARANTINE_DURATION).saturating_sub(now)
    }

    fn describe(&self, key: &RequestKey, now: Duration) -> QuarantinedRequest {
        let engines = self.strikes.iter().map(|strike| &strike.loss.engine);
        QuarantinedRequest {
            fingerprint: key.fingerprint.to_string(),
            tenant: key.tenant.name.to_string(),
            model: key.tenant.model.clone(),
            request: self.request,
            workers: engines.map(|engine| engine.worker.clone()).collect(),
            expires_in_secs: self.time_left(now).as_secs(),
        }
    }
}

/// A suspect's attempt on a worker, which other suspects leave to it until `ends_at`.
#[derive(Debug)]
struct Turn {
    key: RequestKey,
    request: RequestId,
    worker: WorkerId,
    dispatched_at: Duration,
    ends_at: Duration,
    is_shared: bool,
}

impl Turn {
    fn is_of(&self, attempt: &Attempt) -> bool {
        self.request == attempt.request
            && self.key == attempt.key
            && self.dispatched_at == attempt.dispatched_at
    }
}

#[derive(Debug, Default)]
pub(super) struct Requests {
    records: BTreeMap<RequestKey, Record>,
    quarantine: BTreeMap<RequestKey, Record>,
    turns: Vec<Turn>,
    /// The shapes with a schema or grammar that have worked, also for a tenant that is alone.
    constraints: BTreeMap<TenantKey, TestedShapes>,
}

impl Requests {
    pub(super) fn verdict(&self, key: &RequestKey, now: Duration) -> RequestVerdict {
        if let Some((convicted, record)) = self.find_in_quarantine(key) {
            return RequestVerdict::Quarantined {
                fingerprint: convicted.fingerprint,
                time_left: record.time_left(now),
            };
        }
        let Some(record) = self.suspect(key) else {
            return RequestVerdict::Allow;
        };
        if record.has_final_strike() {
            return RequestVerdict::Wait;
        }

        let turns = self.turns.iter().filter(|turn| now < turn.ends_at);
        RequestVerdict::Suspect(match turns.clone().find(|turn| turn.key == *key) {
            Some(copy) => SuspectPlacement::With(copy.worker.clone()),
            None => SuspectPlacement::Apart {
                occupied: turns.map(|turn| turn.worker.clone()).collect(),
                may_share: now >= record.last_strike_at + ISOLATION_TIMEOUT,
            },
        })
    }

    /// A schema or grammar that has never worked is the likely cause of a quarantine, and an
    /// application sends it with many prompts. Each would otherwise crash three more engines.
    fn find_in_quarantine(&self, key: &RequestKey) -> Option<(&RequestKey, &Record)> {
        let same = self.quarantine.get_key_value(key);
        if same.is_some() || key.shape.constraint.is_none() {
            return same;
        }

        let tested = self.constraints.get(&key.tenant);
        if tested.is_some_and(|tested| tested.has_worked(key.shape)) {
            return None;
        }
        let mut entries = self.quarantine.iter();
        entries.find(|(other, _)| other.tenant == key.tenant && other.shape == key.shape)
    }

    #[cfg(test)]
    pub(super) fn num_records(&self) -> usize {
        self.records.len()
    }

    fn suspect(&self, key: &RequestKey) -> Option<&Record> {
        let record = self.records.get(key);
        record.filter(|record| record.strikes.len() >= SUSPECT_STRIKES)
    }

    /// Iterates over the workers that run suspects of tenants other than `tenant`.
    pub(super) fn workers_of_other_tenants(
        &self,
        tenant: &TenantKey,
    ) -> impl Iterator<Item = &WorkerId> {
        let others = (self.turns.iter()).filter(move |turn| turn.key.tenant != *tenant);
        others.map(|turn| &turn.worker)
    }

    pub(super) fn has_quarantined_request(&self, tenant: &TenantKey) -> bool {
        self.quarantine.keys().any(|key| key.tenant == *tenant)
    }

    pub(super) fn record_dispatch(&mut self, attempt: &Attempt) {
        let record = self.suspect(&attempt.key);
        let Some(last) = record.and_then(|record| record.strikes.last()) else {
            return;
        };
        let now = attempt.dispatched_at;
        let ends_at = now + MIN_TURN + 2 * last.loss.survived();

        // A suspect that has outlasted its turn is an unlikely cause of the next crash.
        let worker = &attempt.engine.worker;
        let mut is_shared = false;
        for other in &mut self.turns {
            if other.worker == *worker && other.key != attempt.key {
                other.is_shared = true;
                is_shared |= now < other.ends_at;
            }
        }
        self.turns.push(Turn {
            key: attempt.key.clone(),
            request: attempt.request,
            worker: worker.clone(),
            dispatched_at: now,
            ends_at,
            is_shared,
        });
    }

    pub(super) fn record_loss(&mut self, attempt: &Attempt, loss: Loss) {
        let is_full = self.records.len() + self.quarantine.len() >= MAX_TRACKED_REQUESTS;
        if is_full && !self.records.contains_key(&attempt.key) {
            return;
        }
        let record = self.records.entry(attempt.key.clone()).or_insert(Record {
            request: attempt.request,
            strikes: Vec::new(),
            last_strike_at: Duration::ZERO,
            num_withdrawals: 0,
        });

        // Copies of a request that ran at the same time get one strike between them: engines that die
        // together have another cause. An overloaded router may route a failover before it sees the
        // loss, so a failover is no copy whenever it was dispatched.
        let is_failover = attempt.is_resumed && attempt.request == record.request;
        if !is_failover && attempt.dispatched_at < record.last_strike_at {
            return;
        }

        // A turn covers only the worker that decodes, so suspects may share a prefill worker.
        let is_alone = |turn: &Turn| turn.is_of(attempt) && !turn.is_shared;
        let was_alone = loss.engine == attempt.engine && self.turns.iter().any(is_alone);
        record.request = attempt.request;
        record.last_strike_at = loss.at;
        record.strikes.push(Strike {
            loss,
            was_alone,
            ends_with_outage: false,
        });
    }

    /// Records that an attempt is decoding, or has ended without a failure.
    pub(super) fn record_success(&mut self, attempt: &Attempt, now: Duration) {
        let key = &attempt.key;
        if key.shape.constraint.is_some() && !attempt.is_rendering {
            let tested = self.constraints.entry(key.tenant.clone()).or_default();
            tested.record_success(key.shape, now);
        }
    }

    /// Withdraws the request's strikes unless it has used that up, and returns whether it has none.
    pub(super) fn record_sustained_output(&mut self, key: &RequestKey) -> bool {
        let Some(record) = self.records.get_mut(key) else {
            return true;
        };

        if record.num_withdrawals < MAX_WITHDRAWALS {
            // A lost machine or a broken stream is never confirmed, and uses up nothing.
            let has_crashed = record.strikes.iter().any(|it| it.loss.is_confirmed());
            record.num_withdrawals += usize::from(has_crashed);
            record.strikes.clear();
            self.turns.retain(|turn| turn.key != *key);
        }
        record.strikes.is_empty()
    }

    /// Returns whether `attempt` has run for longer than each attempt that got a strike.
    pub(super) fn has_outlasted_strikes(&self, attempt: &Attempt, now: Duration) -> bool {
        let lasted = now.saturating_sub(attempt.dispatched_at);
        let record = self.records.get(&attempt.key);
        let mut strikes = record.into_iter().flat_map(|record| &record.strikes);
        strikes.all(|strike| lasted > strike.loss.survived())
    }

    /// Withdraws the strikes of a request that has completed. A suspect that was resumed may only have
    /// got past the part that crashes engines, so its retries keep the strikes of engines that are down.
    pub(super) fn record_completion(&mut self, attempt: &Attempt) {
        if let Some(record) = self.records.get_mut(&attempt.key)
            && attempt.is_resumed
            && record.strikes.len() >= SUSPECT_STRIKES
        {
            for strike in &mut record.strikes {
                strike.ends_with_outage = true;
            }
        } else {
            self.records.remove(&attempt.key);
        }
    }

    pub(super) fn release(&mut self, attempt: &Attempt) {
        self.turns.retain(|turn| !turn.is_of(attempt));
    }

    /// Confirms or drops strikes, and returns the requests that have now entered quarantine.
    pub(super) fn review(
        &mut self,
        deaths: &EngineDeaths,
        now: Duration,
    ) -> Vec<QuarantinedRequest> {
        let is_current = |record: &Record| !record.time_left(now).is_zero();
        self.quarantine.retain(|_, record| is_current(record));
        self.constraints.retain(|_, tested| !tested.is_idle(now));

        let has_ended = |it: &Strike| {
            it.ends_with_outage && it.loss.is_confirmed() && deaths.is_up(&it.loss.engine)
        };
        for record in self.records.values_mut() {
            let strikes = &mut record.strikes;
            strikes.retain_mut(|strike| strike.loss.review(deaths, now) && !has_ended(strike));
        }

        let convicted = self.records.extract_if(.., |_, record| {
            record.has_final_strike() && record.strikes.iter().all(|it| it.loss.is_confirmed())
        });
        let convicted: Vec<_> = convicted.collect();

        // The crashes that a poison request explains are no evidence about the other requests.
        let explained = convicted.iter().flat_map(|(_, record)| &record.strikes);
        let explained: Vec<_> = explained.map(|strike| &strike.loss.engine).collect();
        self.records.retain(|_, record| {
            let strikes = &mut record.strikes;
            strikes.retain(|strike| !explained.contains(&&strike.loss.engine));
            (!strikes.is_empty() || record.num_withdrawals > 0) && is_current(record)
        });

        let entries = convicted.iter();
        let entries = entries
            .map(|(key, record)| record.describe(key, now))
            .collect();
        self.quarantine.extend(convicted);
        entries
    }

    pub(super) fn quarantined(&self, now: Duration) -> impl Iterator<Item = QuarantinedRequest> {
        let entries = self.quarantine.iter();
        entries.map(move |(key, record)| record.describe(key, now))
    }

    /// Ends the quarantine of one fingerprint or of all, and returns the entries.
    pub(super) fn clear(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<QuarantinedRequest> {
        let cleared = self.quarantine.extract_if(.., |key, _| {
            fingerprint.is_none_or(|wanted| wanted == key.fingerprint)
        });
        cleared
            .map(|(key, record)| record.describe(&key, now))
            .collect()
    }
}
