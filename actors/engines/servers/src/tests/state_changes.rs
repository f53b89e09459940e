//! Pauses, stalls and changes of weights that only the server's HTTP API shows.

use starling_engine::UnavailableError;
use starling_engine::interface::stall::Stall;

use super::*;

pub(super) const PROTOCOLS: [ServerKind; 2] = [VLLM, SGLANG];

fn set_paused(server: &FakeEngine, is_paused: bool) {
    server.set_route("/is_paused", 200, &json!({"is_paused": is_paused}));
    server.set_route("/ready", if is_paused { 503 } else { 200 }, &json!({}));
}

pub(super) fn set_version(server: &FakeEngine, version: &str) {
    for path in ["/weight_info", "/model_info"] {
        server.set_route(path, 200, &json!({"weight_version": version}));
    }
}

pub(super) fn start_server() -> FakeEngine {
    let server = FakeEngine::start();
    set_paused(&server, false);
    set_version(&server, "default");
    server
}

fn wait_for(fixture: &mut Fixture, expected: &Result<(), UnavailableError>) {
    fixture.step_until(&format!("the engine is {expected:?}"), |fixture| {
        fixture.engine.check_available() == *expected
    });
}

fn assert_interrupted(fixture: &Fixture, id: u64) {
    let error = fixture.errors.get(&SequenceId(id));
    assert!(
        matches!(error, Some(SequenceError::Interrupted(_))),
        "{error:?}"
    );
    assert!(fixture.tokens(id).is_empty());
}

fn check_pause_until_its_deadline(kind: ServerKind) {
    let server = start_server();
    let mut options = server_options(kind, &server.url());
    options.pause_timeout = Duration::from_secs(4);
    let mut fixture = Fixture::with_options(&options);
    wait_for(&mut fixture, &Ok(()));

    server.set_fault(InjectedFault::Hang(2));
    fixture.submit(request(1, &prompt(5)));
    fixture.step_until("two tokens arrive", |fixture| fixture.tokens(1).len() == 2);
    server.set_fault(InjectedFault::Hang(0));
    fixture.submit(request(2, &prompt(5)));
    set_paused(&server, true);

    wait_for(&mut fixture, &Err(UnavailableError::Paused));
    assert!(fixture.engine.take_progress().is_paused);
    assert_interrupted(&fixture, 2);
    let refusal = fixture.engine.submit(request(3, &prompt(5)));
    assert!(matches!(refusal, Err(SubmitError::Interrupted(_))));

    fixture.step_until("the stream ends", |fixture| {
        fixture.finish_reason(1).is_some()
    });
    let reason = fixture.errors[&SequenceId(1)].to_string();
    assert!(reason.contains("--engine-pause-timeout-secs"), "{reason}");

    set_paused(&server, false);
    wait_for(&mut fixture, &Ok(()));
}

#[test]
fn paused_vllm_keeps_its_streams_until_the_pause_timeout() {
    check_pause_until_its_deadline(VLLM);
}

#[test]
fn paused_sglang_keeps_its_streams_until_the_pause_timeout() {
    check_pause_until_its_deadline(SGLANG);
}

#[test]
fn stalled_server_fails_its_requests_only_once_it_hangs_and_serves_again_after_a_probe() {
    let server = start_server();
    let mut fixture = Fixture::connect(VLLM, &server);
    server.set_fault(InjectedFault::Hang(0));
    fixture.submit(request(1, &prompt(5)));
    fixture.step_until("the request is sent", |_| server.active_requests() == 1);
    let progress = fixture.engine.take_progress();
    assert!(!progress.has_output);
    assert_eq!(progress.requests[0].pending_prompt_tokens, Some(5));

    fixture.engine.handle_stall(Stall::Server);
    fixture.step_until("the probe is sent", |_| server.active_requests() == 2);
    assert!(fixture.engine.take_progress().is_stalled);
    assert_eq!(fixture.engine.check_available(), Ok(()));
    assert_eq!(fixture.finish_reason(1), None);

    fixture.engine.handle_stall(Stall::Hung(TIMEOUT));
    wait_for(&mut fixture, &Err(UnavailableError::Hung(TIMEOUT)));
    assert_eq!(fixture.finish_reason(1), Some(FinishReason::Error));
    assert!(fixture.engine.take_progress().is_stalled);

    server.set_fault(InjectedFault::None);
    fixture.engine.handle_stall(Stall::Server);
    wait_for(&mut fixture, &Ok(()));
}

#[test]
fn first_token_of_a_new_request_does_not_end_a_stall() {
    let server = start_server();
    let mut fixture = Fixture::connect(VLLM, &server);
    server.set_fault(InjectedFault::Hang(1));
    fixture.engine.handle_stall(Stall::Server);
    fixture.step_until("the probe is sent", |_| server.active_requests() == 1);

    fixture.submit(request(1, &prompt(5)));
    fixture.step_until("a token arrives", |fixture| fixture.tokens(1).len() == 1);
    assert!(fixture.engine.take_progress().is_stalled);

    server.set_fault(InjectedFault::None);
    fixture.run_request(request(2, &prompt(5)));
    assert!(!fixture.engine.take_progress().is_stalled);
}

#[test]
fn stream_does_not_resume_on_weights_that_changed_since_the_last_health_check() {
    for kind in PROTOCOLS {
        let server = start_server();
        let mut fixture = Fixture::connect(kind, &server);
        let resumed = |id| SequenceRequest {
            resumed_tokens: 2,
            ..request(id, &prompt(5))
        };
        assert_eq!(fixture.run_request(resumed(1)), FinishReason::Length);

        set_version(&server, "step-1");
        fixture.run_request(resumed(2));

        assert_interrupted(&fixture, 2);
        wait_for(&mut fixture, &Ok(()));
        assert_ne!(fixture.engine.capabilities().card.hash_seed, fixture.seed);
    }
}

#[test]
fn very_next_request_notices_an_overwritten_adapter() {
    let folder = tempfile::tempdir().unwrap();
    let weights = folder.path().join("adapter_model.safetensors");
    std::fs::write(&weights, "old").unwrap();
    let server = start_server();
    server.set_adapters(&[("law", folder.path().to_str().unwrap())]);
    let mut fixture = Fixture::connect(VLLM, &server);
    let before = fixture.adapters.clone();

    std::fs::write(&weights, "newer").unwrap();
    fixture.run_request(SequenceRequest {
        adapter: Some("law".to_owned()),
        ..request(1, &prompt(5))
    });

    assert_interrupted(&fixture, 1);
    assert_ne!(fixture.adapters, before);
}

#[test]
fn server_metrics_are_relayed_while_the_server_is_up() {
    let server = start_server();
    let mut fixture = Fixture::with_options(&server_options(VLLM, &server.url()));
    let relayed = |fixture: &Fixture| fixture.model.engine_metrics(&"n".parse().unwrap());

    wait_for(&mut fixture, &Ok(()));
    let series = r#"vllm:kv_cache_usage_perc{worker="n/0",engine="0"} 0.5"#;
    assert!(relayed(&fixture).lines().any(|line| line == series));

    drop(server);
    fixture.step_until("the server is down", |fixture| {
        fixture.engine.check_available().is_err()
    });
    assert_eq!(relayed(&fixture), "");
}
