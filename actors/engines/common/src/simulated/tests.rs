//! Tests the simulated engine through the `Engine` interface.

use std::collections::HashMap;
use std::time::Duration;

use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams, TokenLogprob};
use tokenizers::{DecodeOptions, EncodeOptions};

use super::*;
use crate::interface::{SequenceId, SequenceRequest};

pub(crate) fn options() -> ModelOptions {
    ModelOptions {
        path: None,
        overrides: Default::default(),
        served_name: None,
        kv_bytes: 8 << 20,
        max_num_seqs: 8,
        max_waiting: 64,
        max_num_batched_tokens: 64,
        identity: Default::default(),
    }
}

fn model() -> SimulatedModel {
    SimulatedModel::load(&options()).expect("model should load")
}

fn encode(model: &SimulatedModel, text: &str) -> Vec<TokenId> {
    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).expect("tokenizer");
    tokenizer
        .encode(text, &EncodeOptions::no_specials())
        .wait()
        .expect("encodes")[0]
        .ids()
        .to_vec()
}

fn request(model: &SimulatedModel, id: u64, prompt: &[TokenId]) -> SequenceRequest {
    SequenceRequest {
        id: SequenceId(id),
        prompt: prompt.into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: model.card().hash_seed,
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens: 400,
            min_tokens: 0,
            token_ids: vec![],
            ignore_eos: false,
        },
        logprobs: None,
        priority: 0,
        structured_output: None,
        codec: Default::default(),
        media: Vec::new(),
        trace_parent: None,
    }
}

#[derive(Debug, Default, PartialEq)]
struct Completion {
    tokens: Vec<TokenId>,
    cached: u32,
    finish: Option<FinishReason>,
}

/// Steps until idle. Returns the completions and the total simulated time.
fn run(engine: &mut dyn Engine) -> (HashMap<u64, Completion>, Duration) {
    let mut completions = HashMap::<u64, Completion>::new();
    let mut time = Duration::ZERO;
    for _ in 0..10_000 {
        let output = engine.step().expect("step");
        if output.idle {
            let load = engine.load();
            assert_eq!(
                (
                    load.running,
                    load.waiting,
                    load.prefill_tokens,
                    load.blocks_pinned
                ),
                (0, 0, 0, 0)
            );
            return (completions, time);
        }

        time += output.simulated_time;
        for delta in output.deltas {
            let completion = completions.entry(delta.id.0).or_default();
            assert_eq!(completion.finish, None, "delta after finish");
            assert_eq!(
                delta.cached_tokens.is_some(),
                completion.tokens.is_empty(),
                "cached tokens are reported on the first delta"
            );

            completion.cached += delta.cached_tokens.unwrap_or(0);
            completion
                .tokens
                .extend(delta.tokens.iter().map(|token| token.id));
            completion.finish = delta.finish;
        }
    }

    panic!("engine did not become idle");
}

fn run_single(model: &SimulatedModel, request: SequenceRequest) -> Completion {
    let mut engine = model.core_engine();
    let id = request.id.0;
    engine.submit(request).expect("has capacity");
    run(&mut engine).0.remove(&id).expect("has output")
}

#[test]
fn output_is_text_of_bounded_length() {
    let model = model();
    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).expect("tokenizer");
    let mut lengths = std::collections::HashSet::new();

    for index in 0..40 {
        let prompt = encode(
            &model,
            &format!("<|im_start|>user\nquestion {index}<|im_end|>\n<|im_start|>assistant\n"),
        );
        assert_eq!(prompt[0], tokenizer::START);

        let completion = run_single(&model, request(&model, 1, &prompt));
        assert_eq!(
            (completion.finish, completion.tokens.last()),
            (Some(FinishReason::Stop), Some(&tokenizer::END))
        );
        assert!(
            (16..=200).contains(&completion.tokens.len()),
            "{}",
            completion.tokens.len()
        );
        lengths.insert(completion.tokens.len());

        let text = tokenizer
            .decode(&completion.tokens, &DecodeOptions::default())
            .expect("decodes");
        assert!(
            text.chars().all(|c| c.is_ascii_alphabetic() || c == ' '),
            "{text:?}"
        );
        assert!(
            text.starts_with(|c: char| c.is_ascii_uppercase()) && !text.contains("  "),
            "{text:?}"
        );
    }

    assert!(lengths.len() > 20, "lengths vary: {lengths:?}");
}

#[test]
fn tokenizer_round_trips_any_text() {
    let model = model();
    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).expect("tokenizer");
    for text in [
        "plain",
        " spaces  and\ttabs\n",
        "grüße 東京 🦜\u{200d}🔥",
        "\u{0}\u{1}\u{7f}",
        "",
    ] {
        let ids = encode(&model, text);
        assert_eq!(ids.len(), text.len(), "a token is a byte");
        assert_eq!(
            tokenizer
                .decode(&ids, &DecodeOptions::keep_specials())
                .expect("decodes"),
            text
        );
    }
    assert_eq!(model.bundle().digest(), self::model().bundle().digest());
    assert_eq!(model.card().id.as_str(), "simulated");
}

#[test]
fn output_is_unchanged_by_caching_batching_and_resumption() {
    let model = model();
    let prompts: Vec<Vec<TokenId>> = (0..8)
        .map(|n| encode(&model, &format!("{} {n}", "a common beginning ".repeat(4))))
        .collect();
    let unbatched: Vec<Completion> = prompts
        .iter()
        .map(|prompt| run_single(&model, request(&model, 1, prompt)))
        .collect();

    let mut engine = model.core_engine();
    for round in 0..2 {
        for (n, prompt) in prompts.iter().enumerate() {
            engine
                .submit(request(&model, round * 8 + n as u64, prompt))
                .expect("has capacity");
        }
        let (completions, _) = run(&mut engine);
        for (n, expected) in unbatched.iter().enumerate() {
            let completion = &completions[&(round * 8 + n as u64)];
            assert_eq!(
                (&completion.tokens, completion.finish),
                (&expected.tokens, expected.finish)
            );
            assert!(
                round == 0 && n == 0 || completion.cached >= 64,
                "{round} {n}: {}",
                completion.cached
            );
        }
    }

    // Resume on another engine from the prompt and partial output.
    let (generated, rest) = unbatched[3].tokens.split_at(7);
    let resumed = run_single(
        &model,
        request(&model, 1, &[prompts[3].as_slice(), generated].concat()),
    );
    assert_eq!(resumed.tokens, rest);
}

#[test]
fn preemption_does_not_change_output() {
    let model = SimulatedModel::load(&ModelOptions {
        kv_bytes: 0,
        ..options()
    })
    .expect("model should load");
    assert_eq!(model.limits.kv_blocks, 64);

    let mut engine = model.core_engine();
    let prompts: Vec<Vec<TokenId>> = (0..8)
        .map(|n| encode(&model, &format!("{n} {}", "x".repeat(110))))
        .collect();
    for (n, prompt) in prompts.iter().enumerate() {
        let mut request = request(&model, n as u64, prompt);
        request.stop.max_tokens = 120;
        request.stop.ignore_eos = true;
        engine.submit(request).expect("has capacity");
    }

    let (completions, _) = run(&mut engine);
    assert!(
        engine.scheduler().preemptions() > 0,
        "expected at least one preemption"
    );

    for (n, prompt) in prompts.iter().enumerate() {
        let mut request = request(&model, 1, prompt);
        request.stop.max_tokens = 120;
        request.stop.ignore_eos = true;
        assert_eq!(
            completions[&(n as u64)].tokens,
            run_single(&model, request).tokens
        );
    }

    engine
        .scheduler()
        .check_invariants()
        .expect("invariants hold");
}

#[test]
fn kv_events_match_inventory() {
    let model = SimulatedModel::load(&ModelOptions {
        kv_bytes: 0,
        ..options()
    })
    .expect("model should load");
    let mut engine = model.core_engine();
    let mut reported = std::collections::HashSet::new();

    for n in 0..30 {
        engine
            .submit(request(
                &model,
                n,
                &encode(&model, &format!("{} {}", n / 3, "y".repeat(200))),
            ))
            .expect("has capacity");

        loop {
            let output = engine.step().expect("step");
            for event in output.events {
                match event {
                    starling_kv::events::KvEvent::Stored { blocks, .. } => reported.extend(blocks),
                    starling_kv::events::KvEvent::Removed { blocks } => {
                        blocks
                            .iter()
                            .for_each(|hash| assert!(reported.remove(hash)));
                    }
                    starling_kv::events::KvEvent::Cleared => reported.clear(),
                    other => panic!("unexpected {other:?} without offload tiers"),
                }
            }
            if output.idle {
                break;
            }
        }

        let cached: std::collections::HashSet<_> = engine
            .inventory()
            .into_iter()
            .map(|(_, hash)| hash)
            .collect();
        assert_eq!(cached, reported);
    }
}

#[test]
fn stop_conditions_and_logprobs_work_without_logits() {
    let model = model();
    let prompt = encode(&model, "how long is this");
    let baseline = run_single(&model, request(&model, 1, &prompt));

    let mut short = request(&model, 1, &prompt);
    short.stop.max_tokens = 5;
    assert_eq!(
        run_single(&model, short),
        Completion {
            tokens: baseline.tokens[..5].to_vec(),
            cached: 0,
            finish: Some(FinishReason::Length)
        }
    );

    let mut stopped = request(&model, 1, &prompt);
    stopped.stop.token_ids = vec![baseline.tokens[3]];
    let stop_len = baseline
        .tokens
        .iter()
        .position(|token| *token == baseline.tokens[3])
        .expect("token is in the output")
        + 1;
    assert_eq!(
        run_single(&model, stopped).tokens,
        baseline.tokens[..stop_len]
    );

    let mut with_min_tokens = request(&model, 1, &prompt);
    with_min_tokens.stop.min_tokens = baseline.tokens.len() as u32 + 20;
    let longer = run_single(&model, with_min_tokens);
    assert!(longer.tokens.len() > baseline.tokens.len() + 20);
    assert!(!longer.tokens[..baseline.tokens.len() + 20].contains(&tokenizer::END));

    let mut engine = model.core_engine();
    engine
        .submit(SequenceRequest {
            logprobs: Some(2),
            ..request(&model, 1, &prompt[..3])
        })
        .expect("has capacity");
    let delta = engine.step().expect("step").deltas.remove(0);
    let token = &delta.tokens[0];
    assert_eq!(
        (token.logprob, token.top.as_slice()),
        (
            Some(0.0),
            &[TokenLogprob {
                id: token.id,
                logprob: 0.0
            }][..]
        )
    );
}

#[test]
fn canceled_sequence_produces_no_output() {
    let model = model();
    let mut engine = model.core_engine();
    engine
        .submit(request(&model, 1, &encode(&model, &"long ".repeat(40))))
        .expect("has capacity");
    engine
        .submit(request(&model, 2, &encode(&model, "other")))
        .expect("has capacity");
    engine.step().expect("step");
    assert!(engine.cancel(SequenceId(1)) && !engine.cancel(SequenceId(1)));
    let (completions, _) = run(&mut engine);
    assert!(!completions.contains_key(&1) && completions[&2].finish == Some(FinishReason::Stop));
}

#[test]
fn step_time_scales_with_uncached_work() {
    let timing = TimingModel::default();
    let step_ms = |items: &[(usize, usize)]| {
        let mut work = timing::StepWork::default();
        items
            .iter()
            .for_each(|(start, count)| work.add(*start, *count));
        timing.step_time(work).as_secs_f64() * 1e3
    };

    assert!((step_ms(&[(0, 2_000)]) - (7.0 + 40.0 + 0.4 * 1.999)).abs() < 1e-6);
    assert!((step_ms(&[(1_000, 1); 64]) - (7.0 + 64.0 * 0.03 + 64_000.0 * 0.000_05)).abs() < 1e-6);
    assert_eq!(step_ms(&[]), 0.0);

    let model = SimulatedModel::with_timing(
        &ModelOptions {
            max_num_batched_tokens: 4_096,
            ..options()
        },
        timing,
    )
    .expect("model should load");
    let prompt = encode(&model, &"z".repeat(1_600));
    let mut engine = model.core_engine();

    let mut first_token = |id: u64| {
        let mut request = request(&model, id, &prompt);
        request.stop.max_tokens = 1;
        engine.submit(request).expect("has capacity");
        run(&mut engine).1
    };
    let cold = first_token(1);
    let warm = first_token(2);
    assert!(warm < cold / 4, "{cold:?} {warm:?}");

    let terms = |terms| TimingModel {
        curve: LatencyCurve::Terms(terms),
        ..timing
    };
    for (timing, name) in [
        (
            terms(LinearCoefficients {
                step_ms: f64::NAN,
                ..LinearCoefficients::default()
            }),
            "step_ms",
        ),
        (
            terms(LinearCoefficients {
                decode_sequence_ms: -1.0,
                ..LinearCoefficients::default()
            }),
            "decode_sequence_ms",
        ),
        (
            TimingModel {
                speedup: 0.0,
                ..timing
            },
            "speedup",
        ),
    ] {
        let error = SimulatedModel::with_timing(&options(), timing).expect_err(name);
        assert!(error.to_string().contains(name), "{error}");
    }
}

#[test]
fn generator_state_round_trips() {
    let state = GeneratorState {
        digest: u64::MAX - 3,
        seed: 1 << 60,
        output_len: 7,
        word: 95,
        offset: 3,
        ended: 1,
    };
    assert_eq!(
        text_generator::GeneratorState::from_bytes(&state.to_bytes()),
        state
    );
}

use text_generator::GeneratorState;

#[test]
fn structured_output_matches_schema() {
    let model = model();
    let tokenizer = tokenizers::from_str(&model.bundle().tokenizer_json).expect("tokenizer");
    let schema = r#"{"type": "object", "properties": {"title": {"type": "string"}, "pages": {"type": "integer"},
        "authors": {"type": "array", "items": {"type": "string"}}, "lent": {"type": "boolean"}},
        "required": ["title", "pages", "authors", "lent"], "additionalProperties": false}"#;

    for index in 0..20 {
        let prompt = encode(&model, &format!("book {index}"));
        for constraint in [
            StructuredOutput::Schema(schema.to_owned()),
            StructuredOutput::Object,
        ] {
            let completion = run_single(
                &model,
                SequenceRequest {
                    structured_output: Some(constraint.clone()),
                    ..request(&model, 1, &prompt)
                },
            );

            let text = tokenizer
                .decode(&completion.tokens, &DecodeOptions::default())
                .expect("decodes");
            assert_eq!(completion.finish, Some(FinishReason::Stop), "{text}");
            let value: serde_json::Value =
                serde_json::from_str(&text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert!(
                constraint == StructuredOutput::Object
                    || value["authors"].is_array() && value["lent"].is_boolean(),
                "{text}"
            );
            assert!((20..200).contains(&completion.tokens.len()), "{text}");
        }
    }

    let invalid = Some(StructuredOutput::Regex("(".to_owned()));
    let rejected = model.core_engine().submit(SequenceRequest {
        structured_output: invalid,
        ..request(&model, 1, &[1, 2])
    });
    assert!(
        matches!(rejected, Err(crate::SubmitError::StructuredOutput(_))),
        "{rejected:?}"
    );
}

mod control {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::sync::atomic::{AtomicBool, Ordering};

    use starling_protocol::weights::WeightsTag;

    use super::*;
    use crate::error::UnavailableError;
    use crate::interface::control::{ControlError, EngineAction, EngineControl};
    use crate::simulated::faults::{FaultSwitch, FaultyEngine};
    use crate::simulated::server::SimulatedServer;

    const ADAPTER: &str = "a@0123456789abcdef";

    fn start_server() -> Arc<SimulatedServer> {
        let timing = TimingModel {
            speedup: 1e3,
            ..TimingModel::default()
        };
        Arc::new(SimulatedServer::new(timing, Default::default()))
    }

    fn start_rank(server: &Arc<SimulatedServer>, rank: u16) -> FaultyEngine {
        let switch = FaultSwitch::default();
        switch.attach(server.clone(), rank);
        let mut engine = FaultyEngine::new(model().create_engine(), switch);
        engine.set_waker(Arc::new(|| {}));
        engine
    }

    async fn load_adapter(
        server: &SimulatedServer,
        name: &str,
        weights: &str,
    ) -> Result<String, ControlError> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_owned();
        std::fs::write(path.join("adapter_config.json"), "{}").unwrap();
        std::fs::write(path.join("adapter_model.safetensors"), weights).unwrap();

        let name = name.to_owned();
        server
            .perform(EngineAction::LoadAdapter { name, path })
            .await
    }

    /// Performs `action` after the first token, and returns the remaining tokens.
    async fn generate(adapter_weights: &str, action: EngineAction) -> Vec<TokenId> {
        let server = start_server();
        let mut engine = start_rank(&server, 0);
        load_adapter(&server, ADAPTER, adapter_weights)
            .await
            .unwrap();

        let mut request = request(&model(), 1, &[1, 2, 3]);
        request.adapter = Some(ADAPTER.to_owned());
        engine.submit(request).unwrap();
        engine.step().unwrap();

        for action in [EngineAction::Pause, action, EngineAction::Resume] {
            server.perform(action).await.unwrap();
        }
        run_to_end(&mut engine)
    }

    fn run_to_end(engine: &mut FaultyEngine) -> Vec<TokenId> {
        std::iter::repeat_with(|| engine.step().unwrap())
            .take_while(|step| !step.idle)
            .flat_map(|step| step.deltas)
            .map(|delta| delta.tokens[0].id)
            .collect()
    }

    #[tokio::test]
    async fn change_under_a_running_request_corrupts_its_output() {
        let expected = generate("one", EngineAction::Resume).await;
        assert_eq!(generate("one", EngineAction::Wake).await, expected);
        assert_ne!(generate("two", EngineAction::Resume).await, expected);

        let checkpoint = tempfile::tempdir().unwrap();
        for file in ["config.json", "model.safetensors"] {
            std::fs::write(checkpoint.path().join(file), "new").unwrap();
        }
        let update = EngineAction::LoadWeights(Some(checkpoint.path().to_owned()));
        for action in [update, EngineAction::UnloadAdapter(ADAPTER.to_owned())] {
            assert_ne!(generate("one", action).await, expected);
        }
    }

    #[tokio::test]
    async fn broken_adapter_and_load_beyond_the_slots_are_refused() {
        let server = start_server();
        load_adapter(&server, "c", "broken").await.unwrap_err();
        for name in ["a", "b", "a"] {
            load_adapter(&server, name, "good").await.unwrap();
        }
        load_adapter(&server, "c", "good").await.unwrap_err();
    }

    #[tokio::test]
    async fn action_wakes_an_idle_engine() {
        let server = start_server();
        let mut engine = start_rank(&server, 0);
        let is_woken = Arc::new(AtomicBool::new(false));
        let flag = is_woken.clone();
        engine.set_waker(Arc::new(move || flag.store(true, Ordering::Relaxed)));

        server.perform(EngineAction::Sleep).await.unwrap();
        assert!(is_woken.load(Ordering::Relaxed));
        engine.step().unwrap();
        assert_eq!(engine.check_available(), Err(UnavailableError::Asleep));
    }

    #[tokio::test]
    async fn restart_of_one_rank_loses_the_state_of_all() {
        let server = start_server();
        start_rank(&server, 0);
        let mut other = start_rank(&server, 1);
        server.perform(EngineAction::Pause).await.unwrap();
        let tag = WeightsTag { version: 1, id: 2 };
        server
            .perform(EngineAction::DeclareWeights(tag))
            .await
            .unwrap();
        load_adapter(&server, ADAPTER, "one").await.unwrap();
        assert_eq!(other.step().unwrap().identity.unwrap().adapters.len(), 1);
        assert_eq!(other.capabilities().card.weights, tag);

        let mut restarted = start_rank(&server, 0);
        assert!(catch_unwind(AssertUnwindSafe(|| other.step().is_ok())).is_err());
        start_rank(&server, 1);

        let identity = restarted.step().unwrap().identity.unwrap();
        assert!(identity.adapters.is_empty());
        assert_eq!(restarted.capabilities().card, *model().card());
    }
}
