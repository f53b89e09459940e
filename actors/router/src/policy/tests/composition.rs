//! Tests of policy configuration and custom components.

use super::*;

#[test]
fn presets_parse_and_build() {
    for name in PolicyName::ALL {
        assert_eq!(name.as_str().parse::<PolicyName>(), Ok(name));
        let mut fixture = Fixture::new(name, 3);
        fixture.route(&hashes(1, 4), &[], None);
        assert_eq!(
            fixture.router.explain(RequestId(1))[0].policy,
            name.as_str()
        );
    }
    let error = "nope"
        .parse::<PolicyName>()
        .expect_err("unknown policy name")
        .to_string();
    assert!(
        error.contains("nope") && error.contains("round-robin"),
        "{error}"
    );
}

#[test]
fn config_composes_policy_and_errors_name_the_key() {
    let text = "scorers = [{ name = 'latency', interference = 0 }, { name = 'load', weight = 2.5 }, 'kv']\npicker = 'lowest'";
    let config = parse_config(text).expect("valid config");
    let policy = config.build().expect("valid policy");
    let scorers: Vec<_> = policy
        .scorers
        .iter()
        .map(|(weight, scorer)| (*weight, scorer.name()))
        .collect();
    assert_eq!(scorers, [(1.0, "latency"), (2.5, "load"), (1.0, "kv")]);
    assert_eq!(policy.name, "composed");

    let filtered = parse_config("name = 'dynamo'\nfilters = ['topology']")
        .expect("valid config")
        .build()
        .expect("valid policy");
    assert_eq!((filtered.name, filtered.filters.len()), ("dynamo", 5));

    for (text, key, hint) in [
        (
            "scorers = [{ name = 'luck' }]",
            "policy.scorers[0].name",
            "prefix-hash",
        ),
        (
            "scorers = ['latency', { name = 'laod' }]",
            "policy.scorers[1].name",
            "did you mean load?",
        ),
        (
            "scorers = [{ name = 'latency', weight = 0.0 }]",
            "policy.scorers[0].weight",
            "not 0",
        ),
        (
            "scorers = [{ name = 'latency', weight = 'much' }]",
            "policy.scorers[0].weight",
            "finite number",
        ),
        (
            "scorers = [{ name = 'latency', interferences = 1 }]",
            "policy.scorers[0].interferences",
            "did you mean interference?",
        ),
        (
            "scorers = [{ weight = 1 }]",
            "policy.scorers[0].name",
            "missing",
        ),
        ("scorers = 'latency'", "policy.scorers", "must be a list"),
        ("picker = 'best'", "policy.picker.name", "p2c"),
        (
            "picker = { name = 'softmin', temperature = -1 }",
            "policy.picker.temperature",
            "from 0 to 100",
        ),
        (
            "picker = { name = 'lowest', temperature = 1 }",
            "policy.picker.temperature",
            "no settings",
        ),
        (
            "filters = [{ name = 'labels' }]",
            "policy.filters[0].selector",
            "missing",
        ),
        (
            "filters = [{ name = 'labels', selector = 'a b' }]",
            "policy.filters[0].selector",
            "KEY=VALUE",
        ),
        ("naem = 'dynamo'", "policy.naem", "did you mean name?"),
        ("name = 'dinamo'", "policy.name", "did you mean dynamo?"),
    ] {
        let error = parse_config(text)
            .and_then(|config| config.build().map_err(|error| error.to_string()))
            .expect_err(text);
        assert!(
            error.contains(key) && error.contains(hint),
            "{text}: {error}"
        );
    }
}

#[test]
fn custom_scorer_is_resolved_by_name() {
    #[derive(Debug)]
    struct HighSlotScorer(f64);
    impl Scorer for HighSlotScorer {
        fn name(&self) -> &'static str {
            "late"
        }
        fn cost(&self, _ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
            self.0 * (3.0 - slot as f64)
        }
    }

    let config = parse_config("scorers = [{ name = 'late', by = 2.0 }]").expect("valid config");
    assert!(
        config
            .build()
            .expect_err("scorer is not registered yet")
            .to_string()
            .contains("late")
    );

    let config = config.with_scorer("late", |params| {
        Ok(HighSlotScorer(params.number("by", 0.0..=9.0, 1.0)?))
    });
    let mut fixture = Fixture::with_policy(config.build().expect("valid policy"), 3);
    assert_eq!(fixture.route(&hashes(1, 4), &[], None).worker, worker(2));

    let record = &fixture.router.explain(RequestId(1))[0];
    assert_eq!(
        (record.policy.as_str(), record.candidates[0].terms[0].1),
        ("composed", 2.0)
    );
}

#[test]
fn softmin_favors_cheaper_workers() {
    let counts_at = |temperature: f64| {
        let text = format!(
            "scorers = ['load']\npicker = {{ name = 'softmin', temperature = {temperature} }}"
        );
        let mut fixture = Fixture::with_policy(
            parse_config(&text)
                .expect("valid config")
                .build()
                .expect("valid policy"),
            2,
        );

        let busy = ReportedLoad {
            received_at: fixture.now,
            running: 1_000_000,
            ..ReportedLoad::default()
        };
        fixture.router.update_load(&worker(1), Incarnation(1), busy);
        fixture.route_many(400, |index| hashes(index as u128, 1))
    };

    assert_eq!(counts_at(0.0), [400, 0]);
    // At temperature 1 the costlier worker gets 1 / (1 + e) = 27%.
    let counts = counts_at(1.0);
    assert!((80..=140).contains(&counts[1]), "{counts:?}");
    assert!(counts_at(100.0)[1] > 150);
}

#[test]
fn hard_session_moves_only_when_worker_is_removed() {
    let hard = "scorers = [{ name = 'session', hard = true }]";
    let mut fixture = Fixture::with_policy(
        parse_config(hard)
            .expect("valid config")
            .build()
            .expect("valid policy"),
        4,
    );
    let first = fixture.route(&hashes(1, 4), &[], Some("s")).worker;
    for _ in 0..50 {
        assert_eq!(fixture.route(&hashes(2, 4), &[], Some("s")).worker, first);
    }
    fixture.router.remove_worker(&first);
    assert_ne!(fixture.route(&hashes(2, 4), &[], Some("s")).worker, first);
}
