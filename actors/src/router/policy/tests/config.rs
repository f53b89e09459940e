//! Tests of preset names, weights and custom scorers.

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
fn dynamo_weights_change_the_cost_and_errors_name_the_entry() {
    let weights = "prefill=8,overlap=2".parse().expect("valid weights");
    let config = PolicyConfig::named(PolicyName::Dynamo).with_dynamo_weights(weights);
    let mut fixture = Fixture::with_policy(config.build(), 1);

    // Prefill costs 8 * (10 - 2 * 3) blocks, and decode 10.
    let decision = fixture.route(&hashes(1, 10), &[(0, 3)], None);
    assert_eq!(decision.selection.cost, 42.0);

    assert_eq!("".parse::<DynamoWeights>(), Ok(DynamoWeights::default()));
    for entry in ["prefil=8", "prefill", "prefill=-1", "prefill=nan"] {
        assert_eq!(
            format!("host=1,{entry}").parse::<DynamoWeights>(),
            Err(PolicyError::InvalidWeight(entry.to_owned()))
        );
    }
}

#[test]
fn custom_scorer_adds_to_the_cost_of_the_preset() {
    let config = PolicyConfig::named(PolicyName::LeastLoaded).with_scorer(SlotPenalty(2.5));
    let mut fixture = Fixture::with_policy(config.build(), 2);
    assert_eq!(fixture.route_many(4, |_| hashes(1, 4)), [3, 1]);

    let record = &fixture.router.explain(RequestId(4))[0];
    assert_eq!(record.policy, "custom");
    assert_eq!(
        record.candidates[0].terms,
        [("load".to_owned(), 0.0), ("slot".to_owned(), 2.5)]
    );
}
