//! Tests the remote backend against a fake server that supports every protocol and injects faults.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use serde_json::json;
use starling_engine::simulated::SimulatedModel;
use starling_engine::{SequenceDelta, SequenceError, SequenceId, SequenceRequest, SubmitError};
use starling_ids::TokenId;
use starling_kv::engine_events::{EventTranslator, decode};
use starling_kv::events::KvEvent;
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::index::Tier;
use starling_protocol::model::LoraAdapters;
use starling_protocol::sampling::{FinishReason, SamplingParams, StopParams};
use starling_protocol::structured_output::StructuredOutput;

use super::*;
use crate::registry::tests::{LLAMA_CPP, OPENAI, SGLANG, VLLM};

mod control;
mod fake_engine;
#[allow(dead_code, reason = "the system tests use the rest")]
#[path = "../../../../tests/system/support/ports.rs"]
mod ports;
mod resumption;
mod state_changes;

use fake_engine::{FakeEngine, InjectedFault, expected_tokens};

const TIMEOUT: Duration = Duration::from_secs(30);

fn options(path: Option<PathBuf>) -> ModelOptions {
    ModelOptions {
        path,
        overrides: Default::default(),
        served_name: Some("ours".parse().expect("valid model name")),
        kv_bytes: 1 << 20,
        max_num_seqs: 4,
        max_waiting: 8,
        max_num_batched_tokens: 64,
        identity: Default::default(),
    }
}

/// Provides a tokenizer without model files.
pub(crate) fn simulated() -> SimulatedModel {
    SimulatedModel::load(&options(None)).expect("model should load")
}

/// Builds an unsalted greedy request for up to 8 tokens.
pub(crate) fn request(id: u64, prompt: &[TokenId]) -> SequenceRequest {
    SequenceRequest {
        id: SequenceId(id),
        prompt: prompt.into(),
        resumed_tokens: 0,
        adapter: None,
        hash_seed: HashSeed(5),
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens: 8,
            min_tokens: 0,
            token_ids: Vec::new(),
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

/// Creates a Hugging Face model directory without weights.
fn model_dir() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("temp dir");
    let model = simulated();
    let write = |name: &str, text: String| {
        std::fs::write(folder.path().join(name), text).expect("file should be writable")
    };
    write("tokenizer.json", model.bundle().tokenizer_json.clone());
    let config = json!({
        "architectures": ["SomethingElse"], "text_config": {"vocab_size": 258, "max_position_embeddings": 8_192},
        "eos_token_id": 257,
    });
    write("config.json", config.to_string());
    folder
}

pub(crate) fn server_options(kind: ServerKind, url: &str) -> ServerOptions {
    ServerOptions {
        build_probes: None,
        has_revision_moved: None,
        replaced: Default::default(),
        kind,
        url: url.parse().expect("valid URL"),
        rank: None,
        native_disagg: None,
        events: None,
        replay: None,
        connector_socket: None,
        key_file: None,
        ca_file: None,
        pause_timeout: Duration::from_secs(3_600),
        is_managed: false,
        launch_settings: serde_json::Value::Null,
        processing: Default::default(),
    }
}

fn discover(server: &ServerOptions) -> ServerMetadata {
    let runtime = tokio::runtime::Runtime::new().expect("runtime should start");
    let discovery = discover_server(server, Some(server.kind), |reason| {
        panic!("server is not ready: {reason}")
    });
    runtime.block_on(discovery).expect("settings are valid")
}

/// A remote engine and the outputs collected from its steps.
struct Fixture {
    engine: Box<dyn Engine>,
    seed: HashSeed,
    model: RemoteModel,
    num_adapter_slots: u32,
    wake_rx: Receiver<()>,
    deltas: Vec<SequenceDelta>,
    events: Vec<KvEvent>,
    /// The lengths of the prefills whose time was measured.
    measured_prefills: Vec<u64>,
    errors: HashMap<SequenceId, SequenceError>,
    adapters: LoraAdapters,
    _folder: tempfile::TempDir,
    runtime: tokio::runtime::Runtime,
}

impl Fixture {
    fn new(kind: ServerKind, server: &FakeEngine, events: bool, replay: bool) -> Self {
        let endpoint = |address: std::net::SocketAddr| {
            format!("tcp://{address}").parse().expect("valid endpoint")
        };
        let server = ServerOptions {
            events: events.then(|| endpoint(server.events)),
            replay: replay.then(|| endpoint(server.replay)),
            ..server_options(kind, &server.url())
        };
        Self::with_options(&server)
    }

    fn with_options(server: &ServerOptions) -> Self {
        let folder = model_dir();
        let options = options(Some(folder.path().to_owned()));
        let model = RemoteModel::load(&options, server, &discover(server), &mut |_| {})
            .expect("model should load");

        let runtime = tokio::runtime::Runtime::new().expect("runtime should start");
        let mut engine = runtime.block_on(async { model.create_engine() });
        let (wake_tx, wake_rx) = sync_channel(1);
        // A full channel means that a wakeup is already pending.
        engine.set_waker(Arc::new(move || wake_tx.try_send(()).unwrap_or_default()));

        let seed = model.card().hash_seed;
        let deltas = Vec::new();
        let events = Vec::new();
        let errors = HashMap::new();
        Self {
            engine,
            model,
            num_adapter_slots: 0,
            seed,
            wake_rx,
            deltas,
            events,
            measured_prefills: Vec::new(),
            errors,
            adapters: LoraAdapters::new(),
            _folder: folder,
            runtime,
        }
    }

    fn connect(kind: ServerKind, server: &FakeEngine) -> Self {
        let mut fixture = Self::new(kind, server, false, false);
        fixture.step_until("engine is available", |fixture| {
            fixture.engine.check_available().is_ok()
        });
        fixture
    }

    fn step(&mut self) {
        let _runtime = self.runtime.enter();
        let output = self.engine.step().expect("step should succeed");
        self.errors.extend(output.errors);
        if let Some(identity) = output.identity {
            self.num_adapter_slots = identity.num_adapter_slots;
            self.adapters = identity.adapters;
        }
        self.deltas.extend(output.deltas);
        self.events.extend(output.events);

        let steps = output.measurements.into_iter().flatten();
        let prefills = steps.map(|step| step.prefill_tokens);
        self.measured_prefills
            .extend(prefills.filter(|tokens| *tokens > 0));
    }

    /// Steps the engine until `condition` holds.
    fn step_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let start = Instant::now();
        loop {
            self.step();
            if condition(self) {
                return;
            }
            assert!(
                start.elapsed() < TIMEOUT,
                "timed out after {TIMEOUT:?} waiting until {description}; {:?}",
                self.deltas
            );
            // Poll too, because server-side changes do not wake the engine.
            self.wake_rx
                .recv_timeout(Duration::from_millis(50))
                .unwrap_or_default();
        }
    }

    fn submit(&mut self, request: SequenceRequest) {
        let request = SequenceRequest {
            hash_seed: self.seed,
            ..request
        };
        self.engine.submit(request).expect("request is accepted");
    }

    fn finish_reason(&self, id: u64) -> Option<FinishReason> {
        self.deltas
            .iter()
            .filter(|delta| delta.id == SequenceId(id))
            .find_map(|delta| delta.finish)
    }

    fn tokens(&self, id: u64) -> Vec<u64> {
        let deltas = self
            .deltas
            .iter()
            .filter(|delta| delta.id == SequenceId(id));
        deltas
            .flat_map(|delta| &delta.tokens)
            .map(|token| u64::from(token.id))
            .collect()
    }

    /// Submits a request and steps until it finishes.
    fn run_request(&mut self, request: SequenceRequest) -> FinishReason {
        let id = request.id.0;
        self.submit(request);
        self.step_until("request finishes", |fixture| {
            fixture.finish_reason(id).is_some()
        });
        self.finish_reason(id).expect("request finished")
    }

    fn cached_tokens(&self, id: u64) -> Option<u32> {
        self.deltas
            .iter()
            .filter(|delta| delta.id == SequenceId(id))
            .find_map(|delta| delta.cached_tokens)
    }
}

fn prompt(len: u64) -> Vec<TokenId> {
    (0..len)
        .map(|index| ((index * 31 + len) % fake_engine::VOCAB_SIZE) as TokenId)
        .collect()
}

fn to_u64(prompt: &[TokenId]) -> Vec<u64> {
    prompt.iter().copied().map(u64::from).collect()
}

#[test]
fn token_protocols_relay_server_output() {
    for kind in [VLLM, SGLANG, LLAMA_CPP] {
        let server = FakeEngine::start();
        let mut fixture = Fixture::connect(kind, &server);
        let prompt = prompt(40);

        for id in 1..=2 {
            assert_eq!(
                fixture.run_request(request(id, &prompt)),
                FinishReason::Length,
                "{kind}"
            );
            assert_eq!(
                fixture.tokens(id),
                expected_tokens(&to_u64(&prompt), 8),
                "{kind}"
            );
        }
        assert_eq!(
            (fixture.cached_tokens(1), fixture.cached_tokens(2)),
            (Some(0), Some(32)),
            "{kind}"
        );

        server.set_fault(InjectedFault::Stop(3, 257));
        assert_eq!(
            fixture.run_request(request(3, &prompt)),
            FinishReason::Stop,
            "{kind}"
        );
        assert_eq!(
            (fixture.tokens(3).len(), fixture.tokens(3)[3]),
            (4, 257),
            "{kind}"
        );

        let load = fixture.engine.load();
        assert_eq!(
            (load.running, load.waiting, load.prefill_tokens),
            (0, 0, 0),
            "{kind}"
        );
        assert_eq!(
            (load.tokens_generated, load.tokens_cached),
            (20, 64),
            "{kind}"
        );

        fixture.step_until("all responses are closed", |_| {
            server.active_requests() == 0
        });
    }
}

#[test]
fn connector_socket_that_cannot_be_bound_is_no_fault_of_the_model() {
    let server = FakeEngine::start();
    let folder = model_dir();
    let server = ServerOptions {
        connector_socket: Some(folder.path().join("missing/socket")),
        ..server_options(VLLM, &server.url())
    };

    let options = options(Some(folder.path().to_owned()));
    let error = RemoteModel::load(&options, &server, &discover(&server), &mut |_| {}).unwrap_err();
    assert!(matches!(error, LoadError::Connection(_)), "{error}");
    assert!(error.to_string().contains("--kv-connector-socket"));
}

#[test]
fn sglang_incremental_streaming_is_supported() {
    let server = FakeEngine::start();
    server.shared.cumulative_output.store(0, Ordering::SeqCst);
    let mut fixture = Fixture::connect(SGLANG, &server);
    assert_eq!(
        fixture.run_request(request(1, &prompt(20))),
        FinishReason::Length
    );
    assert_eq!(fixture.tokens(1), expected_tokens(&to_u64(&prompt(20)), 8));
}

#[test]
fn text_output_is_retokenized_and_eos_is_appended() {
    let server = FakeEngine::start();
    server.set_fault(InjectedFault::Stop(3, 257));
    let mut fixture = Fixture::connect(OPENAI, &server);
    let mut sequence = request(1, &prompt(20));
    sequence.stop.max_tokens = 40;
    assert_eq!(fixture.run_request(sequence), FinishReason::Stop);
    let model = simulated();
    let codec = TextCodec::new(model.bundle(), &[257], 258).expect("tokenizer should load");
    let mut expected: Vec<u64> =
        to_u64(&codec.encode(" word").expect("text should encode")).repeat(4);
    expected.push(257);
    assert_eq!(fixture.tokens(1), expected);
    // `max_tokens` applies to the locally retokenized output, in which each text chunk becomes
    // several tokens.
    assert_eq!(
        fixture.run_request(request(2, &prompt(20))),
        FinishReason::Length
    );
    assert_eq!(fixture.tokens(2), expected[..8]);
    assert_eq!(server.calls()[0].1["model"], "theirs");
}

#[test]
fn resumed_request_is_sent_as_longer_prompt() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(VLLM, &server);
    let full_output = expected_tokens(&to_u64(&prompt(20)), 8);
    let mut resumed_prompt = prompt(20);
    resumed_prompt.extend(full_output[..5].iter().map(|token| *token as TokenId));
    let stop = StopParams {
        max_tokens: 3,
        min_tokens: 6,
        token_ids: Vec::new(),
        ignore_eos: false,
    };
    fixture.run_request(SequenceRequest {
        resumed_tokens: 5,
        stop,
        ..request(1, &resumed_prompt)
    });
    assert_eq!(fixture.tokens(1), full_output[5..]);
    assert_eq!(server.calls()[0].1["min_tokens"], 1);
    assert_eq!(fixture.engine.load().tokens_recomputed, 25);
}

#[test]
fn stop_tokens_are_enforced_locally() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(LLAMA_CPP, &server);
    let full_output = expected_tokens(&to_u64(&prompt(20)), 8);
    let mut sequence = request(1, &prompt(20));
    sequence.stop.token_ids = vec![full_output[2] as TokenId];
    assert_eq!(fixture.run_request(sequence), FinishReason::Stop);
    assert_eq!(fixture.tokens(1), full_output[..3]);
    fixture.step_until("HTTP request is canceled", |_| {
        server.active_requests() == 0
    });
}

#[test]
fn logprobs_are_attached_to_tokens() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.run_request(SequenceRequest {
        logprobs: Some(2),
        ..request(1, &prompt(5))
    });
    let token = fixture
        .deltas
        .iter()
        .find_map(|delta| delta.tokens.first())
        .expect("output should have a token");
    assert_eq!((token.logprob, token.top[0].id), (Some(-0.5), token.id));
    assert_eq!((token.top.len(), token.top[1].id), (2, 1));
}

#[test]
fn top_logprobs_are_limited_to_the_requested_count() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.run_request(SequenceRequest {
        logprobs: Some(1),
        ..request(1, &prompt(5))
    });
    let top = &fixture.deltas[0].tokens[0].top;
    assert_eq!((top.len(), top[0].logprob), (1, -0.5));
}

#[test]
fn serving_sglang_is_not_asked_to_generate_for_health_checks() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(SGLANG, &server);
    let health_checks = || server.shared.health_checks.load(Ordering::SeqCst);
    let at_startup = health_checks();
    // Adapters are listed after each successful check.
    server.set_adapters(&[("law", "org/law")]);
    fixture.step_until("another check passes", |fixture| {
        fixture.adapters.contains_key("law")
    });
    assert_eq!(health_checks(), at_startup);
}

#[test]
fn server_failures_map_to_typed_errors() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(VLLM, &server);
    let cases = [
        (InjectedFault::Status(400), "as you wished", 0),
        (InjectedFault::Status(503), "as you wished", 1),
        (InjectedFault::Status(429), "429", 1),
        (InjectedFault::Status(500), "status 500", 2),
        (InjectedFault::Disconnect(0), "vllm at http", 2),
        (InjectedFault::Disconnect(3), "broke", 2),
        (InjectedFault::Malformed(2), "not JSON", 2),
        (InjectedFault::Token(900), "--model", 2),
    ];

    for (id, (fault_mode, text, kind)) in cases.into_iter().enumerate() {
        server.set_fault(fault_mode.clone());
        assert_eq!(
            fixture.run_request(request(id as u64, &prompt(20))),
            FinishReason::Error,
            "{fault_mode:?}"
        );

        let error = &fixture.errors[&SequenceId(id as u64)];
        let found = match error {
            SequenceError::Rejected(_) | SequenceError::Media(_) => 0,
            SequenceError::Busy(_) => 1,
            SequenceError::Unavailable(_) | SequenceError::NotStarted(_) => 2,
            SequenceError::Failed(_) | SequenceError::Diverged | SequenceError::Unparsable(_) => 3,
            SequenceError::Interrupted(_) => 4,
        };
        assert!(
            error.to_string().contains(text) && found == kind,
            "{fault_mode:?}: {error:?}"
        );

        fixture.step_until("engine is available", |fixture| {
            fixture.engine.check_available().is_ok()
        });
    }

    // Tokens received before the disconnect are still delivered.
    assert!((1..=3).contains(&fixture.tokens(5).len()));

    server.set_fault(InjectedFault::None);
    assert_eq!(
        fixture.run_request(request(99, &prompt(20))),
        FinishReason::Length
    );
}

#[test]
fn unloaded_adapter_is_not_a_worker_failure() {
    let server = FakeEngine::start();
    server.set_fault(InjectedFault::Status(404));
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.run_request(SequenceRequest {
        adapter: Some("law".to_owned()),
        ..request(1, &prompt(5))
    });
    let error = &fixture.errors[&SequenceId(1)];
    assert!(matches!(error, SequenceError::Interrupted(_)), "{error:?}");
}

#[test]
fn running_and_queued_requests_fail_when_their_adapter_changes() {
    let server = FakeEngine::start();
    server.set_fault(InjectedFault::Hang(0));
    server.set_adapters(&[("kept", "org/a"), ("swapped", "org/b"), ("gone", "org/c")]);
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.step_until("adapters are listed", |fixture| fixture.adapters.len() == 3);
    for (id, name) in (0..).zip(["kept", "swapped", "gone"].repeat(2)) {
        fixture.submit(SequenceRequest {
            adapter: Some(name.to_owned()),
            ..request(id, &prompt(5))
        });
    }
    fixture.step_until("the batch is full", |_| server.active_requests() == 4);
    server.set_adapters(&[("kept", "org/a"), ("swapped", "org/new")]);
    fixture.step_until("adapters change", |fixture| fixture.adapters.len() == 2);
    let failed: BTreeSet<_> = fixture.errors.keys().map(|id| id.0).collect();
    assert_eq!(failed, BTreeSet::from([1, 2, 4, 5]));
    fixture.step_until("requests are aborted", |_| server.active_requests() == 2);
}

#[test]
fn connections_are_reused() {
    for kind in [VLLM, SGLANG] {
        let server = FakeEngine::start();
        let mut fixture = Fixture::connect(kind, &server);
        let connections = || server.shared.connections.load(Ordering::SeqCst);
        let at_startup = connections();
        for id in 0..20 {
            fixture.run_request(request(id, &prompt(5)));
        }
        // A request may overlap with a health check or with the end of the previous response.
        let opened = connections() - at_startup;
        assert!(opened < 10, "{kind}: {opened} connections");
    }
}

#[test]
fn cancellation_closes_http_request() {
    let server = FakeEngine::start();
    server.set_fault(InjectedFault::Hang(2));
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.submit(request(1, &prompt(20)));
    fixture.step_until("two tokens arrive", |fixture| fixture.tokens(1).len() == 2);
    assert_eq!(
        (server.active_requests(), fixture.engine.load().running),
        (1, 1)
    );
    assert!(fixture.engine.cancel(SequenceId(1)) && !fixture.engine.cancel(SequenceId(1)));
    fixture.step_until("connection is closed", |_| server.active_requests() == 0);
    assert_eq!(
        (fixture.finish_reason(1), fixture.engine.load().running),
        (None, 0)
    );
}

#[test]
fn excess_requests_queue_locally_by_priority() {
    let server = FakeEngine::start();
    server.set_fault(InjectedFault::Hang(0));
    let mut fixture = Fixture::connect(VLLM, &server);

    for id in 0..12 {
        let priority = if id == 11 { -1 } else { 0 };
        fixture.submit(SequenceRequest {
            priority,
            ..request(id, &prompt(id + 1))
        });
        fixture.step();
    }

    let rejected = fixture.engine.submit(SequenceRequest {
        hash_seed: fixture.seed,
        ..request(50, &prompt(3))
    });
    assert_eq!(
        rejected,
        Err(SubmitError::QueueFull {
            waiting: 8,
            limit: 8
        })
    );

    let load = fixture.engine.load();
    assert_eq!(
        (load.running, load.waiting, load.prefill_tokens),
        (4, 8, 78)
    );

    fixture.step_until("four requests are sent", |_| server.calls().len() == 4);
    assert!(fixture.engine.cancel(SequenceId(0)) && fixture.engine.cancel(SequenceId(9)));
    fixture.step_until("highest-priority request is sent", |_| {
        server.calls().len() == 5
    });
    assert_eq!(
        server.calls()[4].1["prompt"].as_array().map(Vec::len),
        Some(12)
    );
}

#[test]
fn llama_cpp_prompt_cache_is_disabled_once_it_holds_a_salted_prompt() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(LLAMA_CPP, &server);

    for (id, hash_seed) in [(1, fixture.seed), (2, HashSeed(6)), (3, fixture.seed)] {
        fixture
            .engine
            .submit(SequenceRequest {
                hash_seed,
                ..request(id, &prompt(3))
            })
            .expect("accepted");
        fixture.step_until("the sequence finishes", |fixture| {
            fixture
                .deltas
                .iter()
                .any(|delta| delta.id == SequenceId(id) && delta.finish.is_some())
        });
    }

    let flags: Vec<bool> = server
        .calls()
        .iter()
        .filter_map(|(_, body)| body["cache_prompt"].as_bool())
        .collect();
    assert_eq!(flags, [true, false, false]);
}

#[test]
fn invalid_requests_are_rejected() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(LLAMA_CPP, &server);
    let seed = fixture.seed;
    let with_seed = |request: SequenceRequest| SequenceRequest {
        hash_seed: seed,
        ..request
    };

    assert_eq!(
        fixture.engine.submit(with_seed(request(1, &[]))),
        Err(SubmitError::EmptyPrompt)
    );
    assert_eq!(
        fixture.engine.submit(with_seed(request(1, &[258]))),
        Err(SubmitError::UnknownToken {
            id: 258,
            vocab: 258
        })
    );

    let long = fixture.engine.submit(with_seed(request(1, &prompt(8_192))));
    assert_eq!(
        long,
        Err(SubmitError::TooLong {
            prompt: 8_192,
            context: 8_192
        })
    );

    let mut fixture = Fixture::connect(VLLM, &server);
    let long = fixture.engine.submit(SequenceRequest {
        hash_seed: fixture.seed,
        ..request(1, &prompt(4_096))
    });
    assert_eq!(
        long,
        Err(SubmitError::TooLong {
            prompt: 4_096,
            context: 4_096
        }),
        "the server's shorter context length applies"
    );

    fixture.step_until("KV capacity is reported", |fixture| {
        fixture.engine.load().blocks_total == 512
    });
    assert_eq!(
        (
            fixture.engine.load().blocks_pinned,
            fixture.engine.capabilities().limits.kv_blocks
        ),
        (256, 512)
    );
}

#[test]
fn outage_fails_requests_and_engine_recovers() {
    let server = FakeEngine::start();
    server.set_fault(InjectedFault::Hang(2));
    let mut fixture = Fixture::connect(VLLM, &server);
    fixture.submit(request(1, &prompt(20)));
    fixture.step_until("two tokens arrive", |fixture| fixture.tokens(1).len() == 2);

    let ports = server.ports();
    drop(server);
    fixture.step_until("request fails", |fixture| {
        fixture.finish_reason(1) == Some(FinishReason::Error)
    });
    assert!(matches!(
        fixture.errors[&SequenceId(1)],
        SequenceError::Unavailable(_)
    ));

    fixture.step_until("engine is unavailable", |fixture| {
        fixture.engine.check_available().is_err()
    });
    let result = fixture.engine.submit(SequenceRequest {
        hash_seed: fixture.seed,
        ..request(2, &prompt(3))
    });
    assert!(
        matches!(result, Err(SubmitError::Unavailable(_))),
        "{result:?}"
    );

    let server = FakeEngine::start_on_ports(ports);
    fixture.step_until("engine recovers", |fixture| {
        fixture.engine.check_available().is_ok()
    });
    assert_eq!(
        fixture.run_request(request(3, &prompt(20))),
        FinishReason::Length
    );

    server.set_fault(InjectedFault::Unhealthy);
    fixture.step_until(
        "failed health checks mark the engine unavailable",
        |fixture| fixture.engine.check_available().is_err(),
    );
}

fn prompt_hashes(fixture: &Fixture, prompt: &[TokenId]) -> Vec<starling_ids::BlockHash> {
    block_hashes(fixture.seed, prompt, 16)
}

fn is_cached(fixture: &Fixture, prompt: &[TokenId]) -> bool {
    let inventory: Vec<_> = fixture
        .engine
        .inventory()
        .into_iter()
        .map(|(_, hash)| hash)
        .collect();
    prompt_hashes(fixture, prompt)
        .iter()
        .all(|hash| inventory.contains(hash))
}

#[test]
fn prefill_that_concurrent_requests_share_is_measured_once() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::connect(VLLM, &server);

    for (id, len) in [(1, 100), (2, 100), (3, 100), (4, 70)] {
        fixture.submit(request(id, &prompt(len)));
    }
    fixture.step_until("all requests finish", |fixture| {
        (1..=4).all(|id| fixture.finish_reason(id).is_some())
    });

    assert_eq!(fixture.measured_prefills.len(), 2);
    assert!(fixture.measured_prefills.contains(&70));
}

#[test]
fn kv_events_update_inventory() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::new(VLLM, &server, true, true);
    let first = prompt(40);
    let second = prompt(70);
    fixture.step_until("engine is available", |fixture| {
        fixture.engine.check_available().is_ok()
    });

    // The subscriber may not be connected yet, in which case replay delivers these events.
    fixture.run_request(request(1, &first));
    fixture.step_until("first prompt is cached", |fixture| {
        is_cached(fixture, &first)
    });

    server.shared.messages_to_drop.store(2, Ordering::SeqCst);
    fixture.step_until("subscriber is connected", |_| {
        server.subscriber_count() == 1
    });
    fixture.run_request(request(2, &second));
    fixture.step_until("dropped events are replayed", |fixture| {
        is_cached(fixture, &second) && is_cached(fixture, &first)
    });
    assert!(!fixture.events.contains(&KvEvent::Cleared));
    assert_eq!(fixture.engine.inventory().len(), 6);
    // This server always reports half of its blocks as pinned.
    fixture.step_until("pinned blocks are not counted twice", |fixture| {
        fixture.engine.load().blocks_cached == 0
    });
    let inventory = fixture.engine.inventory();
    assert!(inventory.iter().all(|(tier, _)| *tier == Tier::Device));

    server.clear_cache();
    fixture.step_until("inventory is cleared", |fixture| {
        fixture.engine.inventory().is_empty()
    });
    assert!(fixture.events.contains(&KvEvent::Cleared));
}

#[test]
fn gap_without_replay_or_disconnect_clears_inventory() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::new(VLLM, &server, true, false);
    fixture.step_until("subscriber is connected", |fixture| {
        server.subscriber_count() == 1 && fixture.engine.check_available().is_ok()
    });
    fixture.run_request(request(1, &prompt(40)));
    fixture.step_until("prompt is cached", |fixture| {
        is_cached(fixture, &prompt(40))
    });
    server.shared.messages_to_drop.store(1, Ordering::SeqCst);
    fixture.run_request(request(2, &prompt(20)));
    fixture.run_request(request(3, &prompt(50)));
    fixture.step_until("only blocks stored after the gap remain", |fixture| {
        is_cached(fixture, &prompt(50)) && !is_cached(fixture, &prompt(40))
    });
    drop(server);
    fixture.step_until("inventory is cleared", |fixture| {
        fixture.engine.inventory().is_empty()
    });
}

#[test]
fn malformed_kv_events_are_skipped() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::new(VLLM, &server, true, false);
    fixture.step_until("subscriber is connected", |fixture| {
        server.subscriber_count() == 1 && fixture.engine.check_available().is_ok()
    });
    server.shared.publish_bytes(b"nonsense".to_vec());
    fixture.run_request(request(1, &prompt(40)));
    fixture.step_until("later events are applied", |fixture| {
        is_cached(fixture, &prompt(40))
    });
}

#[test]
fn recorded_vllm_events_map_to_router_hashes() {
    let server = FakeEngine::start();
    let mut fixture = Fixture::new(VLLM, &server, true, false);
    fixture.step_until("subscriber is connected", |fixture| {
        server.subscriber_count() == 1 && fixture.engine.check_available().is_ok()
    });

    let mut translator = EventTranslator::new(fixture.seed, 16, 1_000);
    let mut events = Vec::new();
    for payload in recorded_payloads() {
        for event in decode(&payload).expect("event batch should decode").events {
            translator
                .apply(&event, &mut events)
                .expect("block sizes are compatible");
        }
        server.shared.publish_bytes(payload);
    }

    let expected: BTreeSet<_> = translator.blocks(Tier::Device).collect();
    assert!(expected.len() >= 20);
    fixture.step_until("inventory matches the recording", |fixture| {
        fixture
            .engine
            .inventory()
            .into_iter()
            .map(|(_, hash)| hash)
            .collect::<BTreeSet<_>>()
            == expected
    });
}

/// Reads recorded vLLM events. Each message is a frame count followed by length-prefixed frames.
fn recorded_payloads() -> Vec<Vec<u8>> {
    fn take<'a>(rest: &mut &'a [u8], len: usize) -> &'a [u8] {
        let (taken, left) = rest.split_at(len);
        *rest = left;
        taken
    }
    fn read_length(rest: &mut &[u8]) -> usize {
        u32::from_le_bytes(take(rest, 4).try_into().expect("four bytes")) as usize
    }
    let mut rest = &include_bytes!("../../../../kv/src/engine_events/vllm_kv_events.bin")[..];
    let mut payloads = Vec::new();
    while !rest.is_empty() {
        let mut payload = Vec::new();
        for _ in 0..read_length(&mut rest) {
            let len = read_length(&mut rest);
            payload = take(&mut rest, len).to_vec();
        }
        payloads.push(payload);
    }
    payloads
}
