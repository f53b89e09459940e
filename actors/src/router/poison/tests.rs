//! The crash rule, event by event. The router's scenarios cover it on whole fleets.

use starling_ids::{Incarnation, ModelId, NodeId, RequestId};
use starling_protocol::health::RequestShape;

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
        trust: Default::default(),
        is_rendering: false,
        first_token_at: None,
        stage: Stage::Dispatched,
    }
}

fn is_suspect(tracker: &PoisonTracker, attempt: &Attempt) -> bool {
    let verdict = tracker.request_verdict(&attempt.key, attempt.dispatched_at);
    matches!(verdict, RequestVerdict::Suspect(_))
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

            assert_eq!(
                tracker.requests.num_records(),
                usize::from(is_blamed),
                "{after:?}"
            );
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
    for lost in [attempt(1), attempt(2)] {
        let now = lost.dispatched_at + Duration::from_secs(1);
        tracker.record_loss(&lost, FailureKind::EngineLost, now);
        tracker.review(&catalog(Some(DOWN)), now);
    }
    let mut retry = attempt(3);
    let now = retry.dispatched_at;
    tracker.record_output(&mut retry, Stage::Decoding, now);
    assert_ne!(
        tracker.request_verdict(&retry.key, now),
        RequestVerdict::Allow
    );

    tracker.record_output(&mut retry, Stage::Sustained, now);

    assert_eq!(
        tracker.request_verdict(&retry.key, now),
        RequestVerdict::Allow
    );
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
    assert!(is_suspect(&tracker, &retry));

    tracker.record_early_stop(&retry, after(&retry, 3));
    assert!(!is_suspect(&tracker, &retry));
}

#[test]
fn request_that_crashes_prefill_workers_is_quarantined() {
    let mut tracker = tracker(RUNNING);
    let mut found = Vec::new();

    for index in 1..=4 {
        assert_eq!(found, []);
        let now = Duration::from_secs(index.into());
        let mut attempt = Attempt {
            source: Some(engine(index)),
            is_resumed: index > 1,
            dispatched_at: now,
            ..attempt(0)
        };
        tracker.record_dispatch(&mut attempt);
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

    assert_eq!(tracker.requests.num_records(), 1);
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

    assert!(is_suspect(&tracker, &failover));
}
