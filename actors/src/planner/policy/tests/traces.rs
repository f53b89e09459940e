//! Loads over time: the planner follows them, comes to rest, and does not swing.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::simulated_cluster::Cluster;
use super::simulated_cluster::Load;
use crate::planner::policy::Action;
use crate::planner::policy::Fleet;
use crate::planner::policy::Rules;
use crate::planner::policy::load_predictor::PredictorKind;

const BOTH: Fleet = Fleet { both: 2, prefill: 0, decode: 0 };

fn load(rate: f64) -> Load {
    Load { rate, prompt: 500.0, answer: 50.0 }
}

/// Runs a trace; how the number of workers went.
fn run(cluster: &mut Cluster, trace: impl IntoIterator<Item = Load>) -> Vec<u32> {
    let numbers = trace.into_iter().map(|load| {
        cluster.look(load);
        cluster.fleet().total()
    });
    numbers.collect()
}

/// How often the number went the other way than before.
fn turns(numbers: &[u32]) -> usize {
    let steps = numbers.windows(2).map(|pair| i64::from(pair[1]) - i64::from(pair[0])).filter(|step| *step != 0);
    let steps: Vec<i64> = steps.collect();
    steps.windows(2).filter(|pair| (pair[0] > 0) != (pair[1] > 0)).count()
}

fn all_kinds(test: impl Fn(Rules)) {
    for predictor in [PredictorKind::Constant, PredictorKind::Trend] {
        test(Rules { predictor, ..Cluster::acting() });
    }
}

#[test]
fn a_step_up_is_met_once_and_a_step_down_is_left_after_a_while() {
    all_kinds(|rules| {
        let mut cluster = Cluster::new(BOTH, rules);
        let numbers = run(&mut cluster, std::iter::repeat_n(load(5.0), 30).chain(std::iter::repeat_n(load(30.0), 60)));
        let last = cluster.last.as_ref().expect("looked").clone();
        assert!(last.pressure <= 1.05 && last.pressure > 0.5, "{last:?}");
        assert!(turns(&numbers[20..]) <= 1, "what piled up may take one more for a while: {numbers:?}");
        assert!(numbers[70..].windows(2).all(|pair| pair[0] == pair[1]), "{numbers:?}");
        assert!(last.figures.ttft_p50_ms.is_some_and(|ms| ms < 500.0), "{last:?}");
        let down = run(&mut cluster, std::iter::repeat_n(load(1.0), 120));
        assert_eq!((down[119], turns(&down)), (1, 0), "{down:?}");
        assert!(down[..11].iter().all(|number| *number == numbers[89]), "nobody goes at once: {down:?}");
    });
}

#[test]
fn a_ramp_is_followed_and_prompts_do_not_pile_up() {
    all_kinds(|rules| {
        let mut cluster = Cluster::new(BOTH, rules);
        let numbers = run(&mut cluster, (0..120).map(|at| load(5.0 + f64::from(at) * 0.25)));
        assert_eq!(turns(&numbers[12..]), 0, "{numbers:?}");
        assert!(cluster.last.as_ref().is_some_and(|last| last.pressure < 1.2), "{:?}", cluster.last);
    });
}

#[test]
fn a_day_goes_up_once_and_down_once() {
    all_kinds(|rules| {
        let mut cluster = Cluster::new(BOTH, rules);
        let day = |at: i32| load(16.0 - 14.0 * (f64::from(at) / 600.0 * std::f64::consts::TAU).cos());
        let numbers = run(&mut cluster, (0..1_200).map(day));
        assert!(turns(&numbers) <= 4, "{numbers:?}");
        assert!(numbers.iter().max() >= Some(&4) && numbers[590..620].iter().min() <= Some(&2), "{numbers:?}");
    });
}

#[test]
fn a_burst_of_one_look_moves_nothing() {
    all_kinds(|rules| {
        let mut cluster = Cluster::new(BOTH, rules);
        let burst = |at: u32| load(if at % 20 == 10 { 20.0 } else { 8.0 });
        let numbers = run(&mut cluster, (0..200).map(burst));
        assert!(turns(&numbers) <= 1 && numbers.iter().max() <= Some(&3), "{numbers:?}");
    });
}

#[test]
fn slow_starts_are_waited_for() {
    let mut cluster = Cluster::new(BOTH, Cluster::acting());
    cluster.start_looks = 10;
    let numbers = run(&mut cluster, std::iter::repeat_n(load(20.0), 80));
    assert!(turns(&numbers) <= 1, "{numbers:?}");
    let scales = cluster.changes.iter().filter(|(_, action)| matches!(action, Action::Scale { .. }));
    let times: Vec<_> = scales.map(|(at, _)| at.as_secs()).collect();
    assert!(times.windows(2).all(|pair| pair[1] - pair[0] >= 100), "one at a time: {times:?}");
}

#[test]
fn a_side_that_starves_gets_a_worker_of_the_other_and_gives_it_back_when_the_load_turns() {
    let rules = Rules { scales: false, max: 4, ..Cluster::acting() };
    let mut cluster = Cluster::new(Fleet { both: 0, prefill: 1, decode: 3 }, rules);
    let prompts = Load { rate: 10.0, prompt: 1_500.0, answer: 10.0 };
    let numbers = run(&mut cluster, std::iter::repeat_n(prompts, 40));
    assert_eq!(cluster.fleet(), Fleet { both: 0, prefill: 2, decode: 2 }, "{:?} {numbers:?}", cluster.last);
    let answers = Load { rate: 10.0, prompt: 100.0, answer: 160.0 };
    run(&mut cluster, std::iter::repeat_n(answers, 40));
    assert_eq!(cluster.fleet(), Fleet { both: 0, prefill: 1, decode: 3 }, "{:?}", cluster.last);
    assert_eq!(cluster.changes.len(), 2, "{:?}", cluster.changes);
}

#[test]
fn the_last_worker_that_answers_becomes_one_for_both() {
    let rules = Rules { scales: false, ..Cluster::acting() };
    let mut cluster = Cluster::new(Fleet { both: 0, prefill: 1, decode: 1 }, rules);
    run(&mut cluster, std::iter::repeat_n(Load { rate: 8.0, prompt: 1_500.0, answer: 5.0 }, 40));
    assert_eq!(cluster.fleet(), Fleet { both: 1, prefill: 1, decode: 0 }, "{:?}", cluster.last);
}

#[test]
fn workers_slower_than_they_say_are_made_up_for_and_not_sent_away_again() {
    let mut cluster = Cluster::new(BOTH, Cluster::acting());
    cluster.slower = 1.7;
    let numbers = run(&mut cluster, std::iter::repeat_n(load(12.0), 500));
    // One goes by what they say, comes back for the target that is missed then, and stays.
    assert!(turns(&numbers) <= 2, "{numbers:?}");
    assert!(numbers[200..].windows(2).all(|pair| pair[0] == pair[1]), "{numbers:?}");
}

/// Loads that jump about.
fn jumps() -> impl Strategy<Value = Vec<(u32, Load)>> {
    let one = (1u32..30, 0.0f64..60.0, 10.0f64..3_000.0, 2.0f64..400.0);
    proptest::collection::vec(
        one.prop_map(|(looks, rate, prompt, answer)| (looks, Load { rate, prompt, answer })),
        1..8,
    )
}

proptest! {
    // The same loads each time: a rare one found by chance is for whoever looks for it, not for who changes something else.
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    /// Whatever comes: bounds are kept, one change at a time, each cooled down from, and a steady load comes to rest.
    #[test]
    fn no_load_makes_it_break_its_bounds_or_swing(
        (both, prefill, decode) in (0u32..3, 0u32..4, 1u32..4),
        jumps in jumps(),
        start_looks in 0u32..6,
        trend in any::<bool>(),
        scales in any::<bool>(),
    ) {
        let predictor = if trend { PredictorKind::Trend } else { PredictorKind::Constant };
        let rules = Rules { predictor, scales, max: 10, ..Cluster::acting() };
        let mut cluster = Cluster::new(Fleet { both, prefill, decode }, rules);
        cluster.start_looks = start_looks;
        let able = |fleet: Fleet| fleet.keeps(1);
        let mut kept = able(cluster.fleet());
        let steady = jumps.last().map(|(_, load)| *load).expect("one");
        let mut numbers = Vec::new();
        for (looks, load) in jumps.into_iter().chain([(900, steady)]) {
            numbers.clear();
            for _ in 0..looks {
                cluster.look(load);
                numbers.push(cluster.fleet().total());
                prop_assert!(cluster.processes() <= 10, "{:?}", cluster.changes);
                prop_assert!(cluster.fleet().total() >= 1);
                prop_assert!(!kept || able(cluster.fleet()), "{:?}", cluster.changes);
                kept |= able(cluster.fleet());
            }
        }
        let cool = rules.cool();
        // A drain and the stop that follows it are one change.
        let begun: Vec<_> = cluster.changes.iter().filter(|(_, action)| !matches!(action, Action::Scale { remove, .. } if !remove.is_empty())).collect();
        prop_assert!(begun.windows(2).all(|pair| pair[1].0 - pair[0].0 >= cool), "{:?}", cluster.changes);
        // What the load before asked for may still be given, and what has piled up takes more for a while.
        prop_assert!(turns(&numbers) <= 2, "{:?} {:?}", numbers, cluster.last);
        let late = |(at, action): &&(Duration, Action)| {
            let settles = matches!(action, Action::Drain { .. }) || matches!(action, Action::Scale { remove, .. } if !remove.is_empty());
            *at > cluster.now - rules.interval * 300 && !settles
        };
        let late: Vec<_> = cluster.changes.iter().filter(late).collect();
        prop_assert!(late.is_empty(), "not at rest: {:?} {:?}", late, cluster.last);
    }
}
