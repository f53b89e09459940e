//! Finds poison requests, which crash the engines that run them, and quarantines them.
//!
//! Every request that an engine was running when it failed gets a *strike*, recorded by tenant and
//! fingerprint so that it outlives the request and applies to retries through any gateway. One
//! strike changes nothing: failover must stay fast. A request with two is a *suspect*. It is retried
//! on a worker that runs no other suspect, so that the next crash identifies it. It is quarantined
//! if that engine dies too, or after a fourth death if it could not be isolated. While workers have
//! room, a suspect is also kept apart from other tenants with crashes, whose next crash would give it
//! a third strike.
//!
//! A broken stream is not yet a death. A strike is dropped unless service discovery shows that the
//! engine died while its node lived, or that an in-process engine vanished with its node. Engines
//! that are killed one after another also strike the long streams that fail over along the way, so
//! a strike that ends a long run of output counts for less, and does not delay the stream.
//!
//! That bounds what one request can crash. The `tenants` module bounds what one tenant can.

mod attempt;
mod canaries;
mod confinement;
mod deaths;
mod losses;
mod shapes;
mod tenants;

use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) use attempt::{Attempt, RequestKey, Stage, TenantKey};
pub(crate) use deaths::EngineRun;
pub use deaths::QUARANTINE_DURATION;
use deaths::{EngineDeaths, Loss};
use starling_ids::{RequestId, WorkerId};
use starling_protocol::health::{Fingerprint, QuarantineEntry, QuarantinedRequest};
use starling_protocol::routing::FailureKind;
pub(crate) use tenants::TenantVerdict;
use tenants::Tenants;

use crate::catalog::snapshot::Catalog;

const SUSPECT_STRIKES: usize = 2;
/// Strikes that identify a poison request if it was isolated for the last one. Otherwise it takes
/// one more.
const ISOLATED_STRIKES: usize = SUSPECT_STRIKES + 1;

/// How long a suspect waits for a worker of its own before it shares one.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A suspect has its worker to itself for this long, plus twice as long as its last attempt took to
/// fail.
const MIN_ISOLATION: Duration = Duration::from_millis(500);
/// Further requests get no strikes until older ones expire. Clients still limit their failovers.
const MAX_TRACKED_REQUESTS: usize = 16_384;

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
    /// The request, or one with the same constraint, is in quarantine.
    Quarantined {
        fingerprint: Fingerprint,
        time_left: Duration,
    },
}

#[derive(Debug, Clone)]
struct Strike {
    loss: Loss,
    was_isolated: bool,
    /// Whether a resumed attempt reached [`Stage::Sustained`]. A request that crashes engines at some
    /// length does so right away when it is resumed.
    seemed_harmless: bool,
}

#[derive(Debug)]
struct Record {
    request: RequestId,
    /// Oldest first, and never empty.
    strikes: Vec<Strike>,
    /// Whether the latest attempt reached [`Stage::Sustained`].
    has_progressed: bool,
}

impl Record {
    fn last_strike_at(&self) -> Duration {
        self.strikes
            .last()
            .map_or(Duration::ZERO, |last| last.loss.at)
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
    tenants: Tenants,
}

impl PoisonTracker {
    pub(crate) fn verdict(&self, key: &RequestKey, now: Duration) -> Verdict {
        if let Some((convicted, record)) = self.find_in_quarantine(key) {
            return Verdict::Quarantined {
                fingerprint: convicted.fingerprint,
                time_left: time_in_quarantine(record, now),
            };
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

        let isolating = active.map(|other| &other.worker);
        let occupied = isolating.chain(self.risky_workers(key));
        Verdict::Isolate {
            occupied: occupied.cloned().collect(),
            may_share: now >= record.last_strike_at() + ISOLATION_TIMEOUT,
        }
    }

    /// A constraint that has never worked is the likely cause, so other prompts with it are refused too.
    fn find_in_quarantine(&self, key: &RequestKey) -> Option<(&RequestKey, &Record)> {
        let is_alike = |other: &RequestKey| other.tenant == key.tenant && other.shape == key.shape;
        self.quarantine.get_key_value(key).or_else(|| {
            let is_untested = key.shape.constraint.is_some() && !self.tenants.knows_shape(key);
            let mut entries = self.quarantine.iter().take_while(|_| is_untested);
            entries.find(|(other, _)| is_alike(other))
        })
    }

    /// Returns where a request may run if its tenant shares the cluster with others.
    pub(crate) fn tenant_verdict(&self, key: &RequestKey, now: Duration) -> TenantVerdict {
        self.tenants.verdict(key, now)
    }

    /// Iterates over the workers on which other tenants may crash engines again.
    pub(crate) fn risky_workers(&self, key: &RequestKey) -> impl Iterator<Item = &WorkerId> {
        self.tenants.workers_of_others(&key.tenant)
    }

    /// Iterates over the workers whose crashes count against other confined tenants.
    pub(crate) fn crashed_workers(&self, key: &RequestKey) -> impl Iterator<Item = &WorkerId> {
        self.tenants.crashes_of_others(&key.tenant)
    }

    /// Iterates over the workers on which suspects of other tenants are isolated.
    pub(crate) fn workers_of_other_tenants_suspects(
        &self,
        tenant: &TenantKey,
        now: Duration,
    ) -> impl Iterator<Item = &WorkerId> {
        let active = self.isolations.iter().filter(move |it| now < it.until);
        let others = active.filter(move |it| it.key.tenant != *tenant);
        others.map(|it| &it.worker)
    }

    /// Returns whether any crash counts against `tenant`.
    pub(crate) fn has_crashes(&self, tenant: &TenantKey) -> bool {
        self.tenants.has_crashes(tenant)
    }

    /// Records that a request has been queued because of [`TenantVerdict::Canary`].
    pub(crate) fn record_wait(&mut self, tenant: &TenantKey) {
        self.tenants.record_wait(tenant);
    }

    pub(crate) fn record_dispatch(&mut self, attempt: &Attempt) {
        self.tenants.record_dispatch(attempt);

        let record = self.suspect(&attempt.key);
        let Some(last) = record.and_then(|record| record.strikes.last()) else {
            return;
        };
        let now = attempt.dispatched_at;
        let until = now + MIN_ISOLATION + 2 * last.loss.survived();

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

    /// Records that an attempt is [`Stage::Decoding`] or [`Stage::Sustained`].
    pub(crate) fn record_output(&mut self, attempt: &Attempt) {
        self.tenants.record_success(attempt, attempt.stage);

        // The request may be routed again without a new strike, as after a preemption.
        if let Some(record) = self.records.get_mut(&attempt.key)
            && attempt.dispatched_at >= record.last_strike_at()
        {
            record.has_progressed |= attempt.stage == Stage::Sustained;
        }
    }

    /// Records that an engine failed while it ran a request.
    pub(crate) fn record_loss(&mut self, attempt: &Attempt, kind: FailureKind, now: Duration) {
        let source = attempt
            .source
            .as_ref()
            .filter(|_| kind == FailureKind::PrefillLost);
        let engine = source.unwrap_or(&attempt.engine);
        let Some(loss) = self
            .deaths
            .describe_loss(engine, attempt.dispatched_at, now)
        else {
            return;
        };
        self.tenants
            .record_loss(attempt, loss.clone(), source.is_some());

        let is_full = self.records.len() + self.quarantine.len() >= MAX_TRACKED_REQUESTS;
        if is_full && !self.records.contains_key(&attempt.key) {
            return;
        }
        let record = self.records.entry(attempt.key.clone()).or_insert(Record {
            request: attempt.request,
            strikes: Vec::new(),
            has_progressed: false,
        });

        // Copies of a request that ran at the same time are one strike: engines that die together
        // have another cause. An overloaded router may route a failover before it sees the loss.
        let is_failover = attempt.is_resumed && attempt.request == record.request;
        let is_later = is_failover || attempt.dispatched_at >= record.last_strike_at();
        if is_later {
            let is_alone = |other: &Isolation| other.is_of(attempt) && !other.is_shared;
            record.has_progressed = attempt.stage == Stage::Sustained;
            record.request = attempt.request;
            record.strikes.push(Strike {
                loss,
                // Suspects may share a prefill worker.
                was_isolated: source.is_none() && self.isolations.iter().any(is_alone),
                seemed_harmless: attempt.is_resumed && record.has_progressed,
            });
        }
    }

    /// Clears a request that an engine has completed. After several strikes it must have run from its
    /// start, because a resumed attempt may have skipped the part that crashes engines.
    pub(crate) fn record_completion(&mut self, attempt: &Attempt) {
        self.tenants.record_success(attempt, Stage::Ended);
        self.clear_strikes(attempt);
    }

    /// Records a completion that ran no model, and so proves nothing about the engine or the tenant.
    pub(crate) fn record_rendering(&mut self, attempt: &Attempt) {
        self.tenants.record_rendering(attempt);
        self.clear_strikes(attempt);
    }

    fn clear_strikes(&mut self, attempt: &Attempt) {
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
            |record: &Record| (record.strikes.iter()).all(|strike| lasted > strike.loss.survived());
        let is_cleared = self.records.get(&attempt.key).is_some_and(has_outlasted);
        if is_cleared {
            self.clear_strikes(attempt);
        }

        // A slow prefill outlasts a crash too, so leaving after one must not clear the tenant.
        let is_proven = is_cleared && attempt.stage >= Stage::Decoding;
        let stage = if is_proven {
            Stage::Ended
        } else {
            Stage::Decoding
        };
        self.tenants.record_success(attempt, stage);
    }

    pub(crate) fn release(&mut self, attempt: &Attempt, now: Duration) {
        self.isolations.retain(|other| !other.is_of(attempt));
        self.tenants.release(attempt, &self.deaths, now);
    }

    /// Returns whether [`Self::review`] must run before the next request is routed.
    pub(crate) fn needs_review(&self) -> bool {
        self.tenants.needs_review
    }

    /// Confirms or drops strikes, and returns what has now entered quarantine.
    pub(crate) fn review(&mut self, catalog: &Catalog, now: Duration) -> Vec<QuarantineEntry> {
        self.deaths.observe(catalog, now);

        let requests = self.convict_requests(now).into_iter();
        let tenants = self.tenants.review(catalog, &self.deaths, now).into_iter();
        (requests.map(QuarantineEntry::Request))
            .chain(tenants.map(QuarantineEntry::Tenant))
            .collect()
    }

    fn convict_requests(&mut self, now: Duration) -> Vec<QuarantinedRequest> {
        let is_current = |record: &Record| now < record.last_strike_at() + QUARANTINE_DURATION;
        self.quarantine.retain(|_, record| is_current(record));

        for record in self.records.values_mut() {
            let strikes = &mut record.strikes;
            strikes.retain_mut(|strike| strike.loss.review(&self.deaths, now));
        }

        let is_confirmed = |strike: &Strike| strike.loss.confirmed_at.is_some();
        let found = extract_if(&mut self.records, |_, record| {
            record.has_enough_strikes() && record.strikes.iter().all(is_confirmed)
        });

        // The deaths that a poison request explains say nothing about the other requests.
        let explained = found.iter().flat_map(|(_, record)| &record.strikes);
        let explained: Vec<_> = explained.map(|strike| &strike.loss.engine).collect();
        self.records.retain(|_, record| {
            let strikes = &mut record.strikes;
            strikes.retain(|strike| !explained.contains(&&strike.loss.engine));
            !strikes.is_empty() && is_current(record)
        });

        let mut described = Vec::new();
        for (key, record) in found {
            self.tenants.record_quarantine(&key);
            described.push(describe(&key, &record, now));
            self.quarantine.insert(key, record);
        }
        described
    }

    pub(crate) fn quarantined(&self, now: Duration) -> impl Iterator<Item = QuarantineEntry> {
        let requests = self.quarantine.iter();
        let requests = requests.map(move |(key, record)| describe(key, record, now));
        (requests.map(QuarantineEntry::Request))
            .chain(self.tenants.confined(now).map(QuarantineEntry::Tenant))
    }

    /// Ends the quarantine of one fingerprint or of all, and returns the entries.
    pub(crate) fn clear(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<QuarantineEntry> {
        let matches = |key: &RequestKey| fingerprint.is_none_or(|other| other == key.fingerprint);
        let requests = extract_if(&mut self.quarantine, |key, _| matches(key)).into_iter();
        let requests = requests.map(|(key, record)| describe(&key, &record, now));
        let tenants = self.tenants.clear(fingerprint, now).into_iter();
        (requests.map(QuarantineEntry::Request))
            .chain(tenants.map(QuarantineEntry::Tenant))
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
        tenant: key.tenant.name.to_string(),
        model: key.tenant.model.clone(),
        request: record.request,
        workers: strikes
            .map(|strike| strike.loss.engine.worker.clone())
            .collect(),
        expires_in_secs: time_in_quarantine(record, now).as_secs(),
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::{Incarnation, ModelId, NodeId};
    use starling_protocol::health::RequestShape;

    use super::confinement::Evidence;
    use super::losses::Losses;
    use super::*;
    use crate::catalog::snapshot::CatalogEngine;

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
                tenant: TenantKey {
                    name: "".into(),
                    model: ModelId::new("m").unwrap(),
                },
                fingerprint: Fingerprint(7),
                shape: RequestShape::default(),
            },
            request: RequestId(1),
            engine: engine(index),
            source: None,
            is_resumed: false,
            dispatched_at: Duration::from_secs(10 * u64::from(index)),
            has_other_tenants: false,
            first_token_at: None,
            stage: Stage::Dispatched,
        }
    }

    #[test]
    fn request_is_blamed_only_for_a_death_that_it_could_have_caused() {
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
                for (at, state) in [(1, after[0]), (2, after[1]), (20, after[1])] {
                    if at == reported_at {
                        tracker.record_loss(&attempt(0), FailureKind::EngineLost, secs(at));
                    }
                    tracker.review(&catalog(state), secs(at));
                }

                assert_eq!(tracker.records.len(), usize::from(is_blamed), "{after:?}");
            }
        }
    }

    /// Raises a false alarm on a worker, and loses the same request there before each of `catalogs`.
    fn crashes_after_false_alarm(
        before: CatalogEngine,
        catalogs: &[Option<CatalogEngine>],
    ) -> usize {
        let secs = Duration::from_secs;
        let mut deaths = tracker(before).deaths;
        let mut losses = Losses::default();
        let lose = |losses: &mut Losses, deaths: &EngineDeaths, now| {
            let loss = deaths.describe_loss(&engine(0), now - secs(1), now);
            losses.record_loss(&attempt(0), loss.unwrap(), false, Evidence::Present);
        };

        lose(&mut losses, &deaths, secs(1));
        losses.review(&deaths, |_| false, secs(20));

        for (&state, now) in catalogs.iter().zip([30, 40].map(secs)) {
            lose(&mut losses, &deaths, now);
            deaths.observe(&catalog(state), now);
            losses.review(&deaths, |_| state.is_none(), now);
        }
        losses.crashes(&Default::default()).len()
    }

    #[test]
    fn in_process_crash_counts_after_a_false_alarm() {
        assert_eq!(
            crashes_after_false_alarm(IN_PROCESS, &[Some(IN_PROCESS)]),
            0
        );
        assert_eq!(crashes_after_false_alarm(IN_PROCESS, &[None]), 1);
    }

    #[test]
    fn crash_ends_a_false_alarm() {
        assert_eq!(crashes_after_false_alarm(RUNNING, &[Some(RESTARTED); 2]), 1);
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
        for lost in [attempt(1), attempt(2)] {
            let now = lost.dispatched_at + Duration::from_secs(1);
            tracker.record_loss(&lost, FailureKind::EngineLost, now);
            tracker.review(&catalog(Some(DOWN)), now);
        }
        let mut retry = attempt(3);
        let now = retry.dispatched_at;
        retry.stage = Stage::Decoding;
        tracker.record_output(&retry);
        assert_ne!(tracker.verdict(&retry.key, now), Verdict::Allow);

        retry.stage = Stage::Sustained;
        tracker.record_output(&retry);

        assert_eq!(tracker.verdict(&retry.key, now), Verdict::Allow);
    }

    #[test]
    fn suspect_that_stops_early_is_cleared_if_it_outlasted_its_crashes() {
        let mut tracker = tracker(RUNNING);
        let after = |attempt: &Attempt, secs| attempt.dispatched_at + Duration::from_secs(secs);
        for lost in [attempt(1), attempt(2)] {
            tracker.record_loss(&lost, FailureKind::EngineLost, after(&lost, 2));
        }
        let retry = attempt(3);

        tracker.record_early_stop(&retry, after(&retry, 1));
        assert!(tracker.suspect(&retry.key).is_some());

        tracker.record_early_stop(&retry, after(&retry, 3));
        assert!(tracker.suspect(&retry.key).is_none());
    }

    #[test]
    fn tenant_stays_confined_if_its_client_leaves_a_retry_before_it_decodes() {
        let secs = Duration::from_secs;
        for (stage, is_confined) in [(Stage::Dispatched, true), (Stage::Decoding, false)] {
            let mut tracker = tracker(RUNNING);
            let attempt = |index, dispatched_at| Attempt {
                has_other_tenants: true,
                dispatched_at,
                ..attempt(index)
            };
            for lost in [attempt(1, secs(1)), attempt(2, secs(1))] {
                tracker.record_dispatch(&lost);
                tracker.record_loss(&lost, FailureKind::EngineLost, secs(2));
            }
            assert_eq!(tracker.review(&catalog(Some(RESTARTED)), secs(2)).len(), 1);

            let retry = Attempt {
                stage,
                ..attempt(3, secs(3))
            };
            tracker.record_early_stop(&retry, secs(5));
            tracker.review(&catalog(Some(RESTARTED)), secs(5));

            assert_eq!(tracker.quarantined(secs(5)).count() == 1, is_confined);
        }
    }

    #[test]
    fn distrusted_bystander_does_not_end_a_new_confinement() {
        let secs = Duration::from_secs;
        let mut tracker = tracker(RUNNING);
        let crash_two = |tracker: &mut PoisonTracker, name: &str, has_known_shape| {
            let attempts = [2, 3].map(|index| {
                let mut lost = attempt(index);
                lost.key.tenant.name = name.into();
                lost.key.fingerprint = Fingerprint(index.into());
                lost.has_other_tenants = true;
                lost.dispatched_at = secs(1);
                lost
            });
            for lost in &attempts {
                tracker.record_dispatch(lost);
                if has_known_shape {
                    tracker.record_completion(lost);
                }
                tracker.record_loss(lost, FailureKind::EngineLost, secs(2));
            }
            tracker.review(&catalog(Some(RESTARTED)), secs(2));
        };
        let confined = |tracker: &PoisonTracker, now| -> Vec<_> {
            tracker.tenants.confined(now).map(|it| it.tenant).collect()
        };

        crash_two(&mut tracker, "first", true);
        crash_two(&mut tracker, "second", false);
        assert_eq!(confined(&tracker, secs(2)), ["first", "second"]);

        tracker.review(&catalog(Some(RESTARTED)), secs(12));
        assert_eq!(confined(&tracker, secs(12)), ["second"]);
    }

    #[test]
    fn tenant_that_is_confined_again_keeps_its_workers() {
        let secs = Duration::from_secs;
        let mut tracker = tracker(RUNNING);
        let crash = |tracker: &mut PoisonTracker, fingerprint, index| {
            let mut lost = attempt(index);
            lost.key.fingerprint = Fingerprint(fingerprint);
            lost.has_other_tenants = true;
            lost.dispatched_at = secs(1);
            tracker.record_dispatch(&lost);
            tracker.record_loss(&lost, FailureKind::EngineLost, secs(2));
            tracker.review(&catalog(Some(RESTARTED)), secs(2));
            lost
        };
        let key = crash(&mut tracker, 1, 2).key;
        let bystander = crash(&mut tracker, 2, 3);
        let first = tracker.tenants.confined(secs(2)).next().unwrap();

        tracker.record_completion(&bystander);
        tracker.review(&catalog(Some(RESTARTED)), secs(2));
        assert_eq!(
            tracker.tenant_verdict(&key, secs(2)),
            TenantVerdict::Anywhere
        );

        crash(&mut tracker, 3, 1);
        let second = tracker.tenants.confined(secs(2)).next().unwrap();
        assert_eq!(second.confined_to, first.confined_to);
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
            tracker.record_dispatch(&attempt);
            tracker.record_loss(&attempt, FailureKind::PrefillLost, now);
            tracker.release(&attempt, now);
            found = tracker.review(&catalog(Some(DOWN)), now + Duration::from_millis(1));
        }

        let workers = [1, 2, 3, 4].map(|index| engine(index).worker);
        assert!(matches!(&found[..], [QuarantineEntry::Request(it)] if it.workers == workers));
    }

    #[test]
    fn death_that_service_discovery_reports_late_still_counts() {
        let mut tracker = tracker(RUNNING);
        let secs = Duration::from_secs;
        tracker.record_loss(&attempt(0), FailureKind::EngineLost, secs(1));

        tracker.review(&catalog(Some(RUNNING)), secs(10));
        tracker.review(&catalog(Some(RESTARTED)), secs(11));
        tracker.review(&catalog(Some(RESTARTED)), secs(60));

        assert_eq!(tracker.records.len(), 1);
    }

    #[test]
    fn failover_that_overtakes_the_report_of_its_loss_gets_a_strike_of_its_own() {
        let mut tracker = tracker(RUNNING);
        let failover = Attempt {
            is_resumed: true,
            ..attempt(1)
        };
        let late = failover.dispatched_at + Duration::from_secs(1);

        tracker.record_loss(&attempt(0), FailureKind::EngineLost, late);
        tracker.record_loss(&failover, FailureKind::EngineLost, late);

        assert!(tracker.suspect(&failover.key).is_some());
    }
}
