//! Fast subset of the scenarios, with fixed seeds and small clusters.

use super::*;

fn run(scenario: &str, options: ScenarioOptions) -> ScenarioOutcome {
    (Scenario::by_name(scenario)
        .expect("scenario should exist")
        .run)(&options)
}

#[test]
fn runs_are_deterministic_per_seed() {
    let options = ScenarioOptions {
        nodes: 8,
        loss: 0.1,
        seed: 3,
        ..ScenarioOptions::default()
    };
    let first = run("kill", options);
    let repeat = run("kill", options);
    assert_eq!(first, repeat);
    let other = run("kill", ScenarioOptions { seed: 4, ..options });
    assert_ne!(first.events, other.events);
}

#[test]
fn small_clusters_meet_targets() {
    for (scenario, nodes) in [
        ("start", 10),
        ("join", 5),
        ("kill", 5),
        ("leave", 8),
        ("split", 6),
        ("clash", 4),
        ("freeze", 6),
    ] {
        let outcome = run(
            scenario,
            ScenarioOptions {
                nodes,
                ..ScenarioOptions::default()
            },
        );
        assert!(outcome.ok(), "{scenario} of {nodes}, seed 1: {outcome:#?}");
    }
}

#[test]
fn random_faults_break_no_invariant() {
    for seed in [2, 5] {
        let mut actions = Vec::new();
        let outcome = fuzz(seed, |action| actions.push(action));
        assert!(
            outcome.ok(),
            "seed {seed}: {:#?}\n{}",
            outcome.violations,
            actions.join("\n")
        );
    }
}

#[test]
fn every_target_names_a_scenario() {
    for row in TARGETS {
        assert!(
            Scenario::by_name(row.scenario).is_some(),
            "{}",
            row.scenario
        );
    }
}
