//! Finds poison requests, which crash the engines that run them, and quarantines them.
//!
//! Every request that an engine was running when it failed gets a *strike*, recorded by tenant and
//! fingerprint so that it outlives the request and applies to retries through any gateway. One
//! strike changes nothing: failover must stay fast. A request with two is a *suspect*. It is retried
//! on a worker that runs no other suspect, so that the next crash identifies it. It is quarantined
//! if that engine dies too, or after a fourth death if it could not be isolated.
//!
//! A broken stream is not yet a death. A strike is dropped unless service discovery shows that the
//! engine died while its node lived, or that an in-process engine vanished with its node. Engines
//! that are killed one after another also strike the long streams that fail over along the way, so
//! a strike that ends a long run of output counts for less, and does not delay the stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{Incarnation, ModelId, RequestId, WorkerId};
use starling_protocol::health::{Fingerprint, QuarantinedRequest};
use starling_protocol::routing::FailureKind;

use crate::catalog::{Catalog, CatalogEngine};

/// How long a request stays in quarantine, and how long strikes are remembered.
pub const QUARANTINE_DURATION: Duration = Duration::from_secs(600);

const SUSPECT_STRIKES: usize = 2;
/// Strikes that identify a poison request if it was isolated for the last one. Otherwise it takes
/// one more.
const ISOLATED_STRIKES: usize = SUSPECT_STRIKES + 1;

/// An attempt that produced output for this long probably did not cause the crash. A request that
/// crashes engines at some length does so right away when it is resumed.
const HARMLESS_OUTPUT_TIME: Duration = Duration::from_secs(3);

/// How long service discovery may take to show that an engine has died, or its node too.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a suspect waits for a worker of its own before it shares one.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A suspect has its worker to itself for this long, plus twice as long as its last attempt took to
/// fail.
const MIN_ISOLATION: Duration = Duration::from_millis(500);
/// Further requests get no strikes until older ones expire. Clients still limit their failovers.
const MAX_TRACKED_REQUESTS: usize = 16_384;

/// Identifies a request and its retries.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RequestKey {
    pub(crate) tenant: Arc<str>,
    pub(crate) fingerprint: Fingerprint,
}

/// A worker's engine, in one run of its node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EngineRun {
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
}

/// The engine deaths that a request may have caused, according to service discovery.
#[derive(Debug, Default)]
struct EngineDeaths {
    engines: BTreeMap<(WorkerId, Incarnation), CatalogEngine>,
    latest: BTreeMap<(WorkerId, Incarnation), EngineDeath>,
}

#[derive(Debug)]
struct EngineDeath {
    last_seen_at: Duration,
    is_in_process: bool,
}

impl EngineDeaths {
    fn observe(&mut self, catalog: &Catalog, now: Duration) {
        for (key, before) in &self.engines {
            let current = catalog.engines.get(key);
            // A worker can restart between two catalogs, which only its epoch shows.
            if current.is_none_or(|engine| engine.is_down || engine.epoch > before.epoch) {
                let death = EngineDeath {
                    last_seen_at: now,
                    is_in_process: before.is_in_process,
                };
                self.latest.insert(key.clone(), death);
            }
        }

        // This covers earlier deaths too: a machine may stop its engine before its node.
        self.latest.retain(|(worker, incarnation), death| {
            let is_node_alive = catalog.nodes.contains(&(worker.node.clone(), *incarnation));
            (is_node_alive || death.is_in_process) && now < death.last_seen_at + QUARANTINE_DURATION
        });
        self.engines.clone_from(&catalog.engines);
    }

    /// Returns whether `engine` has died after `since`, or `None` if it was lost with its node.
    fn has_died(&self, engine: &EngineRun, since: Duration) -> Option<bool> {
        let key = (engine.worker.clone(), engine.incarnation);
        let death = self.latest.get(&key);
        let has_died = death.is_some_and(|death| death.last_seen_at > since);
        (has_died || self.engines.contains_key(&key)).then_some(has_died)
    }
}

/// A dispatched request.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) key: RequestKey,
    pub(crate) request: RequestId,
    pub(crate) engine: EngineRun,
    /// The engine that supplies the prompt's KV blocks.
    pub(crate) source: Option<EngineRun>,
    pub(crate) is_resumed: bool,
    pub(crate) dispatched_at: Duration,
    pub(crate) first_token_at: Option<Duration>,
}

impl Attempt {
    fn has_progressed(&self, now: Duration) -> bool {
        self.first_token_at
            .is_some_and(|at| now >= at + HARMLESS_OUTPUT_TIME)
    }
}

/// How a request may be routed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allow,
    /// The request is a suspect, and should run on none of the `occupied` workers.
    Isolate {
        occupied: Vec<WorkerId>,
        /// Whether it may run there if no other worker is free.
        may_share: bool,
    },
    /// An identical suspect is isolated on this worker, and the request must run there too.
    Join(WorkerId),
    /// The request must be retried later, when more is known.
    Wait,
    /// The request is in quarantine for this much longer.
    Quarantined(Duration),
}

#[derive(Debug, Clone)]
struct Strike {
    engine: EngineRun,
    at: Duration,
    /// The time from dispatch to failure.
    survived: Duration,
    was_isolated: bool,
    /// Whether a resumed attempt produced output for [`HARMLESS_OUTPUT_TIME`].
    seemed_harmless: bool,
    is_confirmed: bool,
}

#[derive(Debug)]
struct Record {
    model: ModelId,
    request: RequestId,
    /// Oldest first, and never empty.
    strikes: Vec<Strike>,
    /// Whether the latest attempt produced output for [`HARMLESS_OUTPUT_TIME`].
    has_progressed: bool,
}

impl Record {
    fn last_strike_at(&self) -> Duration {
        self.strikes.last().map_or(Duration::ZERO, |last| last.at)
    }

    fn has_enough_strikes(&self) -> bool {
        let was_isolated = self.strikes.last().is_some_and(|last| last.was_isolated);
        let required = ISOLATED_STRIKES + usize::from(!was_isolated);

        // The limit stops a request that crashes every engine after a while.
        let harmless = self.strikes.iter().filter(|strike| strike.seemed_harmless);
        self.strikes.len() >= required + harmless.count().min(ISOLATED_STRIKES)
    }

    fn is_suspect(&self) -> bool {
        self.has_enough_strikes() || (self.strikes.len() >= SUSPECT_STRIKES && !self.has_progressed)
    }
}

/// A suspect's exclusive use of a worker.
#[derive(Debug)]
struct Isolation {
    key: RequestKey,
    request: RequestId,
    worker: WorkerId,
    dispatched_at: Duration,
    until: Duration,
    is_shared: bool,
}

impl Isolation {
    fn is_of(&self, attempt: &Attempt) -> bool {
        self.request == attempt.request
            && self.key == attempt.key
            && self.dispatched_at == attempt.dispatched_at
    }
}

/// The strikes and the quarantine of one router shard.
#[derive(Debug, Default)]
pub(crate) struct PoisonTracker {
    records: BTreeMap<RequestKey, Record>,
    quarantine: BTreeMap<RequestKey, Record>,
    isolations: Vec<Isolation>,
    deaths: EngineDeaths,
    reviewed_at: Duration,
}

impl PoisonTracker {
    pub(crate) fn verdict(&self, key: &RequestKey, now: Duration) -> Verdict {
        if let Some(record) = self.quarantine.get(key) {
            return Verdict::Quarantined(time_in_quarantine(record, now));
        }
        let Some(record) = self.suspect(key) else {
            return Verdict::Allow;
        };

        let active = self.isolations.iter().filter(|other| now < other.until);
        if record.has_enough_strikes() {
            return Verdict::Wait;
        }
        if let Some(copy) = active.clone().find(|other| other.key == *key) {
            return Verdict::Join(copy.worker.clone());
        }
        Verdict::Isolate {
            occupied: active.map(|other| other.worker.clone()).collect(),
            may_share: now >= record.last_strike_at() + ISOLATION_TIMEOUT,
        }
    }

    pub(crate) fn record_dispatch(&mut self, attempt: &Attempt) {
        let record = self.suspect(&attempt.key);
        let Some(last) = record.and_then(|record| record.strikes.last()) else {
            return;
        };
        let now = attempt.dispatched_at;
        let until = now + MIN_ISOLATION + 2 * last.survived;

        let worker = &attempt.engine.worker;
        let mut is_shared = false;
        for other in &mut self.isolations {
            if other.worker == *worker && other.key != attempt.key {
                other.is_shared = true;
                is_shared |= now < other.until;
            }
        }
        self.isolations.push(Isolation {
            key: attempt.key.clone(),
            request: attempt.request,
            worker: worker.clone(),
            dispatched_at: now,
            until,
            is_shared,
        });
    }

    /// Records that an engine failed while it ran a request.
    pub(crate) fn record_loss(
        &mut self,
        attempt: &Attempt,
        kind: FailureKind,
        model: &ModelId,
        now: Duration,
    ) {
        let source = attempt
            .source
            .as_ref()
            .filter(|_| kind == FailureKind::PrefillLost);
        let engine = source.unwrap_or(&attempt.engine);
        let Some(is_confirmed) = self.deaths.has_died(engine, attempt.dispatched_at) else {
            return;
        };

        let is_full = self.records.len() + self.quarantine.len() >= MAX_TRACKED_REQUESTS;
        if is_full && !self.records.contains_key(&attempt.key) {
            return;
        }
        let record = self.records.entry(attempt.key.clone()).or_insert(Record {
            model: model.clone(),
            request: attempt.request,
            strikes: Vec::new(),
            has_progressed: false,
        });

        // Copies of a request that ran at the same time are one strike: engines that die together
        // have another cause.
        if record.strikes.is_empty() || attempt.dispatched_at >= record.last_strike_at() {
            let is_alone = |other: &Isolation| other.is_of(attempt) && !other.is_shared;
            record.has_progressed = attempt.has_progressed(now);
            record.request = attempt.request;
            record.strikes.push(Strike {
                engine: engine.clone(),
                at: now,
                survived: now.saturating_sub(attempt.dispatched_at),
                // Suspects may share a prefill worker.
                was_isolated: source.is_none() && self.isolations.iter().any(is_alone),
                seemed_harmless: attempt.is_resumed && record.has_progressed,
                is_confirmed,
            });
        }
    }

    /// Clears a request that an engine has completed. After several strikes it must have run from its
    /// start, because a resumed attempt may have skipped the part that crashes engines.
    pub(crate) fn record_completion(&mut self, attempt: &Attempt) {
        let has_few_strikes = |record: &Record| record.strikes.len() < SUSPECT_STRIKES;
        if !attempt.is_resumed || self.records.get(&attempt.key).is_some_and(has_few_strikes) {
            self.records.remove(&attempt.key);
        }
    }

    /// Records that a stop string or a disconnect ended an attempt. That counts as a completion if
    /// the attempt lasted longer than those that failed.
    pub(crate) fn record_early_stop(&mut self, attempt: &Attempt, now: Duration) {
        let lasted = now.saturating_sub(attempt.dispatched_at);
        let has_outlasted =
            |record: &Record| record.strikes.iter().all(|strike| lasted > strike.survived);
        if self.records.get(&attempt.key).is_some_and(has_outlasted) {
            self.record_completion(attempt);
        }
    }

    pub(crate) fn release(&mut self, attempt: &Attempt) {
        self.isolations.retain(|other| !other.is_of(attempt));

        // The request may be routed again without a new strike, as after a preemption.
        if let Some(record) = self.records.get_mut(&attempt.key)
            && attempt.dispatched_at >= record.last_strike_at()
        {
            record.has_progressed |= attempt.has_progressed(self.reviewed_at);
        }
    }

    /// Confirms or drops strikes, and returns the requests that have now entered quarantine.
    pub(crate) fn review(&mut self, catalog: &Catalog, now: Duration) -> Vec<QuarantinedRequest> {
        self.deaths.observe(catalog, now);
        self.reviewed_at = now;

        let is_current = |record: &Record| now < record.last_strike_at() + QUARANTINE_DURATION;
        self.quarantine.retain(|_, record| is_current(record));
        if self.records.is_empty() {
            return Vec::new();
        }

        for record in self.records.values_mut() {
            record.strikes.retain_mut(|strike| {
                if now >= strike.at + CONFIRMATION_TIMEOUT {
                    return strike.is_confirmed;
                }
                let has_died = self
                    .deaths
                    .has_died(&strike.engine, strike.at - strike.survived);
                strike.is_confirmed = has_died == Some(true);
                has_died.is_some()
            });
        }

        let is_poison = |record: &Record| {
            record.has_enough_strikes() && record.strikes.iter().all(|strike| strike.is_confirmed)
        };
        let found = extract_if(&mut self.records, |_, record| is_poison(record));

        // The deaths that a poison request explains say nothing about the other requests.
        let explained = found.iter().flat_map(|(_, record)| &record.strikes);
        let explained: Vec<_> = explained.map(|strike| &strike.engine).collect();
        self.records.retain(|_, record| {
            let strikes = &mut record.strikes;
            strikes.retain(|strike| !explained.contains(&&strike.engine));
            !strikes.is_empty() && is_current(record)
        });

        let described = found.iter().map(|(key, record)| describe(key, record, now));
        let described = described.collect();
        self.quarantine.extend(found);
        described
    }

    pub(crate) fn quarantined(&self, now: Duration) -> impl Iterator<Item = QuarantinedRequest> {
        let entries = self.quarantine.iter();
        entries.map(move |(key, record)| describe(key, record, now))
    }

    /// Ends the quarantine of one fingerprint or of all, and returns the requests.
    pub(crate) fn clear(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<QuarantinedRequest> {
        let matches = |key: &RequestKey| fingerprint.is_none_or(|other| other == key.fingerprint);
        let cleared = extract_if(&mut self.quarantine, |key, _| matches(key));
        cleared
            .into_iter()
            .map(|(key, record)| describe(&key, &record, now))
            .collect()
    }

    fn suspect(&self, key: &RequestKey) -> Option<&Record> {
        let record = self.records.get(key);
        record.filter(|record| record.is_suspect())
    }
}

fn extract_if(
    records: &mut BTreeMap<RequestKey, Record>,
    matches: impl Fn(&RequestKey, &Record) -> bool,
) -> Vec<(RequestKey, Record)> {
    let found = records.iter().filter(|(key, record)| matches(key, record));
    let keys: Vec<_> = found.map(|(key, _)| key.clone()).collect();
    keys.iter()
        .filter_map(|key| records.remove_entry(key))
        .collect()
}

fn time_in_quarantine(record: &Record, now: Duration) -> Duration {
    (record.last_strike_at() + QUARANTINE_DURATION).saturating_sub(now)
}

fn describe(key: &RequestKey, record: &Record, now: Duration) -> QuarantinedRequest {
    let strikes = record.strikes.iter();
    QuarantinedRequest {
        fingerprint: key.fingerprint.to_string(),
        tenant: key.tenant.to_string(),
        model: record.model.clone(),
        request: record.request,
        workers: strikes.map(|strike| strike.engine.worker.clone()).collect(),
        expires_in_secs: time_in_quarantine(record, now).as_secs(),
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    const RUNNING: CatalogEngine = CatalogEngine {
        epoch: 1,
        is_down: false,
        is_in_process: false,
    };
    const DOWN: CatalogEngine = CatalogEngine {
        is_down: true,
        ..RUNNING
    };
    const RESTARTED: CatalogEngine = CatalogEngine {
        epoch: 2,
        ..RUNNING
    };
    const IN_PROCESS: CatalogEngine = CatalogEngine {
        is_in_process: true,
        ..RUNNING
    };

    /// A node with five engines in one state, or no node.
    fn catalog(state: Option<CatalogEngine>) -> Catalog {
        let entry = |run: EngineRun| Some(((run.worker, run.incarnation), state?));
        Catalog {
            nodes: state
                .iter()
                .map(|_| (engine(0).worker.node, Incarnation(1)))
                .collect(),
            engines: (0..5).map(engine).filter_map(entry).collect(),
            ..Catalog::default()
        }
    }

    fn tracker(state: CatalogEngine) -> PoisonTracker {
        let mut tracker = PoisonTracker::default();
        tracker.review(&catalog(Some(state)), Duration::ZERO);
        tracker
    }

    fn engine(index: u16) -> EngineRun {
        let node = NodeId::new("n").unwrap();
        EngineRun {
            worker: WorkerId { node, index },
            incarnation: Incarnation(1),
        }
    }

    fn attempt(index: u16) -> Attempt {
        Attempt {
            key: RequestKey {
                tenant: "".into(),
                fingerprint: Fingerprint(7),
            },
            request: RequestId(1),
            engine: engine(index),
            source: None,
            is_resumed: false,
            dispatched_at: Duration::from_secs(10 * u64::from(index)),
            first_token_at: None,
        }
    }

    #[test]
    fn request_is_blamed_only_for_a_death_that_it_could_have_caused() {
        let model = ModelId::new("m").unwrap();
        let secs = Duration::from_secs;
        for (before, after, is_blamed) in [
            (RUNNING, [Some(RUNNING); 2], false),
            (RUNNING, [Some(DOWN), Some(RUNNING)], true),
            (RUNNING, [Some(RESTARTED); 2], true),
            (RUNNING, [None; 2], false),
            (RUNNING, [Some(DOWN), None], false),
            (IN_PROCESS, [None; 2], true),
        ] {
            // The client's report may arrive before or after the catalog changes.
            for reported_at in [1, 2] {
                let mut tracker = tracker(before);
                for (at, state) in [(1, after[0]), (2, after[1]), (10, after[1])] {
                    if at == reported_at {
                        tracker.record_loss(&attempt(0), FailureKind::EngineLost, &model, secs(at));
                    }
                    tracker.review(&catalog(state), secs(at));
                }

                assert_eq!(tracker.records.len(), usize::from(is_blamed), "{after:?}");
            }
        }
    }

    #[test]
    fn worker_that_leaves_a_living_node_has_died() {
        let mut deaths = tracker(RUNNING).deaths;
        let mut without_workers = catalog(Some(RUNNING));
        without_workers.engines.clear();

        deaths.observe(&without_workers, Duration::from_secs(1));

        assert_eq!(deaths.has_died(&engine(0), Duration::ZERO), Some(true));
    }

    #[test]
    fn suspect_that_made_progress_is_not_isolated_again() {
        let mut tracker = tracker(DOWN);
        let model = ModelId::new("m").unwrap();
        for lost in [attempt(1), attempt(2)] {
            let now = lost.dispatched_at + Duration::from_secs(1);
            tracker.record_loss(&lost, FailureKind::EngineLost, &model, now);
            tracker.review(&catalog(Some(DOWN)), now);
        }
        let mut retry = attempt(3);
        retry.first_token_at = Some(retry.dispatched_at);
        let now = retry.dispatched_at + HARMLESS_OUTPUT_TIME;
        tracker.review(&catalog(Some(RUNNING)), now);
        assert_ne!(tracker.verdict(&retry.key, now), Verdict::Allow);

        tracker.release(&retry);

        assert_eq!(tracker.verdict(&retry.key, now), Verdict::Allow);
    }

    #[test]
    fn suspect_that_stops_early_is_cleared_if_it_outlasted_its_crashes() {
        let mut tracker = tracker(RUNNING);
        let model = ModelId::new("m").unwrap();
        let after = |attempt: &Attempt, secs| attempt.dispatched_at + Duration::from_secs(secs);
        for lost in [attempt(1), attempt(2)] {
            tracker.record_loss(&lost, FailureKind::EngineLost, &model, after(&lost, 2));
        }
        let retry = attempt(3);

        tracker.record_early_stop(&retry, after(&retry, 1));
        assert!(tracker.suspect(&retry.key).is_some());

        tracker.record_early_stop(&retry, after(&retry, 3));
        assert!(tracker.suspect(&retry.key).is_none());
    }

    #[test]
    fn request_that_crashes_prefill_workers_is_quarantined() {
        let mut tracker = tracker(RUNNING);
        let mut found = Vec::new();

        for index in 1..=4 {
            assert_eq!(found, []);
            let now = Duration::from_secs(index.into());
            let attempt = Attempt {
                source: Some(engine(index)),
                is_resumed: index > 1,
                dispatched_at: now,
                ..attempt(0)
            };
            let model = ModelId::new("m").unwrap();
            tracker.record_dispatch(&attempt);
            tracker.record_loss(&attempt, FailureKind::PrefillLost, &model, now);
            tracker.release(&attempt);
            found = tracker.review(&catalog(Some(DOWN)), now + Duration::from_millis(1));
        }

        assert_eq!(
            found[0].workers,
            [1, 2, 3, 4].map(|index| engine(index).worker)
        );
    }
}
