//! Tests of the latency cost and its load balancing.

use super::*;

#[test]
fn cache_hit_is_weighed_against_queue_time() {
    let mut fixture = Fixture::new(PolicyName::Starling, 2);
    let rates = StepRates {
        prefill_ms_per_token: 0.1,
        decode_ms_per_sequence: 0.1,
        step_ms: 5.0,
    };
    let idle = ReportedLoad {
        received_at: fixture.now,
        rates: Some(rates),
        ..ReportedLoad::default()
    };
    for index in 0..2 {
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), idle);
    }

    let warm = fixture.route(&hashes(1, 60), &[(1, 60)], None);
    assert_eq!(warm.worker, worker(1));

    // The 40,000 queued tokens take 4 s; recomputing 960 takes 0.1 s.
    let busy = ReportedLoad {
        received_at: fixture.now,
        prefill_tokens: 40_000,
        waiting: 3,
        admitted: 1,
        ..idle
    };
    fixture.router.confirm(warm.reservation, 1);
    fixture.router.update_load(&worker(1), Incarnation(1), busy);
    assert_eq!(
        fixture.route(&hashes(1, 60), &[(1, 60)], None).worker,
        worker(0)
    );

    let record = &fixture.router.explain(RequestId(2))[0];
    let total = |index: usize| {
        record.candidates[index]
            .terms
            .iter()
            .map(|(_, value)| value)
            .sum::<f64>()
    };
    assert!((total(0) - record.candidates[0].cost).abs() < 1e-6);
    assert_eq!(record.candidates[1].terms[0].0, "queue");
    assert!(record.candidates[1].terms[0].1 > 4_000.0);
}

#[test]
fn shared_system_prompt_spreads_to_all_workers() {
    let mut fixture = Fixture::new(PolicyName::Starling, 8);
    let rates = fixture.use_large_workers();
    for index in 0..8 {
        let report = ReportedLoad {
            received_at: fixture.now,
            rates: Some(rates),
            running: 2,
            admitted: 2,
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), report);
    }

    let mut cached_on: Vec<usize> = vec![0];
    let mut assigned = [0u32; 8];
    for session in 0..160u128 {
        // 32 shared and 96 unique blocks.
        let shared: Vec<(usize, u32)> = cached_on.iter().map(|slot| (*slot, 32)).collect();
        let decision = fixture.route(&hashes(session + 1, 128), &shared, None);
        let slot = fixture
            .router
            .workers()
            .slot(&decision.worker)
            .expect("worker is registered");
        if !cached_on.contains(&slot) {
            cached_on.push(slot);
        }
        assigned[slot] += 1;

        // Prefill completes immediately, so no queue builds up.
        let admitted = 2 + u64::from(assigned[slot]);
        fixture.router.confirm(decision.reservation, admitted);
        let running = 2 + assigned[slot];
        let report = ReportedLoad {
            received_at: fixture.now,
            rates: Some(rates),
            running,
            admitted,
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&decision.worker, Incarnation(1), report);
    }

    // With empty queues, only the cost of delaying running decodes spreads the load, so the first
    // workers to cache the prefix get a larger share.
    let min = assigned.iter().min().expect("there are workers");
    let max = assigned.iter().max().expect("there are workers");
    assert!(*min >= 4 && *max <= 60, "{assigned:?}");
}

/// If the other workers kept the default rates, the first worker to report would look 60 times
/// faster than its identical peers.
#[test]
fn first_reported_rates_apply_to_all_workers() {
    let mut fixture = Fixture::new(PolicyName::Starling, 8);
    let rates = fixture.use_large_workers();
    let report = ReportedLoad {
        received_at: fixture.now,
        rates: Some(rates),
        running: 1,
        ..ReportedLoad::default()
    };
    fixture
        .router
        .update_load(&worker(0), Incarnation(1), report);
    let workers = fixture.router.workers();
    assert!(
        (0..8).all(|slot| workers.rates[slot] == rates),
        "{:?}",
        workers.rates
    );
}

/// The conversation stays although the other workers are less loaded and cache its system prompt.
#[test]
fn conversation_stays_on_its_worker() {
    let mut fixture = Fixture::new(PolicyName::Starling, 8);
    let rates = fixture.use_large_workers();
    for index in 0..8 {
        let running = if index == 3 { 20 } else { 8 };
        let report = ReportedLoad {
            received_at: fixture.now,
            rates: Some(rates),
            running,
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), report);
    }

    let mut hits: Vec<(usize, u32)> = (0..8).map(|slot| (slot, 32)).collect();
    hits[3].1 = 140;
    let decision = fixture.route(&hashes(9, 146), &hits, None);
    assert_eq!(decision.worker, worker(3));

    let record = &fixture.router.explain(RequestId(1))[0];
    let total = |index: usize| {
        record.candidates[index]
            .terms
            .iter()
            .map(|(_, value)| value)
            .sum::<f64>()
    };
    assert!(
        (total(0) - record.candidates[0].cost).abs() < 1e-6,
        "{record:?}"
    );
}

#[test]
fn recompute_penalty_keeps_conversation_on_moderately_busy_worker() {
    let mut fixture = Fixture::new(PolicyName::Starling, 8);
    let rates = fixture.use_large_workers();

    // Worker 3 caches all but 96 of the 2,336 tokens.
    let mut stays_on_worker = |queued: f64| {
        for index in 0..8 {
            let prefill_tokens = if index == 3 { queued as u64 } else { 0 };
            let report = ReportedLoad {
                received_at: fixture.now,
                rates: Some(rates),
                running: 8,
                prefill_tokens,
                ..ReportedLoad::default()
            };
            fixture
                .router
                .update_load(&worker(index), Incarnation(1), report);
        }

        let decision = fixture.route(&hashes(9, 146), &[(3, 140)], None);
        fixture.router.release(decision.reservation);
        decision.worker == worker(3)
    };

    assert!(
        stays_on_worker(0.0) && stays_on_worker(2_240.0 * 8.0),
        "should stay behind a short queue"
    );
    assert!(
        !stays_on_worker(2_240.0 * 12.0),
        "should leave a long queue"
    );
}

#[test]
fn partial_prefix_is_replicated_only_on_idle_workers() {
    let stays_on_worker = |running_elsewhere: u32| {
        let mut fixture = Fixture::new(PolicyName::Starling, 8);
        let rates = fixture.use_large_workers();
        for index in 0..8 {
            // Worker 3's queue is longer than the prefix it caches.
            let report = ReportedLoad {
                rates: Some(rates),
                running: if index == 3 { 8 } else { running_elsewhere },
                prefill_tokens: if index == 3 { 700 } else { 0 },
                ..ReportedLoad::default()
            };
            fixture
                .router
                .update_load(&worker(index), Incarnation(1), report);
        }
        fixture.route(&hashes(9, 128), &[(3, 32)], None).worker == worker(3)
    };
    assert!(stays_on_worker(8));
    assert!(!stays_on_worker(0));
}

#[test]
fn fully_cached_prefix_spreads_from_a_large_batch_to_an_idle_worker() {
    let stays_on_worker = |running: u32| {
        let mut fixture = Fixture::new(PolicyName::Starling, 2);
        let report = ReportedLoad {
            rates: Some(fixture.use_large_workers()),
            running,
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(0), Incarnation(1), report);
        fixture.route(&hashes(1, 500), &[(0, 499)], None).worker == worker(0)
    };
    assert!(stays_on_worker(4));
    assert!(!stays_on_worker(60));
}

/// Returns a fixture in which worker 0 has a batch of `batch_size` and no queue, and worker 1 has a
/// batch of 4 and `queued_tokens` to prefill.
fn large_batch_and_queue(batch_size: u32, queued_tokens: u64) -> Fixture {
    let mut fixture = Fixture::new(PolicyName::Starling, 2);
    let rates = fixture.use_large_workers();
    for (index, running, prefill_tokens) in [(0, batch_size, 0), (1, 4, queued_tokens)] {
        let report = ReportedLoad {
            rates: Some(rates),
            running,
            prefill_tokens,
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), report);
    }
    fixture
}

#[test]
fn long_prefill_avoids_large_batch_despite_short_queue() {
    let mut fixture = large_batch_and_queue(40, 4_000);
    assert_eq!(fixture.route(&hashes(1, 4), &[], None).worker, worker(0));
    assert_eq!(fixture.route(&hashes(2, 500), &[], None).worker, worker(1));
}

#[test]
fn longest_prompts_do_not_wait_behind_a_long_queue_for_a_smaller_batch() {
    let mut fixture = large_batch_and_queue(24, 20_000);
    assert_eq!(fixture.route(&hashes(1, 512), &[], None).worker, worker(0));
}

/// Otherwise prefill on a decode worker would look free, and nothing would be disaggregated.
#[test]
fn worker_without_prefill_rate_gets_mean_of_the_others() {
    let mut fixture = Fixture::new(PolicyName::Starling, 3);
    let rates = fixture.use_large_workers();
    for (index, prefill_ms_per_token) in [0.0, 0.0, 0.02].into_iter().enumerate() {
        let report = ReportedLoad {
            rates: Some(StepRates {
                prefill_ms_per_token,
                ..rates
            }),
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), report);
    }
    for rates in &fixture.router.workers().rates {
        assert_eq!(rates.prefill_ms_per_token, 0.02);
    }
}

#[test]
fn new_conversations_avoid_worker_with_most_recent_work() {
    let mut fixture = Fixture::new(PolicyName::Starling, 4);
    let rates = fixture.use_large_workers();
    for index in 0..4 {
        let report = ReportedLoad {
            received_at: fixture.now,
            rates: Some(rates),
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(index), Incarnation(1), report);
    }

    let mut run_turn = |hits: &[(usize, u32)], prompt: u128| {
        let decision = fixture.route(&hashes(prompt, 64), hits, None);
        let slot = fixture
            .router
            .workers()
            .slot(&decision.worker)
            .expect("worker is registered");
        fixture.router.release(decision.reservation);
        slot
    };

    // Turns are sequential, so all workers are idle at each decision.
    for _ in 0..30 {
        assert_eq!(run_turn(&[(2, 60)], 7), 2);
    }

    let mut started = [0u32; 4];
    for prompt in 0..40 {
        started[run_turn(&[], 100 + prompt)] += 1;
    }
    assert!(
        started[2] < 5 && started.iter().sum::<u32>() == 40,
        "{started:?}"
    );

    let (min, max) = ([0, 1, 3].map(|slot| started[slot]))
        .iter()
        .fold((99, 0), |(low, high), count| {
            (low.min(*count), high.max(*count))
        });
    assert!(max - min <= 1, "{started:?}");
}

fn report(fixture: &mut Fixture, index: usize, rates: StepRates, prefill_tokens: u64) {
    let load = ReportedLoad {
        received_at: fixture.now,
        rates: Some(rates),
        prefill_tokens,
        ..ReportedLoad::default()
    };
    fixture
        .router
        .update_load(&worker(index), Incarnation(1), load);
}

/// Recomputing the prompt takes 1.1 s and a response 3.2 s, so with an even turnover a slot would be
/// free in 0.4 s.
#[test]
fn cached_request_does_not_wait_for_a_burst_to_end_beside_an_idle_worker() {
    let mut fixture = Fixture::new(PolicyName::Starling, 2);
    let rates = StepRates {
        prefill_ms_per_token: 1.0,
        decode_ms_per_sequence: 0.0,
        step_ms: 50.0,
    };
    (0..2).for_each(|index| report(&mut fixture, index, rates, 0));
    let route = |fixture: &mut Fixture| fixture.route(&hashes(1, 64), &[(0, 64)], None);

    let burst: Vec<_> = (0..8).map(|_| route(&mut fixture)).collect();
    assert!(burst.iter().all(|decision| decision.worker == worker(0)));
    let next = route(&mut fixture);
    assert_eq!(next.worker, worker(1));
    fixture.router.release(next.reservation);

    // Once requests have begun to end, the cache is worth the wait for a slot.
    fixture.router.release(burst[0].reservation);
    assert_eq!(route(&mut fixture).worker, worker(0));
    assert_eq!(route(&mut fixture).worker, worker(0));
}

#[test]
fn worker_that_has_only_prefilled_is_not_taken_for_faster() {
    let mut fixture = Fixture::new(PolicyName::Starling, 4);
    let rates = fixture.use_large_workers();
    (1..4).for_each(|index| report(&mut fixture, index, rates, 0));
    let prefill_only = StepRates {
        step_ms: 0.0,
        decode_ms_per_sequence: 0.0,
        ..rates
    };

    report(&mut fixture, 0, prefill_only, 0);

    assert_eq!(fixture.router.workers().rates[0], rates);
}

#[test]
fn worker_whose_speed_is_overestimated_is_not_probed_for_its_backlog() {
    let mut fixture = Fixture::new(PolicyName::RoundRobin, 4);
    let rates = StepRates {
        prefill_ms_per_token: 0.2,
        ..fixture.use_large_workers()
    };
    (1..4).for_each(|index| report(&mut fixture, index, rates, 0));
    let overestimated = StepRates {
        prefill_ms_per_token: 0.001,
        ..rates
    };
    // Four seconds of work at the true rate.
    report(&mut fixture, 0, overestimated, 20_000);

    for prefix in 0..80 {
        let decision = fixture.route(&hashes(prefix, 2), &[], None);
        if decision.worker != worker(0) {
            let now = fixture.now;
            fixture.router.record_first_token(decision.reservation, now);
            let outcome = RequestOutcome::default();
            fixture
                .router
                .record_outcome(decision.reservation, outcome, now);
        }
    }

    let later = fixture.now + Duration::from_secs(4);
    assert!(fixture.router.check_workers(later).is_empty());
}
