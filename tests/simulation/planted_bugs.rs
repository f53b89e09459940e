//! Shows that the invariants can fail. `planted-bugs.patch` adds bugs to the product, each of which
//! is active only with its environment variable.

use std::future::ready;

use futures::StreamExt;

use crate::history::Invariant;
use crate::runner::run_seeds;
use crate::scenarios::harness::run_scenario;

const MAX_SEEDS: u64 = 500;

/// Each bug, with the invariant that must detect it.
const BUGS: &[(&str, Invariant)] = &[
    ("GATEWAY_IGNORES_DEADLINE", Invariant::RequestsEnd),
    ("GATEWAY_LEAKS_PERMIT", Invariant::ResourcesAreReleased),
    ("GATEWAY_SPLICES_WEIGHTS", Invariant::AnswersMatch),
    (
        "GATEWAY_CLOSES_LISTENER_EARLY",
        Invariant::OrdinaryChangesFailNothing,
    ),
    ("GATEWAY_MISCOUNTS_USAGE", Invariant::UsageIsExact),
    ("GATEWAY_SHARES_CACHES", Invariant::TenantsAreIsolated),
    (
        "RECOVERY_SKIPS_RETRY",
        Invariant::OrdinaryChangesFailNothing,
    ),
    (
        "RECOVERY_NEEDS_A_ROUTER",
        Invariant::OrdinaryChangesFailNothing,
    ),
    (
        "RECOVERY_IGNORES_DRAINING_WORKER",
        Invariant::OrdinaryChangesFailNothing,
    ),
    (
        "RECOVERY_SKIPS_FAILOVER",
        Invariant::OneWorkerFaultFailsNoChat,
    ),
    (
        "RECOVERY_FAILS_INTERRUPTED_REQUEST",
        Invariant::OrdinaryChangesFailNothing,
    ),
    (
        "RECOVERY_FAILS_WITH_MIGRATION",
        Invariant::OrdinaryChangesFailNothing,
    ),
    (
        "RECOVERY_LOSES_OUTPUT_IN_MIGRATION",
        Invariant::AnswersMatch,
    ),
    (
        "RECOVERY_LOSES_OUTPUT_IN_PREEMPTION",
        Invariant::AnswersMatch,
    ),
    ("RECOVERY_HIDES_RESTART", Invariant::AnswersMatch),
    ("STORE_IGNORES_TENANT", Invariant::TenantsAreIsolated),
    ("FENCE_KEEPS_REQUESTS", Invariant::AnswersMatch),
    ("SEQUENCER_IGNORES_GAP", Invariant::IndexConverges),
    ("CONNECTOR_LOADS_TOO_FEW_BLOCKS", Invariant::AnswersMatch),
    ("CONNECTOR_LEAKS_BLOCKS", Invariant::ResourcesAreReleased),
    ("SGLANG_DECODER_DROPS_TOKENS", Invariant::AnswersMatch),
    ("HASH_OMITS_MEDIA_DIGEST", Invariant::AnswersMatch),
    ("ROUTER_FORGETS_TENANTS", Invariant::OtherTenantsAreServed),
    ("ROUTER_LEAKS_RESERVATION", Invariant::ResourcesAreReleased),
    ("WORKER_REPEATS_TOKEN", Invariant::AnswersMatch),
    ("WORKER_LEAKS_BLOCKS", Invariant::ResourcesAreReleased),
    ("WORKER_LEAKS_LEASE", Invariant::ResourcesAreReleased),
    ("WORKER_SKIPS_CHECKSUMS", Invariant::AnswersMatch),
    ("WORKER_UNLOADS_BUSY_ADAPTER", Invariant::AnswersMatch),
    (
        "WRITER_IGNORES_FAILED_SAVE",
        Invariant::AcknowledgedChangesHold,
    ),
    ("WRITER_COMPLETES_ABORTED_UPDATE", Invariant::AbortsHold),
    ("REPLICA_SKIPS_SAVE", Invariant::VersionsNeverGoBack),
    ("REPLICA_IGNORES_REPLACEMENT", Invariant::AnswersMatch),
    ("STORE_DELETES_WITHOUT_QUORUM", Invariant::DeletionsHold),
    ("STORE_LOSES_WRITE", Invariant::StoredResponsesHold),
    ("SDK_IGNORES_FAILED_SAVE", Invariant::SavesHold),
    ("SDK_FORGETS_REMINDERS", Invariant::RemindersFire),
];

/// The bugs in code that few seeds reach, each with the scenario that must detect it.
const RARE_BUGS: &[(&str, &str)] = &[
    (
        "RECOVERY_SKIPS_BACKOFF",
        "recovery::stream_waits_for_the_only_worker_to_restart",
    ),
    (
        "RECOVERY_SKIPS_RECONNECTION",
        "recovery::request_waits_for_the_only_worker_to_reconnect",
    ),
    (
        "RECOVERY_DROPS_QUEUED_REQUEST",
        "recovery::queued_requests_return_to_a_restarted_shard",
    ),
    (
        "RECOVERY_CONTINUES_ENDED_CHOICE",
        "recovery::failover_continues_only_the_choices_that_have_not_ended",
    ),
    (
        "RECOVERY_SKIPS_SECOND_OPINION",
        "recovery::request_that_one_engine_calls_invalid_is_served_by_another",
    ),
    (
        "RECOVERY_IGNORES_STALL",
        "engine_pauses::requests_leave_a_paused_worker_for_another_until_it_resumes",
    ),
    (
        "RECOVERY_FAILS_IN_PAUSE",
        "weight_updates::first_worker_to_resume_does_not_get_every_rollout",
    ),
    (
        "RECOVERY_IGNORES_OTHERS_RESUMING",
        "weight_updates::first_worker_to_resume_does_not_get_every_rollout",
    ),
    (
        "RECOVERY_REFUSES_NEW_WEIGHTS",
        "weight_updates::update_does_not_wait_for_rollouts_that_may_continue_across_weights",
    ),
    (
        "RECOVERY_STAYS_IN_QUEUE",
        "shared_devices::busy_models_alternate_and_survive_the_death_of_the_awake_one",
    ),
    (
        "WORKER_SKIPS_AUDIT",
        "partial_failures::index_is_repaired_without_a_snapshot_after_incorrect_kv_events",
    ),
    (
        "BATCH_FORGETS_DONE_LINES",
        "recovery::batch_does_not_repeat_its_results_after_its_gateway_crashes",
    ),
];

#[tokio::test]
#[ignore = "needs the patch; run `make simulate-bugs`"]
async fn every_rare_bug_is_detected_by_its_scenario() {
    let mut missed = Vec::new();
    for (bug, scenario) in RARE_BUGS {
        let test = format!("scenarios::{scenario}");
        // A misspelled scenario would also fail with the bug.
        assert_eq!(run_scenario(&test, None).await.violation, None, "{test}");

        let variable = format!("PLANTED_{bug}");
        let violation = run_scenario(&test, Some(&variable)).await.violation;
        // A process that hangs or dies has detected nothing.
        match violation.filter(|text| !text.starts_with("the process")) {
            Some(violation) => println!("{bug}: {violation}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "no scenario detected {missed:?}");
}

#[tokio::test]
#[ignore = "needs the patch; run `make simulate-bugs`"]
async fn every_planted_bug_is_detected() {
    let mut missed = Vec::new();
    for (bug, invariant) in BUGS {
        let expected = format!("{invariant:?}");
        let mut detections = run_seeds(MAX_SEEDS, Some(bug)).filter_map(|(seed, report)| {
            let violation = report.violation.filter(|text| text.starts_with(&expected));
            ready(violation.map(|violation| (seed, violation)))
        });

        match detections.next().await {
            Some((seed, violation)) => println!("{bug}: seed {seed}: {violation}"),
            None => missed.push(bug),
        }
    }
    assert!(missed.is_empty(), "no seed detected {missed:?}");
}
