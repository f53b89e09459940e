//! Tests structured output over a byte-level vocabulary.

use proptest::prelude::*;
use serde_json::{Map, Value, json};
use starling_ids::TokenId;
use starling_protocol::structured_output::schema::{Enforcement, JsonSchema};
use starling_protocol::structured_output::{
    Format, MAX_CONSTRAINT_BYTES, StructuredOutput, ValueSyntax,
};

use super::*;
use crate::model::LoadedModel;
use crate::simulated::SimulatedModel;
use crate::simulated::tests::options;

const EOS: TokenId = 257;

fn grammar_cache() -> GrammarCache {
    let model = SimulatedModel::load(&options()).expect("model should load");
    GrammarCache::new(model.bundle(), model.card())
}

fn schema(schema: &Value) -> StructuredOutput {
    StructuredOutput::Schema(schema.to_string())
}

/// Returns all bytes in token ID order.
fn byte_order() -> Vec<u8> {
    let visible = |byte: &u8| matches!(byte, b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff);
    (0..=u8::MAX)
        .filter(visible)
        .chain((0..=u8::MAX).filter(|byte| !visible(byte)))
        .collect()
}

fn tokens(text: &str) -> Vec<TokenId> {
    let order = byte_order();
    let token_id = |byte: u8| {
        order
            .iter()
            .position(|candidate| *candidate == byte)
            .expect("every byte has a token") as TokenId
    };
    text.bytes().map(token_id).collect()
}

fn text(output: &[TokenId]) -> String {
    let order = byte_order();
    String::from_utf8(output.iter().map(|token| order[*token as usize]).collect()).expect("UTF-8")
}

/// Returns the tokens allowed after `output`.
fn allowed(grammars: &GrammarCache, constraint: &StructuredOutput, output: &str) -> Vec<TokenId> {
    let matcher = grammars
        .create_matcher(constraint, &tokens(output))
        .expect("prefix matches");
    (0..=EOS).filter(|token| matcher.allows(*token)).collect()
}

/// Samples random allowed tokens, then steers toward completion. Returns `None` if the output does
/// not finish.
fn random_output(
    grammars: &GrammarCache,
    constraint: &StructuredOutput,
    seed: u64,
) -> Option<String> {
    let mut matcher = grammars.create_matcher(constraint, &[]).expect("compiles");
    let mut output = Vec::new();
    for position in 0..2_000 {
        matcher.update_mask(&[]).expect("mask computes");
        let next: Vec<TokenId> = (0..=EOS).filter(|token| matcher.allows(*token)).collect();
        let sampled = next[(crate::sampling::uniform(seed, position) * next.len() as f64) as usize];
        let token = if position < 60 {
            sampled
        } else {
            matcher.simulate_token(sampled)
        };
        if token == EOS {
            return Some(text(&output));
        }
        output.push(token);
        matcher.accept(token);
    }
    None
}

#[test]
fn eos_is_allowed_when_accepting_and_forced_when_complete() {
    let grammars = grammar_cache();
    let number = StructuredOutput::Regex("[0-9]{2,3}".to_owned());
    assert!(!allowed(&grammars, &number, "4").contains(&EOS));
    let accepting = allowed(&grammars, &number, "42");
    assert!(
        accepting.contains(&EOS) && accepting.len() == 11,
        "{accepting:?}"
    );
    assert_eq!(allowed(&grammars, &number, "421"), [EOS]);
    // A suppressed EOS stays masked while other tokens are allowed.
    let mut matcher = grammars
        .create_matcher(&number, &tokens("42"))
        .expect("prefix matches");
    matcher.update_mask(&[EOS]).expect("mask computes");
    assert!(!matcher.allows(EOS) && matcher.allows(tokens("1")[0]));
    matcher.accept(tokens("1")[0]);
    matcher.update_mask(&[EOS]).expect("mask computes");
    assert!(matcher.allows(EOS));
}

#[test]
fn choices_match_literally() {
    let grammars = grammar_cache();
    let texts = [
        "a",
        "ab",
        "x.*/y\\",
        "\"quoted\"\n",
        "grüße (1|2)",
        "-+[]{}^$#&~ ",
    ];
    let constraint = StructuredOutput::Choice(texts.map(str::to_owned).to_vec());
    for text in texts {
        assert!(
            allowed(&grammars, &constraint, text).contains(&EOS),
            "{text:?}"
        );
    }
    assert_eq!(allowed(&grammars, &constraint, "a"), [tokens("b")[0], EOS]);
    assert!(grammars.create_matcher(&constraint, &tokens("x!")).is_err());
}

#[test]
fn json_object_mode_produces_objects() {
    let grammars = grammar_cache();
    for seed in 0..20 {
        let output = random_output(&grammars, &StructuredOutput::Object, seed)
            .expect("output should finish");
        assert!(
            serde_json::from_str::<Value>(&output).is_ok_and(|value| value.is_object()),
            "{output}"
        );
    }
}

#[test]
fn grammar_embeds_schema_and_excludes_special_tokens() {
    let grammars = grammar_cache();
    let call = r#"start: "<call>" %json {"type": "object", "properties": {"a": {"type": "integer"}}, "required": ["a"], "additionalProperties": false} "</call>""#;
    let constraint = StructuredOutput::Grammar(call.to_owned());
    assert_eq!(
        allowed(&grammars, &constraint, "<call>{\"a\": 4}</call>"),
        [EOS]
    );
    let any = StructuredOutput::Regex("(?s:.*)".to_owned());
    assert!(
        !allowed(&grammars, &any, "<|im_start|").contains(&256),
        "the <|im_start|> special token must be masked"
    );
}

#[test]
fn invalid_constraints_are_rejected_with_reason() {
    let grammars = grammar_cache();
    for (constraint, reason) in [
        (schema(&json!({"type": "wat"})), "wat"),
        (schema(&json!({"$ref": "#/$defs/none"})), "none"),
        (
            schema(&json!({"type": "string", "pattern": "(?=a)b"})),
            "regex",
        ),
        (schema(&json!({"$ref": "#"})), ""),
        (schema(&json!(false)), "nothing"),
        (StructuredOutput::Schema("{".to_owned()), "not valid JSON"),
        (StructuredOutput::Regex("(".to_owned()), "regex"),
        (
            StructuredOutput::Grammar("start: nowhere".to_owned()),
            "nowhere",
        ),
        (
            StructuredOutput::Choice(Vec::new()),
            "the list of choices is empty",
        ),
        (
            StructuredOutput::Regex("a".repeat(MAX_CONSTRAINT_BYTES + 1)),
            "65537 bytes",
        ),
    ] {
        let error = grammars
            .precompile(&constraint)
            .expect_err("rejected")
            .to_string();
        assert!(
            error.contains(reason) && error.len() < 1_500,
            "{constraint:?}: {error}"
        );
        assert!(
            !error.contains("backtrace") && !error.contains("panic"),
            "{error}"
        );
    }

    assert_eq!(num_entries(&grammars), 0, "invalid grammars are not cached");
}

#[test]
fn tag_marker_matches_a_special_token() {
    let grammars = grammar_cache();
    let tag = Format::sequence([Format::until("<|im_start|>"), Format::literal("b")]).into();
    let output = [tokens("a"), vec![256], tokens("b")].concat();
    let matcher = grammars
        .create_matcher(&tag, &output)
        .expect("prefix matches");
    assert!(matcher.allows(EOS));
    assert!(!allowed(&grammars, &tag, "a").contains(&EOS));
}

#[test]
fn tag_error_omits_the_generated_grammar() {
    let schema = JsonSchema::new(&json!({"type": "wat"}), Enforcement::Strict);
    let tag = Format::sequence([
        Format::literal("<call>"),
        Format::Value(schema, ValueSyntax::Json),
    ]);
    let error = grammar_cache()
        .precompile(&tag.into())
        .expect_err("rejected")
        .to_string();
    assert!(
        error.contains("wat") && !error.contains(['%', '|']),
        "{error}"
    );
}

#[test]
fn lowered_number_range_is_exact() {
    let grammars = grammar_cache();
    for (low, high) in [(-121, -9), (-1, 0), (0, 1), (7, 110), (-10, 99)] {
        let range = json!({"type": "number", "exclusiveMinimum": low, "maximum": high});
        let value = Format::Value(
            JsonSchema::new(&range, Enforcement::Strict),
            ValueSyntax::Gemma,
        );
        let tag = Format::sequence([value, Format::literal(";")]).into();
        for halves in 2 * low - 4..2 * high + 4 {
            let text = format!("{};", f64::from(halves) / 2.0);
            let is_accepted = grammars.create_matcher(&tag, &tokens(&text)).is_ok();
            assert_eq!(
                is_accepted,
                2 * low < halves && halves <= 2 * high,
                "{text} in {range}"
            );
        }
    }
}

fn num_entries(grammars: &GrammarCache) -> usize {
    let output = format!("{grammars:?}");
    output
        .trim_start_matches("GrammarCache(")
        .split(' ')
        .next()
        .and_then(|count| count.parse().ok())
        .expect("debug output has the entry count")
}

/// Returns maximum-size grammars in which each rule references the next.
fn reference_chains() -> [StructuredOutput; 3] {
    let name = |index: usize| {
        format!("{index:x}").replace(|c: char| c.is_ascii_digit(), "g") + &format!("{index}")
    };

    let chain = |first: String, link: &dyn Fn(usize) -> String, last: &dyn Fn(usize) -> String| {
        let mut text = first;
        let mut index = 0;
        while text.len() < MAX_CONSTRAINT_BYTES - 200 {
            text += &link(index);
            index += 1;
        }
        text + &last(index)
    };

    let rule = |index: usize| format!("r{index}:\"x\"r{}\n", index + 1);
    let term = |index: usize| format!("R{index}:\"x\"R{}\n", index + 1);
    let list = |index: usize| {
        format!(
            "\"{0}\":{{\"minItems\":1,\"items\":{{\"$ref\":\"#/d/{1}\"}}}},",
            name(index),
            name(index + 1)
        )
    };

    [
        StructuredOutput::Grammar(chain("start:r0\n".to_owned(), &rule, &|index| {
            format!("r{index}:\"x\"\n")
        })),
        StructuredOutput::Grammar(chain("start:R0\n".to_owned(), &term, &|index| {
            format!("R{index}:\"x\"\n")
        })),
        StructuredOutput::Schema(chain(
            format!("{{\"$ref\":\"#/d/{}\",\"d\":{{", name(0)),
            &list,
            &|index| format!("\"{}\":{{}}}}}}", name(index)),
        )),
    ]
}

#[test]
fn adversarial_grammars_do_not_crash() {
    let grammars = grammar_cache();
    let optional: Map<String, Value> = (0..5_000)
        .map(|index| (format!("p{index}"), json!({})))
        .collect();
    let adversarial = [
        schema(&json!({"type": "object", "properties": optional})),
        schema(&json!({"type": "string", "minLength": 1_000_000_000})),
        schema(&json!({"type": "array", "minItems": 1_000_000_000, "items": {"type": "integer"}})),
        StructuredOutput::Regex("((a{1000}){1000}){1000}".to_owned()),
        StructuredOutput::Regex("(.*a.{20})+b".to_owned()),
        StructuredOutput::Grammar(format!(
            "start: {}\"a\"{}",
            "(".repeat(30_000),
            ")".repeat(30_000)
        )),
        StructuredOutput::Grammar("start: start start | \"a\" | start start start".to_owned()),
    ];

    for constraint in adversarial.into_iter().chain(reference_chains()) {
        // Each grammar must be rejected or run on a normal-sized stack.
        if let Ok(mut matcher) = grammars.create_matcher(&constraint, &[]) {
            for position in 0..100 {
                if matcher.update_mask(&[]).is_err() {
                    break;
                }
                matcher.accept(matcher.simulate_token(position % 90));
            }
        }
    }

    let simple = StructuredOutput::Regex("[a-z]+".to_owned());
    assert_eq!(
        allowed(&grammars, &simple, "").len(),
        26,
        "other grammars still work"
    );
}

#[test]
fn large_multiple_of_is_rejected_instead_of_exhausting_memory() {
    let grammars = grammar_cache();
    let compile = |divisor: u32| grammars.precompile(&schema(&json!({"multipleOf": divisor})));

    assert_eq!(compile(60), Ok(()));
    let error = compile(16_777_215).expect_err("rejected").to_string();
    assert!(error.contains("multipleOf"), "{error}");
}

#[test]
fn cache_is_bounded_by_count_and_size() {
    let grammars = grammar_cache();
    for index in 0..100 {
        grammars
            .precompile(&StructuredOutput::Regex(format!("a{index}")))
            .expect("compiles");
    }
    assert_eq!(num_entries(&grammars), 32);
    for index in 0..8 {
        grammars
            .precompile(&StructuredOutput::Choice(vec![
                format!("{index}").repeat(MAX_CONSTRAINT_BYTES / 2),
            ]))
            .expect("compiles");
    }
    assert!(num_entries(&grammars) < 12, "{grammars:?}");
}

/// Generates schemas in the subset that `is_valid` supports.
fn schemas() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(json!({"type": "integer"})),
        // An unbounded number could overflow the JSON parser.
        Just(json!({"type": "number", "minimum": -0.5, "maximum": 1_000})),
        Just(json!({"type": "boolean"})),
        Just(json!({"type": "null"})),
        Just(json!({"type": "string"})),
        Just(json!({"type": "string", "minLength": 2, "maxLength": 5})),
        Just(json!({"type": "integer", "minimum": -3, "maximum": 120})),
        Just(json!({"enum": ["red", "green", 7, null, {"a": [1]}]})),
    ];

    leaf.prop_recursive(3, 12, 3, |inner| {
        let fields = prop::collection::vec((inner.clone(), any::<bool>()), 0..4);
        let object = fields.prop_map(|fields| {
            let name = |index: usize| ["name", "ü \"q\"", "z", "a_b"][index].to_owned();
            let properties: Map<String, Value> =
                fields.iter().enumerate().map(|(index, (schema, _))| (name(index), schema.clone())).collect();
            let required: Vec<String> =
                fields.iter().enumerate().filter(|(_, (_, required))| *required).map(|(index, _)| name(index)).collect();
            json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
        });

        prop_oneof![
            object,
            inner.clone().prop_map(|items| json!({"type": "array", "items": items, "minItems": 1, "maxItems": 3})),
            prop::collection::vec(inner, 1..3).prop_map(|variants| json!({"anyOf": variants})),
        ]
    })
}

/// Minimal JSON Schema validator.
fn is_valid(schema: &Value, value: &Value) -> bool {
    if let Some(variants) = schema["anyOf"].as_array() {
        return variants.iter().any(|variant| is_valid(variant, value));
    }
    if let Some(values) = schema["enum"].as_array() {
        return values.contains(value);
    }

    let within = |size: usize, min: &str, max: &str| {
        let min = schema[min].as_u64().unwrap_or(0);
        let max = schema[max].as_u64().unwrap_or(u64::MAX);
        (min..=max).contains(&(size as u64))
    };

    match (schema["type"].as_str().expect("schema has a type"), value) {
        ("null", Value::Null) | ("boolean", Value::Bool(_)) => true,
        (kind @ ("integer" | "number"), Value::Number(number)) => {
            let min = schema["minimum"].as_f64().unwrap_or(f64::NEG_INFINITY);
            let max = schema["maximum"].as_f64().unwrap_or(f64::INFINITY);
            number.as_f64().is_some_and(|number| {
                (kind == "number" || number.fract() == 0.0) && (min..=max).contains(&number)
            })
        }
        ("string", Value::String(text)) => within(text.chars().count(), "minLength", "maxLength"),
        ("array", Value::Array(items)) => {
            within(items.len(), "minItems", "maxItems")
                && items.iter().all(|item| is_valid(&schema["items"], item))
        }
        ("object", Value::Object(fields)) => {
            let properties = schema["properties"].as_object().expect("properties");
            let required = schema["required"]
                .as_array()
                .expect("field should be an array")
                .iter()
                .filter_map(Value::as_str);
            required.clone().all(|name| fields.contains_key(name))
                && fields.iter().all(|(name, value)| {
                    properties
                        .get(name)
                        .is_some_and(|schema| is_valid(schema, value))
                })
        }
        _ => false,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn random_output_matches_schema(json_schema in schemas(), seed in any::<u64>()) {
        let grammars = grammar_cache();
        for seed in [seed, seed ^ 1, seed ^ 2] {
            let output = random_output(&grammars, &schema(&json_schema), seed);
            let output = output.ok_or_else(|| TestCaseError::fail(format!("output for {json_schema} did not finish")))?;
            let value: Value = serde_json::from_str(&output).map_err(|error| TestCaseError::fail(format!("{output}: {error}")))?;
            prop_assert!(is_valid(&json_schema, &value), "{output} does not match {json_schema}");
        }
    }

    #[test]
    fn mask_depends_only_on_output_tokens(json_schema in schemas(), seed in any::<u64>()) {
        let grammars = grammar_cache();
        let other_grammars = grammar_cache();
        let constraint = schema(&json_schema);
        let output = tokens(&random_output(&grammars, &constraint, seed).unwrap_or_default());
        let mut matcher = grammars.create_matcher(&constraint, &[]).expect("compiles");
        for (index, token) in output.iter().enumerate() {
            matcher.update_mask(&[]).expect("mask computes");
            // Simulates resuming on another worker.
            let other = other_grammars.create_matcher(&constraint, &output[..index]).expect("prefix matches");
            prop_assert!((0..=EOS).all(|token| matcher.allows(token) == other.allows(token)), "{json_schema} after {index}");
            matcher.accept(*token);
        }
    }
}
