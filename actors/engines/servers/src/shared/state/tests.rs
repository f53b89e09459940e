//! Tests of which requests a change ends, and of what identifies weights.

use std::time::Duration;

use serde_json::json;
use starling_kv_connector::{AdapterLoad, ModelReport};

use super::provenance::{Provenance, WeightInfo};
use super::*;

fn report(epoch: u64, adapter_serial: u64) -> Option<Arc<StateReport>> {
    let mut report = StateReport::default();
    report.model.epoch = epoch;
    let load = AdapterLoad {
        serial: adapter_serial,
        ..AdapterLoad::default()
    };
    report.adapters.insert("law".to_owned(), load);
    Some(Arc::new(report))
}

fn state(weights: &str, report: Option<Arc<StateReport>>, now: Instant) -> ServerState {
    ServerState {
        weights: weights.to_owned(),
        report,
        confirmed_at: Some(now),
        ..ServerState::default()
    }
}

fn serving(report: Option<Arc<StateReport>>, now: Instant) -> StateTracker {
    let mut tracker = StateTracker::default();
    tracker.apply_report(report.clone(), None);
    tracker.apply_state(state("old", report, now), now);
    assert_eq!(tracker.check_serving(), Ok(()));
    tracker
}

fn outcome(change: &Change, adapter: Option<&str>, last_token_at: Option<Instant>) -> &'static str {
    match change.error_for(adapter, last_token_at) {
        None => "continues",
        Some(SequenceError::Interrupted(_)) => "fails over",
        Some(_) => "fails",
    }
}

#[test]
fn reported_weights_get_no_request_until_they_are_identified() {
    let now = Instant::now();
    let mut tracker = serving(report(0, 1), now);

    let change = tracker.apply_report(report(7, 1), Some(now));
    assert_eq!(outcome(&change, None, Some(now)), "fails over");

    // This health check began before the report.
    tracker.apply_state(state("old", report(0, 1), now), now);
    assert_eq!(tracker.check_serving(), Err(UnavailableError::Updating));

    tracker.apply_state(state("old", report(7, 1), now), now);
    assert_eq!(tracker.check_serving(), Ok(()));
    assert_eq!(tracker.cache_epoch(None), Some(7));
}

#[test]
fn output_that_may_be_from_new_weights_never_fails_over() {
    let now = Instant::now();
    let later = now + Duration::from_secs(1);

    let polled = serving(None, now).apply_state(state("new", None, later), later);
    assert_eq!(outcome(&polled, None, Some(now)), "fails over");

    let reported_late = serving(report(0, 1), now).apply_report(report(7, 1), None);
    for change in [polled, reported_late] {
        assert_eq!(outcome(&change, None, Some(later)), "fails");
        assert_eq!(outcome(&change, None, None), "fails over");
    }
}

#[test]
fn adapter_load_affects_only_that_adapter() {
    let now = Instant::now();
    let mut tracker = serving(report(0, 1), now);

    let change = tracker.apply_report(report(0, 2), Some(now));

    assert_eq!(outcome(&change, Some("law"), Some(now)), "fails over");
    assert_eq!(outcome(&change, Some("poems"), Some(now)), "continues");
    assert_eq!(outcome(&change, None, None), "continues");
    assert!(tracker.is_adapter_stale("law") && !tracker.is_adapter_stale("poems"));
    assert_eq!(tracker.check_serving(), Ok(()));
}

#[test]
fn declared_version_shares_blocks_only_within_a_named_run() {
    let model = ModelReport {
        epoch: 7,
        version: Some("step-1".to_owned()),
        ..ModelReport::default()
    };
    let provenance = |has_revision| Provenance::from_report(&model, None, has_revision);

    assert_eq!(provenance(false), Provenance::Unknown(7));
    assert!(matches!(provenance(true), Provenance::Declared { .. }));
}

fn weight_load(record: &str) -> provenance::WeightLoad {
    provenance::WeightLoad {
        record: record.to_owned(),
        is_from_disk: record.contains("disk"),
    }
}

#[test]
fn version_does_not_cover_an_update_that_followed_it() {
    let info = |load: &str| WeightInfo {
        path: Some("/model".to_owned()),
        version: Some("step-1".to_owned()),
        loads: vec![weight_load(load)],
    };
    let first = info("{source=\"tensor\"} 0.31");
    let after_first = |load| Provenance::from_api(&info(load), Some(&first));

    let declared = Provenance::from_api(&first, Some(&WeightInfo::default()));
    assert!(matches!(declared, Provenance::Declared { .. }));
    assert!(matches!(
        after_first("{source=\"tensor\"} 0.32"),
        Provenance::Unknown(_)
    ));
    assert!(matches!(
        after_first("{source=\"disk\"} 2.5"),
        Provenance::Checkpoint { .. }
    ));
}

#[test]
fn weights_are_unknown_after_unseen_or_possibly_failed_loads() {
    let trained = WeightInfo {
        version: Some("step-1".to_owned()),
        loads: vec![weight_load("{source=\"tensor\"} 0.31")],
        ..WeightInfo::default()
    };
    let mut failed = trained.clone();
    failed.loads.push(weight_load("{source=\"disk\"} 0.01"));

    for (info, previous) in [(&trained, None), (&failed, Some(&trained))] {
        assert!(matches!(
            Provenance::from_api(info, previous),
            Provenance::Unknown(_)
        ));
    }
}

#[test]
fn configuration_ignores_spelling_defaults_and_hardware() {
    let digest = |settings| configuration::digest(&settings);
    let reported = digest(json!({"dtype": "torch.float32", "hf_overrides": {"a": 1, "b": 2}}));
    let with_overrides = |text| digest(json!({"dtype": "float32", "hf_overrides": text}));

    assert_eq!(with_overrides(r#"{"b": 2, "a": 1}"#), reported);
    assert_ne!(with_overrides(r#"{"b": 3, "a": 1}"#), reported);
    assert_eq!(
        digest(json!({"dtype": "auto", "hf_overrides": {}, "tp_size": 2})),
        ""
    );
}

#[test]
fn weights_of_a_failed_load_get_no_request() {
    let now = Instant::now();
    let mut tracker = serving(report(0, 1), now);

    let failure = UnavailableError::Unhealthy(LOAD_FAILED.to_owned());
    for (has_failed, expected) in [(true, Err(failure)), (false, Ok(()))] {
        let mut report = StateReport::default();
        report.model.has_failed = has_failed;
        let report = Some(Arc::new(report));
        tracker.apply_report(report.clone(), Some(now));
        tracker.apply_state(state("unidentified", report, now), now);
        assert_eq!(tracker.check_serving(), expected);

        let polled = ServerState {
            has_failed_load: has_failed,
            ..state("old", None, now)
        };
        let mut without_connector = serving(None, now);
        without_connector.apply_state(polled, now);
        assert_eq!(without_connector.check_serving(), expected);
    }
}
