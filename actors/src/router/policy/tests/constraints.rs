//! Tests of routing constraints, taints, filters and exclusions.

use starling_protocol::constraints::WorkerAttributes;

use super::*;

fn set_labels(fixture: &mut Fixture, index: usize, pairs: &[(&str, &str)]) {
    let labels: Labels = pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
        .collect();
    let attributes = WorkerAttributes {
        labels,
        ..WorkerAttributes::default()
    };
    fixture
        .router
        .set_attributes(&worker(index), &Arc::new(attributes));
}

/// Routes 40 requests and returns the workers that received any.
fn selected_workers(fixture: &mut Fixture, constraints: &RoutingConstraints) -> Vec<usize> {
    let mut seen = std::collections::BTreeSet::new();
    for request_id in 0..40 {
        let request = SchedulingRequest {
            id: RequestId(request_id),
            prompt_tokens: 16,
            constraints: Some(constraints),
            ..SchedulingRequest::default()
        };
        let decision = fixture.router.select_worker(&request, &[], fixture.now);
        seen.extend(
            decision.and_then(|decision| (0..9).find(|index| worker(*index) == decision.worker)),
        );
    }
    seen.into_iter().collect()
}

#[test]
fn constraints_and_taints_exclude_workers() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 4);
    set_labels(&mut fixture, 0, &[("zone", "north")]);
    set_labels(
        &mut fixture,
        1,
        &[("zone", "north"), ("taint.batch", "yes")],
    );
    set_labels(&mut fixture, 2, &[("zone", "south")]);

    let select = |text: &str| RoutingConstraints {
        selector: text.to_owned(),
        ..RoutingConstraints::default()
    };
    assert_eq!(
        selected_workers(&mut fixture, &RoutingConstraints::default()),
        [0, 2, 3]
    );
    assert_eq!(selected_workers(&mut fixture, &select("zone=north")), [0]);
    assert_eq!(selected_workers(&mut fixture, &select("!zone")), [3]);
    assert_eq!(
        selected_workers(&mut fixture, &select("zone=east")),
        Vec::<usize>::new()
    );

    let tolerating = RoutingConstraints {
        tolerations: vec!["batch".to_owned()],
        ..select("zone=north")
    };
    assert_eq!(selected_workers(&mut fixture, &tolerating), [0, 1]);

    let pinned = |index| RoutingConstraints {
        worker: Some(worker(index)),
        ..RoutingConstraints::default()
    };
    assert_eq!(selected_workers(&mut fixture, &pinned(2)), [2]);
    assert_eq!(
        selected_workers(&mut fixture, &pinned(8)),
        Vec::<usize>::new()
    );

    set_labels(&mut fixture, 3, &[("revision", "2")]);
    let with_revision = |revision: &str| RoutingConstraints {
        revision: Some(revision.to_owned()),
        ..RoutingConstraints::default()
    };
    assert_eq!(selected_workers(&mut fixture, &with_revision("2")), [3]);
    assert_eq!(
        selected_workers(&mut fixture, &with_revision("1")),
        Vec::<usize>::new()
    );

    // A response that began without a revision does not continue on one.
    let mut unlabeled = RoutingConstraints::default();
    assert!(selected_workers(&mut fixture, &unlabeled).contains(&3));
    unlabeled.pin_revision(&Default::default());
    let selected = selected_workers(&mut fixture, &unlabeled);
    assert!(
        !selected.is_empty() && !selected.contains(&3),
        "{selected:?}"
    );
    set_labels(&mut fixture, 3, &[]);

    // A suspect worker is selected if no other is eligible.
    fixture.router.set_health(&worker(2), WorkerHealth::Suspect);
    assert_eq!(selected_workers(&mut fixture, &pinned(2)), [2]);

    // Label changes apply immediately, and a new worker does not inherit the labels of the removed
    // worker whose table slot it reuses.
    set_labels(&mut fixture, 0, &[("zone", "south")]);
    assert_eq!(selected_workers(&mut fixture, &select("zone=south")), [0]);

    fixture.router.remove_worker(&worker(0));
    fixture.router.add_worker(
        &worker(5),
        Incarnation(1),
        WorkerLimits::default(),
        WorkerHealth::Healthy,
    );
    assert_eq!(selected_workers(&mut fixture, &select("zone=south")), [2]);
    assert_eq!(selected_workers(&mut fixture, &select("!zone")), [3, 5]);
}

#[test]
fn hard_constraint_waits_and_preference_spills_over() {
    let config = PolicyConfig::named(PolicyName::LeastLoaded).with_scorer(SlotPenalty(1_000.0));
    let mut fixture = Fixture::with_policy(config.build(), 2);
    let thresholds = crate::router::workers::saturation_thresholds::AdmissionThresholds::default();
    fixture.router = fixture.router.with_thresholds(thresholds);

    let pinned = RoutingConstraints {
        worker: Some(worker(0)),
        ..RoutingConstraints::default()
    };
    let unconstrained = RoutingConstraints::default();

    // Ten requests saturate a worker: eight in the batch and two waiting.
    let mut route = |constraints| {
        let request = SchedulingRequest {
            prompt_tokens: 16,
            constraints: Some(constraints),
            ..SchedulingRequest::default()
        };
        fixture
            .router
            .select_worker(&request, &[], fixture.now)
            .map(|decision| decision.worker)
    };

    let first: Vec<_> = (0..10).map(|_| route(&unconstrained)).collect();
    assert!(
        first.iter().all(|chosen| *chosen == Some(worker(0))),
        "{first:?}"
    );
    assert_eq!(route(&pinned), None);

    // While any worker is unsaturated, unpinned requests queue on the preferred worker up to its
    // hard limit.
    let queued: Vec<_> = (0..62).map(|_| route(&unconstrained)).collect();
    assert!(
        queued.iter().all(|chosen| *chosen == Some(worker(0))),
        "{queued:?}"
    );
    assert_eq!(route(&unconstrained), Some(worker(1)));

    let unknown_worker = RoutingConstraints {
        worker: Some(worker(9)),
        ..RoutingConstraints::default()
    };
    let mut is_routable = |constraints| {
        fixture.router.has_eligible_worker(&SchedulingRequest {
            constraints: Some(constraints),
            ..SchedulingRequest::default()
        })
    };
    assert!(is_routable(&pinned) && is_routable(&unconstrained) && !is_routable(&unknown_worker));
}

#[test]
fn unhealthy_workers_are_last_resort_and_excluded_are_never_selected() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 3);
    fixture.router.set_health(&worker(0), WorkerHealth::Suspect);

    let route = |exclude: &[WorkerId], failed: &[WorkerId], fixture: &mut Fixture| {
        let hashes = hashes(1, 2);
        let request = SchedulingRequest {
            id: RequestId(1),
            prompt_tokens: 32,
            block_size: 16,
            hashes: &hashes,
            exclude,
            failed,
            ..SchedulingRequest::default()
        };
        fixture
            .router
            .select_worker(&request, &[], fixture.now)
            .map(|decision| decision.worker)
    };

    for _ in 0..4 {
        assert_ne!(route(&[], &[], &mut fixture), Some(worker(0)));
    }
    assert_eq!(
        route(&[worker(1)], &[worker(1)], &mut fixture),
        Some(worker(2))
    );
    assert_eq!(
        route(&[], &[worker(1)], &mut fixture),
        Some(worker(2)),
        "a failover avoids the worker that failed"
    );
    let others = [(); 2].map(|()| route(&[], &[], &mut fixture));
    assert!(others.contains(&Some(worker(1))), "other requests do not");
    assert_eq!(
        route(&[worker(1), worker(2)], &[], &mut fixture),
        Some(worker(0))
    );
    assert_eq!(
        route(&[worker(0), worker(1), worker(2)], &[], &mut fixture),
        None
    );
}

#[test]
fn long_prompts_avoid_a_worker_whose_kv_pool_cannot_hold_them() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 2);
    let small = WorkerLimits {
        kv_blocks: 16,
        ..fixture.router.workers().limits[0]
    };
    fixture
        .router
        .add_worker(&worker(0), Incarnation(1), small, WorkerHealth::Healthy);
    assert_eq!(
        fixture.route_many(4, |index| hashes(index as u128, 16)),
        [0, 4]
    );
    assert_eq!(
        fixture.route_many(4, |index| hashes(index as u128, 15)),
        [2, 2]
    );
}
