//! Guides over the default model, which by itself rarely says what a program can read.

use serde_json::Value;
use serde_json::json;
use starling_ids::TokenId;
use tokenizers::Tokenizer;

use super::super::EmbeddedModel;
use super::real_model::model;
use super::real_model::request;
use super::real_model::run;
use starling_engine::Engine;
use starling_engine::SequenceRequest;
use starling_engine::LoadedModel;
use starling_protocol::sampling::FinishReason;
use starling_protocol::sampling::SamplingParams;
use starling_protocol::structured_output::Guide;

const SEEDS: u64 = 20;

fn person() -> Guide {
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
    Guide::Schema(schema.to_string())
}

fn tokenizer(model: &EmbeddedModel) -> Tokenizer {
    model.bundle().tokenizer_json.parse().unwrap()
}

/// At temperature 1: the model's own distribution, as far as the guide lets it.
fn ask(engine: &dyn Engine, model: &EmbeddedModel, id: u64, seed: u64, guide: Guide) -> SequenceRequest {
    let text = "<|im_start|>user\nDescribe a person as JSON.<|im_end|>\n<|im_start|>assistant\n";
    let prompt = tokenizer(model).encode(text, false).unwrap().get_ids().to_vec();
    let sampling = SamplingParams { temperature: 1.0, seed, ..SamplingParams::greedy() };
    SequenceRequest { sampling, guide: Some(guide), ..request(engine, id, &prompt, 400, false) }
}

fn check(text: &str) {
    let person: Value = serde_json::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let fields: Vec<&String> = person.as_object().expect("an object").keys().collect();
    assert_eq!(fields, ["name", "age", "likes", "home"], "in the schema's order");
    assert!(person["name"].as_str().is_some_and(|name| name.chars().count() <= 30), "{text}");
    assert!(person["age"].as_u64().is_some_and(|age| age <= 130), "{text}");
    let likes = person["likes"].as_array().expect("a list");
    assert!(likes.len() <= 3 && likes.iter().all(|like| ["tea", "rain", "trains"].iter().any(|t| like == t)), "{text}");
    assert!(person["home"].is_null() || person["home"].as_str().is_some_and(|home| home.len() <= 80), "{text}");
}

#[test]
fn answers_to_a_schema_are_what_it_describes_for_every_seed() {
    let model = model(0);
    let (mut engine, tokenizer) = (model.engine(), tokenizer(&model));
    for seed in 0..SEEDS {
        engine.submit(ask(&*engine, &model, seed, seed, person())).unwrap();
    }
    let answers = run(&mut *engine);
    let mut texts = std::collections::HashSet::new();
    for (tokens, _, finish) in answers.values() {
        let ids: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
        let text = tokenizer.decode(&ids, true).unwrap();
        assert_eq!(*finish, Some(FinishReason::Stop), "{text}");
        assert!(model.card().eos_ids.contains(ids.last().unwrap()), "an end token is the last: {text}");
        check(&text);
        texts.insert(text);
        // Log-probabilities are those of the model, which would often have said something else.
        let own = |token: &starling_protocol::sampling::SampledToken| token.top[0].id == token.id;
        assert!(tokens.iter().any(|token| !own(token)) && tokens.iter().any(own));
    }
    assert!(texts.len() as u64 > SEEDS / 2, "seeds differ: {texts:?}");
}

/// TXT-15: an answer with a guide that moves to another worker goes on there token for token, each choice for itself.
#[test]
fn txt_15_a_guided_answer_goes_on_from_every_cut_as_if_it_had_not_been_cut() {
    let model = model(0);
    let mut engine = model.engine();
    for seed in 0..2 {
        engine.submit(ask(&*engine, &model, seed, seed, person())).unwrap();
    }
    let whole = run(&mut *engine);
    let ids = |id: u64| -> Vec<TokenId> { whole[&id].0.iter().map(|token| token.id).collect() };
    let mut other = model.engine();
    let cuts = |seed: u64| (1..ids(seed).len()).step_by(5).map(move |cut| (seed, cut));
    let cuts: Vec<(u64, usize)> = cuts(0).chain(cuts(1)).collect();
    for group in cuts.chunks(16) {
        for (at, (seed, cut)) in group.iter().enumerate() {
            let begun = ask(&*other, &model, at as u64, *seed, person());
            let prompt = [&begun.prompt, &ids(*seed)[..*cut]].concat();
            other.submit(SequenceRequest { prompt: prompt.into(), answered: *cut as u32, ..begun }).unwrap();
        }
        let rest = run(&mut *other);
        for (at, (seed, cut)) in group.iter().enumerate() {
            let (tokens, _, finish) = &rest[&(at as u64)];
            let said: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
            assert_eq!((said.as_slice(), *finish), (&ids(*seed)[*cut..], whole[seed].2), "seed {seed}, cut at {cut}");
        }
    }
}

#[test]
fn a_complete_answer_ends_though_its_client_wished_for_more() {
    let model = model(0);
    let mut engine = model.engine();
    let guide = || Guide::Choice(vec!["yes".to_owned(), "no".to_owned()]);
    let mut long = ask(&*engine, &model, 0, 1, guide());
    (long.stop.tokens_min, long.stop.ignore_eos) = (50, true);
    engine.submit(long).unwrap();
    engine.submit(ask(&*engine, &model, 1, 1, guide())).unwrap();
    let answers = run(&mut *engine);
    for (tokens, _, finish) in answers.values() {
        let ids: Vec<TokenId> = tokens.iter().map(|token| token.id).collect();
        let text = tokenizer(&model).decode(&ids, true).unwrap();
        assert!((text == "yes" || text == "no") && *finish == Some(FinishReason::Stop), "{text:?} {finish:?}");
    }
}
