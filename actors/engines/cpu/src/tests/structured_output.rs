//! Structured output tests. The default model rarely produces valid JSON without constraints.

use serde_json::{Value, json};
use starling_engine::{Engine, LoadedModel, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SamplingParams};
use starling_protocol::structured_output::StructuredOutput;
use tokenizers::{DecodeOptions, EncodeOptions, Tokenizer};

use super::super::EmbeddedModel;
use super::real_model::{model, request, run_until_idle};

const SEEDS: u64 = 20;

fn person_schema() -> StructuredOutput {
    let schema = json!({
        "type": "object",
        "properties": {
            "name": {"type": "string", "maxLength": 30},
            "age": {"type": "integer", "minimum": 0, "maximum": 130},
            "likes": {"type": "array", "items": {"enum": ["tea", "rain", "trains"]}, "maxItems": 3},
            "home": {"$ref": "#/$defs/home"},
        },
        "required": ["name", "age", "likes", "home"],
        "additionalProperties": false,
        "$defs": {"home": {"anyOf": [{"type": "null"}, {"type": "string", "maxLength": 20}]}},
    });
    StructuredOutput::Schema(schema.to_string())
}

fn tokenizer(model: &EmbeddedModel) -> Tokenizer {
    tokenizers::from_str(&model.bundle().tokenizer_json).unwrap()
}

/// Builds a request that samples at temperature 1 under `constraint`.
fn constrained_request(
    engine: &dyn Engine,
    model: &EmbeddedModel,
    id: u64,
    seed: u64,
    constraint: StructuredOutput,
) -> SequenceRequest {
    let text = "<|im_start|>user\nDescribe a person as JSON.<|im_end|>\n<|im_start|>assistant\n";
    let prompt = tokenizer(model)
        .encode(text, &EncodeOptions::no_specials())
        .wait()
        .unwrap()[0]
        .ids()
        .to_vec();
    let sampling = SamplingParams {
        temperature: 1.0,
        seed,
        ..SamplingParams::greedy()
    };
    SequenceRequest {
        sampling,
        structured_output: Some(constraint),
        ..request(engine, id, &prompt, 400, false)
    }
}

fn assert_matches_schema(text: &str) {
    let person: Value =
        serde_json::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let fields: Vec<&String> = person
        .as_object()
        .expect("output should be an object")
        .keys()
        .collect();
    assert_eq!(
        fields,
        ["name", "age", "likes", "home"],
        "fields must follow the schema's order"
    );

    assert!(
        person["name"]
            .as_str()
            .is_some_and(|name| name.chars().count() <= 30),
        "{text}"
    );
    assert!(
        person["age"].as_u64().is_some_and(|age| age <= 130),
        "{text}"
    );

    let likes = person["likes"]
        .as_array()
        .expect("field should be an array");
    assert!(
        likes.len() <= 3
            && likes
                .iter()
                .all(|like| ["tea", "rain", "trains"].iter().any(|t| like == t)),
        "{text}"
    );

    assert!(
        person["home"].is_null() || person["home"].as_str().is_some_and(|home| home.len() <= 80),
        "{text}"
    );
}

#[test]
#[ignore = "needs the default model"]
fn output_matches_schema_for_every_seed() {
    let model = model(0);
    let mut engine = model.create_engine();
    let tokenizer = tokenizer(&model);

    for seed in 0..SEEDS {
        engine
            .submit(constrained_request(
                &*engine,
                &model,
                seed,
                seed,
                person_schema(),
            ))
            .unwrap();
    }

    let outputs = run_until_idle(&mut *engine);
    let mut texts = std::collections::HashSet::new();
    for (tokens, _, finish) in outputs.values() {
        let ids: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
        let text = tokenizer.decode(&ids, &DecodeOptions::default()).unwrap();
        assert_eq!(*finish, Some(FinishReason::Stop), "{text}");
        assert!(
            model.card().eos_ids.contains(ids.last().unwrap()),
            "output must end with EOS: {text}"
        );
        assert_matches_schema(&text);
        texts.insert(text);
        // Logprobs are computed before masking, so the sampled token is not always the top one.
        let is_top_token =
            |token: &starling_protocol::sampling::SampledToken| token.top[0].id == token.id;
        assert!(tokens.iter().any(|token| !is_top_token(token)) && tokens.iter().any(is_top_token));
    }

    assert!(
        texts.len() as u64 > SEEDS / 2,
        "different seeds should give different outputs: {texts:?}"
    );
}

#[test]
#[ignore = "needs the default model"]
fn resumed_structured_output_matches_uninterrupted_output() {
    let model = model(0);
    let mut engine = model.create_engine();
    for seed in 0..2 {
        engine
            .submit(constrained_request(
                &*engine,
                &model,
                seed,
                seed,
                person_schema(),
            ))
            .unwrap();
    }

    let full_outputs = run_until_idle(&mut *engine);
    let ids =
        |id: u64| -> Vec<TokenId> { full_outputs[&id].0.iter().map(|token| token.id).collect() };

    let mut target = model.create_engine();
    let splits = |seed: u64| {
        (1..ids(seed).len())
            .step_by(5)
            .map(move |split| (seed, split))
    };
    let splits: Vec<(u64, usize)> = splits(0).chain(splits(1)).collect();

    for group in splits.chunks(16) {
        for (index, (seed, split)) in group.iter().enumerate() {
            let original =
                constrained_request(&*target, &model, index as u64, *seed, person_schema());
            let prompt = [&original.prompt, &ids(*seed)[..*split]].concat();
            target
                .submit(SequenceRequest {
                    prompt: prompt.into(),
                    resumed_tokens: *split as u32,
                    ..original
                })
                .unwrap();
        }

        let resumed = run_until_idle(&mut *target);
        for (index, (seed, split)) in group.iter().enumerate() {
            let (tokens, _, finish) = &resumed[&(index as u64)];
            let token_ids: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
            assert_eq!(
                (token_ids.as_slice(), *finish),
                (&ids(*seed)[*split..], full_outputs[seed].2),
                "seed {seed}, resumed at {split}"
            );
        }
    }
}

#[test]
#[ignore = "needs the default model"]
fn completed_grammar_overrides_min_tokens_and_ignore_eos() {
    let model = model(0);
    let mut engine = model.create_engine();
    let constraint = || StructuredOutput::Choice(vec!["yes".to_owned(), "no".to_owned()]);
    let mut long = constrained_request(&*engine, &model, 0, 1, constraint());
    long.stop.min_tokens = 50;
    long.stop.ignore_eos = true;
    engine.submit(long).unwrap();
    engine
        .submit(constrained_request(&*engine, &model, 1, 1, constraint()))
        .unwrap();
    let outputs = run_until_idle(&mut *engine);
    for (tokens, _, finish) in outputs.values() {
        let ids: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
        let text = tokenizer(&model)
            .decode(&ids, &DecodeOptions::default())
            .unwrap();
        assert!(
            (text == "yes" || text == "no") && *finish == Some(FinishReason::Stop),
            "{text:?} {finish:?}"
        );
    }
}
