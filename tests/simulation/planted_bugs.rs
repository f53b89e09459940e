//! Shows that the invariants can fail. `planted-bugs.patch` adds bugs to the product, each of which
//! is active only with its environment variable.

use std::future::ready;

use futures::StreamExt;

use crate::history::Invariant;
use crate::runner::run_seeds;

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
    ("WORKER_SKIPS_AUDIT", Invariant::IndexConverges),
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
    (
        "BATCH_FORGETS_DONE_LINES",
        Invariant::BatchLinesHaveOneResult,
    ),
    ("SDK_IGNORES_FAILED_SAVE", Invariant::SavesHold),
    ("SDK_FORGETS_REMINDERS", Invariant::RemindersFire),
];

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
