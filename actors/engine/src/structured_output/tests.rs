//! Guides over a vocabulary of single bytes: whatever a model would choose, the answer has its form.

use proptest::prelude::*;
use serde_json::Map;
use serde_json::Value;
use serde_json::json;
use starling_ids::TokenId;
use starling_protocol::structured_output::BYTES_MAX;
use starling_protocol::structured_output::Guide;

use super::*;
use crate::model::LoadedModel;
use crate::simulated::SimulatedModel;
use crate::simulated::tests::options;

/// The end token of the vocabulary; those of bytes are below it.
const END: TokenId = 257;

fn guides() -> Guides {
    let model = SimulatedModel::load(&options()).expect("loads");
    Guides::new(model.bundle(), model.card())
}

fn schema(schema: &Value) -> Guide {
    Guide::Schema(schema.to_string())
}

/// Bytes in the order in which the vocabulary numbers them.
fn order() -> Vec<u8> {
    let visible = |byte: &u8| matches!(byte, b'!'..=b'~' | 0xa1..=0xac | 0xae..=0xff);
    (0..=u8::MAX).filter(visible).chain((0..=u8::MAX).filter(|byte| !visible(byte))).collect()
}

fn tokens(text: &str) -> Vec<TokenId> {
    let order = order();
    let number = |byte: u8| order.iter().position(|known| *known == byte).expect("every byte is there") as TokenId;
    text.bytes().map(number).collect()
}

fn text(said: &[TokenId]) -> String {
    let order = order();
    String::from_utf8(said.iter().map(|token| order[*token as usize]).collect()).expect("UTF-8")
}

/// What may come after `said`.
fn allowed(guides: &Guides, guide: &Guide, said: &str) -> Vec<TokenId> {
    let course = guides.begin(guide, &tokens(said)).expect("follows");
    (0..=END).filter(|token| course.allows(*token)).collect()
}

/// Chooses at random among what may come next, and closes what it can after a while. `None` when that takes too long.
fn wander(guides: &Guides, guide: &Guide, seed: u64) -> Option<String> {
    let mut course = guides.begin(guide, &[]).expect("compiles");
    let mut said = Vec::new();
    for position in 0..2_000 {
        course.look(&[]).expect("goes on");
        let next: Vec<TokenId> = (0..=END).filter(|token| course.allows(*token)).collect();
        let drawn = next[(crate::sampling::uniform(seed, position) * next.len() as f64) as usize];
        let token = if position < 60 { drawn } else { course.plain(drawn) };
        if token == END {
            return Some(text(&said));
        }
        said.push(token);
        course.accept(token);
    }
    None
}

#[test]
fn an_answer_may_end_where_it_is_whole_and_must_where_nothing_can_follow() {
    let guides = guides();
    let number = Guide::Regex("[0-9]{2,3}".to_owned());
    assert!(!allowed(&guides, &number, "4").contains(&END));
    let between = allowed(&guides, &number, "42");
    assert!(between.contains(&END) && between.len() == 11, "{between:?}");
    assert_eq!(allowed(&guides, &number, "421"), [END]);
    // An end that is not wanted yet is held back as long as there is something else to say.
    let mut course = guides.begin(&number, &tokens("42")).expect("follows");
    course.look(&[END]).expect("goes on");
    assert!(!course.allows(END) && course.allows(tokens("1")[0]));
    course.accept(tokens("1")[0]);
    course.look(&[END]).expect("goes on");
    assert!(course.allows(END));
}

#[test]
fn a_choice_is_one_of_its_texts_whatever_they_hold() {
    let guides = guides();
    let texts = ["a", "ab", "x.*/y\\", "\"quoted\"\n", "grüße (1|2)", "-+[]{}^$#&~ "];
    let guide = Guide::Choice(texts.map(str::to_owned).to_vec());
    for text in texts {
        assert!(allowed(&guides, &guide, text).contains(&END), "{text:?}");
    }
    assert_eq!(allowed(&guides, &guide, "a"), [tokens("b")[0], END]);
    assert!(guides.begin(&guide, &tokens("x!")).is_err());
}

#[test]
fn any_object_is_json() {
    let guides = guides();
    for seed in 0..20 {
        let said = wander(&guides, &Guide::Object, seed).expect("ends");
        assert!(serde_json::from_str::<Value>(&said).is_ok_and(|value| value.is_object()), "{said}");
    }
}

#[test]
fn a_grammar_may_hold_a_schema_and_special_tokens_are_never_text() {
    let guides = guides();
    let call = r#"start: "<call>" %json {"type": "object", "properties": {"a": {"type": "integer"}}, "required": ["a"], "additionalProperties": false} "</call>""#;
    let guide = Guide::Grammar(call.to_owned());
    assert_eq!(allowed(&guides, &guide, "<call>{\"a\": 4}</call>"), [END]);
    let any = Guide::Regex("(?s:.*)".to_owned());
    assert!(!allowed(&guides, &any, "<|im_start|").contains(&256), "the token that begins a message");
}

#[test]
fn what_cannot_be_followed_is_refused_with_the_reason() {
    let guides = guides();
    for (guide, reason) in [
        (schema(&json!({"type": "wat"})), "wat"),
        (schema(&json!({"$ref": "#/$defs/none"})), "none"),
        (schema(&json!({"type": "string", "pattern": "(?=a)b"})), "regex"),
        (schema(&json!({"$ref": "#"})), ""),
        (schema(&json!(false)), "nothing"),
        (Guide::Schema("{".to_owned()), "no JSON"),
        (Guide::Regex("(".to_owned()), "regex"),
        (Guide::Grammar("start: nowhere".to_owned()), "nowhere"),
        (Guide::Choice(Vec::new()), "nothing to choose"),
        (Guide::Regex("a".repeat(BYTES_MAX + 1)), "65537 bytes"),
    ] {
        let error = guides.prepare(&guide).expect_err("refused").to_string();
        assert!(error.contains(reason) && error.len() < 1_500, "{guide:?}: {error}");
        assert!(!error.contains("backtrace") && !error.contains("panic"), "{error}");
    }
    assert_eq!(kept(&guides), 0, "nothing of them is kept");
}

fn kept(guides: &Guides) -> usize {
    let said = format!("{guides:?}");
    said.trim_start_matches("Guides(").split(' ').next().and_then(|count| count.parse().ok()).expect("a count")
}

/// Texts as long as can be that refer from one part to the next.
fn chains() -> [Guide; 3] {
    let name = |at: usize| format!("{at:x}").replace(|c: char| c.is_ascii_digit(), "g") + &format!("{at}");
    let chain = |first: String, link: &dyn Fn(usize) -> String, last: &dyn Fn(usize) -> String| {
        let (mut text, mut at) = (first, 0);
        while text.len() < BYTES_MAX - 200 {
            text += &link(at);
            at += 1;
        }
        text + &last(at)
    };
    let rule = |at: usize| format!("r{at}:\"x\"r{}\n", at + 1);
    let term = |at: usize| format!("R{at}:\"x\"R{}\n", at + 1);
    let list =
        |at: usize| format!("\"{0}\":{{\"minItems\":1,\"items\":{{\"$ref\":\"#/d/{1}\"}}}},", name(at), name(at + 1));
    [
        Guide::Grammar(chain("start:r0\n".to_owned(), &rule, &|at| format!("r{at}:\"x\"\n"))),
        Guide::Grammar(chain("start:R0\n".to_owned(), &term, &|at| format!("R{at}:\"x\"\n"))),
        Guide::Schema(chain(format!("{{\"$ref\":\"#/d/{}\",\"d\":{{", name(0)), &list, &|at| {
            format!("\"{}\":{{}}}}}}", name(at))
        })),
    ]
}

#[test]
fn a_guide_made_to_break_its_reader_breaks_nothing() {
    let guides = guides();
    let optional: Map<String, Value> = (0..5_000).map(|at| (format!("p{at}"), json!({}))).collect();
    let hostile = [
        schema(&json!({"type": "object", "properties": optional})),
        schema(&json!({"type": "string", "minLength": 1_000_000_000})),
        schema(&json!({"type": "array", "minItems": 1_000_000_000, "items": {"type": "integer"}})),
        Guide::Regex("((a{1000}){1000}){1000}".to_owned()),
        Guide::Regex("(.*a.{20})+b".to_owned()),
        Guide::Grammar(format!("start: {}\"a\"{}", "(".repeat(30_000), ")".repeat(30_000))),
        Guide::Grammar("start: start start | \"a\" | start start start".to_owned()),
    ];
    for guide in hostile.into_iter().chain(chains()) {
        // Refused, or followed on a stack of ordinary size.
        if let Ok(mut course) = guides.begin(&guide, &[]) {
            for position in 0..100 {
                if course.look(&[]).is_err() {
                    break;
                }
                course.accept(course.plain(position % 90));
            }
        }
    }
    let plain = Guide::Regex("[a-z]+".to_owned());
    assert_eq!(allowed(&guides, &plain, "").len(), 26, "others go on");
}

#[test]
fn guides_are_kept_as_long_as_there_is_room() {
    let guides = guides();
    for at in 0..100 {
        guides.prepare(&Guide::Regex(format!("a{at}"))).expect("compiles");
    }
    assert_eq!(kept(&guides), 32);
    for at in 0..8 {
        guides.prepare(&Guide::Choice(vec![format!("{at}").repeat(BYTES_MAX / 2)])).expect("compiles");
    }
    assert!(kept(&guides) < 12, "{guides:?}");
}

/// A schema and what it means, for schemas small enough to check by hand.
fn schemas() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(json!({"type": "integer"})),
        // One without bounds may be larger than what programs read.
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
            let name = |at: usize| ["name", "ü \"q\"", "z", "a_b"][at].to_owned();
            let properties: Map<String, Value> =
                fields.iter().enumerate().map(|(at, (schema, _))| (name(at), schema.clone())).collect();
            let required: Vec<String> =
                fields.iter().enumerate().filter(|(_, (_, required))| *required).map(|(at, _)| name(at)).collect();
            json!({"type": "object", "properties": properties, "required": required, "additionalProperties": false})
        });
        prop_oneof![
            object,
            inner.clone().prop_map(|items| json!({"type": "array", "items": items, "minItems": 1, "maxItems": 3})),
            prop::collection::vec(inner, 1..3).prop_map(|ways| json!({"anyOf": ways})),
        ]
    })
}

/// Whether a value is what one of these schemas describes.
fn valid(schema: &Value, value: &Value) -> bool {
    if let Some(ways) = schema["anyOf"].as_array() {
        return ways.iter().any(|way| valid(way, value));
    }
    if let Some(values) = schema["enum"].as_array() {
        return values.contains(value);
    }
    let within = |size: usize, least: &str, most: &str| {
        let (least, most) = (schema[least].as_u64().unwrap_or(0), schema[most].as_u64().unwrap_or(u64::MAX));
        (least..=most).contains(&(size as u64))
    };
    match (schema["type"].as_str().expect("a type"), value) {
        ("null", Value::Null) | ("boolean", Value::Bool(_)) => true,
        (kind @ ("integer" | "number"), Value::Number(number)) => {
            let least = schema["minimum"].as_f64().unwrap_or(f64::NEG_INFINITY);
            let most = schema["maximum"].as_f64().unwrap_or(f64::INFINITY);
            number
                .as_f64()
                .is_some_and(|number| (kind == "number" || number.fract() == 0.0) && (least..=most).contains(&number))
        }
        ("string", Value::String(text)) => within(text.chars().count(), "minLength", "maxLength"),
        ("array", Value::Array(items)) => {
            within(items.len(), "minItems", "maxItems") && items.iter().all(|item| valid(&schema["items"], item))
        }
        ("object", Value::Object(fields)) => {
            let properties = schema["properties"].as_object().expect("properties");
            let required = schema["required"].as_array().expect("a list").iter().filter_map(Value::as_str);
            required.clone().all(|name| fields.contains_key(name))
                && fields.iter().all(|(name, value)| properties.get(name).is_some_and(|schema| valid(schema, value)))
        }
        _ => false,
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn whatever_is_chosen_an_answer_that_ends_is_what_its_schema_describes(wanted in schemas(), seed in any::<u64>()) {
        let guides = guides();
        for seed in [seed, seed ^ 1, seed ^ 2] {
            let said = wander(&guides, &schema(&wanted), seed);
            let said = said.ok_or_else(|| TestCaseError::fail(format!("{wanted} has no end")))?;
            let value: Value = serde_json::from_str(&said).map_err(|error| TestCaseError::fail(format!("{said}: {error}")))?;
            prop_assert!(valid(&wanted, &value), "{wanted} does not describe {said}");
        }
    }

    #[test]
    fn what_may_come_next_depends_on_the_tokens_alone(wanted in schemas(), seed in any::<u64>()) {
        let (guides, others) = (guides(), guides());
        let guide = schema(&wanted);
        let said = tokens(&wander(&guides, &guide, seed).unwrap_or_default());
        let mut course = guides.begin(&guide, &[]).expect("compiles");
        for (at, token) in said.iter().enumerate() {
            course.look(&[]).expect("goes on");
            // Another worker that has only the tokens.
            let other = others.begin(&guide, &said[..at]).expect("follows");
            prop_assert!((0..=END).all(|token| course.allows(token) == other.allows(token)), "{wanted} after {at}");
            course.accept(*token);
        }
    }
}
