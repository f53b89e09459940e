//! Fuzzes the reduction, lowering and compilation of JSON schemas, regexes, grammars and choices,
//! and samples an output from each.
//!
//! The header bytes select the syntax, strictness and the sampling seed. The body is JSON: an
//! object is a schema, a string is a regex or a grammar, and an array lists choices.
#![no_main]

use std::sync::LazyLock;

use libfuzzer_sys::{fuzz_mutator, fuzz_target};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use starling_engine::structured_output::ebnf::{self, Dialect};
use starling_engine::structured_output::{GrammarCache, xgrammar};
use starling_fuzz::json::JsonMutator;
use starling_fuzz::model::{self, EOS};
use starling_fuzz::{flags, seeds, select, split_input};
use starling_protocol::structured_output::schema::{self, Enforcement, JsonSchema};
use starling_protocol::structured_output::{Format, StructuredOutput, ValueSyntax};

const MAX_OUTPUT_TOKENS: usize = 64;

static EXAMPLES: LazyLock<Vec<Value>> = LazyLock::new(|| {
    let mut examples = seeds::json_literals(&[
        "actors/engines/common/src/structured_output",
        "actors/protocol/src/structured_output",
        "gateway/src/tests/output_constraints.rs",
    ]);
    examples.extend([
        json!({"prefixItems": [{"multipleOf": 3}], "minItems": 1, "maxItems": 2}),
        json!({"allOf": [{"exclusiveMinimum": -2, "exclusiveMaximum": 30}]}),
        json!({"oneOf": [{"const": [{"a": true}]}, {"type": "string", "format": "date"}]}),
        json!(r"(?i)^(a|[^b-d\d]{2,3})+\p{Greek}?.*$"),
        json!("start: A+ b?\nA: /[a-c]/ | \"d\"\nb: %json {\"type\": \"null\"}"),
        json!(["a", "ab", "é (.*)"]),
    ]);
    examples
});
static MUTATOR: LazyLock<JsonMutator> = LazyLock::new(|| JsonMutator::new(&EXAMPLES));
static GRAMMARS: LazyLock<GrammarCache> =
    LazyLock::new(|| GrammarCache::new(&model::bundle(&[]), &model::card()));

fuzz_target!(init: add_seeds(), |input| run(input));
fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
    MUTATOR.mutate(data, size, max_size, seed)
});

fn add_seeds() {
    for example in &*EXAMPLES {
        for kind in 0..8 {
            seeds::add([kind / 2, kind % 2, kind], example.to_string());
        }
    }
}

fn run(input: &[u8]) {
    let ([kind, options, seed], body) = split_input(input);
    let [is_strict] = flags(options);

    if let Ok(choices) = serde_json::from_slice::<Vec<String>>(body) {
        let output = sample(&StructuredOutput::Choice(choices.clone()), seed);
        assert!(output.is_none_or(|text| choices.contains(&text)));
    } else if let Ok(text) = serde_json::from_slice::<String>(body) {
        let constraints = [
            StructuredOutput::Regex(text.clone()),
            StructuredOutput::Grammar(text.clone()),
            Format::Regex(text.clone()).into(),
            Format::Grammar(text).into(),
        ];
        sample(select(&constraints, kind), seed);
    } else if let Ok(schema @ Value::Object(_)) = serde_json::from_slice(body) {
        let syntaxes = [
            ValueSyntax::Json,
            ValueSyntax::Python,
            ValueSyntax::Gemma,
            ValueSyntax::RawString("</a>".to_owned()),
        ];
        check_schema(&schema, select(&syntaxes, kind), is_strict, seed);
    }
}

fn check_schema(schema: &Value, syntax: &ValueSyntax, is_strict: bool, seed: u8) {
    let enforcement = if is_strict {
        Enforcement::Strict
    } else {
        Enforcement::BestEffort
    };
    let Ok(reduced) = schema::reduce(schema, schema, enforcement) else {
        return;
    };

    let format = Format::Value(JsonSchema::new(&reduced, enforcement), syntax.clone());
    let constraint = StructuredOutput::from(format);
    if !is_strict && constraint.validate().is_ok() {
        let compiled = GRAMMARS.precompile(&constraint);
        compiled.expect("a schema that is not strict should be relaxed until it compiles");
    }

    if let Some(output) = sample(&constraint, seed)
        && *syntax == ValueSyntax::Json
    {
        serde_json::from_str::<IgnoredAny>(&output).expect(&output);
        // A number may be too large for a `Value`.
        if is_strict && let Ok(value) = output.parse() {
            assert!(may_match(schema, &value), "{output} violates {schema}");
        }
    }
}

/// Returns a random output, unless the constraint is rejected or the output does not finish.
fn sample(constraint: &StructuredOutput, seed: u8) -> Option<String> {
    constraint.validate().ok()?;
    if let StructuredOutput::Tag(tag) = constraint {
        // Only remote engines can compile these notations.
        ebnf::lower(&tag.format, Dialect::Gbnf).ok();
        xgrammar::lower(&tag.format).ok();
    }

    let mut rng = SmallRng::seed_from_u64(seed.into());
    let mut matcher = GRAMMARS.create_matcher(constraint, &[]).ok()?;
    let mut output = Vec::new();
    while output.len() < MAX_OUTPUT_TOKENS {
        let token = matcher.simulate_token(rng.random_range(0..=EOS));
        assert!(matcher.allows(token), "no token can follow {output:?}");
        if token == EOS {
            break;
        }

        output.push(token);
        matcher.accept(token);
        matcher.update_mask(&[]).ok()?;
    }

    let resumed = GRAMMARS.create_matcher(constraint, &output);
    let resumed = resumed.expect("a migrated request should resume");
    assert!((0..=EOS).all(|token| resumed.allows(token) == matcher.allows(token)));

    let bytes: Vec<_> = output.iter().map(|token| *token as u8).collect();
    let text = String::from_utf8_lossy(&bytes).into_owned();
    matcher.allows(EOS).then_some(text)
}

/// Validates types, sizes, required properties and unions, and ignores other keywords.
fn may_match(schema: &Value, value: &Value) -> bool {
    let has_size = |size: usize, min: &str, max: &str| {
        let min = schema[min].as_u64().unwrap_or(0);
        (min..=schema[max].as_u64().unwrap_or(u64::MAX)).contains(&(size as u64))
    };
    let has_type = |name: &str| schema["type"].is_null() || schema::types(schema).contains(&name);
    let has_variant = |variants: &Vec<_>| variants.iter().any(|variant| may_match(variant, value));
    if *schema == false || !schema["anyOf"].as_array().is_none_or(has_variant) {
        return false;
    }

    match value {
        Value::Null => has_type("null"),
        Value::Bool(_) => has_type("boolean"),
        Value::Number(_) => has_type("number") || has_type("integer"),
        Value::String(text) => {
            has_type("string") && has_size(text.chars().count(), "minLength", "maxLength")
        }
        Value::Array(items) => {
            let matches = |(index, item)| {
                may_match(
                    schema["prefixItems"].get(index).unwrap_or(&schema["items"]),
                    item,
                )
            };
            has_type("array")
                && has_size(items.len(), "minItems", "maxItems")
                && items.iter().enumerate().all(matches)
        }
        Value::Object(fields) => {
            let matches = |(name, value)| may_match(&schema["properties"][name], value);
            let required = schema::required(schema);
            has_type("object")
                && required.iter().all(|name| fields.contains_key(*name))
                && fields.iter().all(matches)
        }
    }
}
