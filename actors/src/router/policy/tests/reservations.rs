//! Tests of reservation accounting.

use super::*;

#[test]
fn reservations_are_released_once_across_worker_restart() {
    let mut fixture = Fixture::new(PolicyName::Starling, 2);
    let decisions: Vec<_> = (0..6)
        .map(|prefix_id| fixture.route(&hashes(prefix_id, 4), &[], None))
        .collect();
    let limits = WorkerLimits {
        max_num_seqs: 8,
        ..WorkerLimits::default()
    };

    // A restarted worker starts without load, and events for its old reservations are ignored.
    fixture
        .router
        .add_worker(&worker(0), Incarnation(2), limits, WorkerHealth::Healthy);
    let slot = fixture
        .router
        .workers()
        .slot(&worker(0))
        .expect("worker is registered");
    assert_eq!(
        (
            fixture.router.workers().requests[slot],
            fixture.router.workers().unreported_tokens[slot]
        ),
        (0, 0)
    );

    for decision in &decisions {
        let was_dropped = decision.worker == worker(0);
        fixture.router.confirm(decision.reservation, 1);
        fixture.router.record_outcome(
            decision.reservation,
            RequestOutcome::default(),
            Duration::ZERO,
        );
        assert_eq!(fixture.router.release(decision.reservation), !was_dropped);
        assert!(
            !fixture.router.release(decision.reservation),
            "second release should be a no-op"
        );
    }

    assert_eq!(fixture.router.num_reservations(), 0);
    let workers = fixture.router.workers();
    for (_, slot) in workers.iter_slots() {
        assert_eq!(
            (
                workers.requests[slot],
                workers.sequences[slot],
                workers.unreported_seqs[slot]
            ),
            (0, 0, 0)
        );
        assert_eq!(
            (
                workers.unreported_tokens[slot],
                workers.unreported_blocks[slot]
            ),
            (0, 0)
        );
    }
}

#[test]
fn load_report_does_not_double_count_reservations() {
    let mut fixture = Fixture::new(PolicyName::LeastLoaded, 1);
    let slot = fixture
        .router
        .workers()
        .slot(&worker(0))
        .expect("worker is registered");

    let first = fixture.route(&hashes(1, 4), &[], None);
    let second = fixture.route(&hashes(2, 4), &[], None);
    assert_eq!(fixture.router.workers().queued_tokens(slot), 128);

    // A load report that includes the first request arrives before that request's admission is
    // confirmed.
    let report = ReportedLoad {
        received_at: fixture.now,
        running: 1,
        prefill_tokens: 64,
        admitted: 1,
        ..ReportedLoad::default()
    };
    fixture
        .router
        .update_load(&worker(0), Incarnation(1), report);
    fixture.router.confirm(first.reservation, 1);
    fixture.router.confirm(second.reservation, 2);
    assert_eq!(
        (
            fixture.router.workers().in_flight(slot),
            fixture.router.workers().queued_tokens(slot)
        ),
        (2, 128)
    );

    fixture.router.update_load(
        &worker(0),
        Incarnation(1),
        ReportedLoad {
            running: 2,
            prefill_tokens: 128,
            admitted: 2,
            ..report
        },
    );
    assert_eq!(
        (
            fixture.router.workers().in_flight(slot),
            fixture.router.workers().queued_tokens(slot)
        ),
        (2, 128)
    );

    assert!(
        fixture.router.release(first.reservation) && fixture.router.release(second.reservation)
    );
    fixture.router.update_load(
        &worker(0),
        Incarnation(1),
        ReportedLoad {
            admitted: 2,
            received_at: fixture.now,
            ..ReportedLoad::default()
        },
    );
    assert_eq!(
        (
            fixture.router.workers().in_flight(slot),
            fixture.router.workers().queued_tokens(slot)
        ),
        (0, 0)
    );
}
