//! Actions that the node performs on its server.

use std::path::Path;

use starling_engine::UnavailableError;
use starling_engine::interface::control::{ControlError, EngineAction};
use starling_protocol::weights::WeightsTag;

use super::state_changes::{PROTOCOLS, set_version, start_server};
use super::*;

const TAG: WeightsTag = WeightsTag { version: 1, id: 7 };
const ADAPTER: &str = "law@0123456789abcdef";
const TENSOR: &str = "model.layers.0.q_proj.weight";

fn perform(fixture: &mut Fixture, action: EngineAction) -> Result<String, ControlError> {
    let control = fixture.model.control().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let result = runtime.block_on(control.perform(action));
    fixture.step();
    result
}

fn assert_rejected(fixture: &mut Fixture, action: EngineAction, expected: &str) {
    let result = perform(fixture, action);
    assert!(
        matches!(&result, Err(ControlError::Rejected(reason)) if reason.contains(expected)),
        "{result:?}"
    );
}

fn write_tensors(directory: &Path, tensors: &[(&str, [usize; 2])]) {
    let mut header = json!({});
    let mut end = 0;
    for &(name, shape) in tensors {
        let start = end;
        end += shape[0] * shape[1];
        header[name] = json!({"dtype": "U8", "shape": shape, "data_offsets": [start, end]});
    }

    let header = header.to_string();
    let mut bytes = (header.len() as u64).to_le_bytes().to_vec();
    bytes.extend(header.bytes());
    bytes.resize(bytes.len() + end, 0);
    std::fs::write(directory.join("model.safetensors"), bytes).unwrap();
}

fn start_sglang() -> (FakeEngine, tempfile::TempDir) {
    let model = model_dir();
    write_tensors(model.path(), &[(TENSOR, [4, 8])]);
    let server = start_server();
    let info = json!({
        "model_path": model.path(), "enable_lora": true, "max_host_loras": 3,
        "enable_memory_saver": true, "enable_weights_cpu_backup": true,
    });
    server.set_route("/server_info", 200, &info);
    (server, model)
}

#[test]
fn tag_decides_the_version_until_another_client_changes_the_weights() {
    for kind in PROTOCOLS {
        let server = start_server();
        let mut fixture = Fixture::connect(kind, &server);
        let original = fixture.engine.capabilities().card.clone();
        let mut declare = |version: &str, tag: WeightsTag| {
            set_version(&server, version);
            fixture.step_until("the tag shows", |fixture| {
                fixture.engine.capabilities().card.weights == tag
            });
            fixture.engine.capabilities().card.clone()
        };

        let updated = declare(&TAG.to_string(), TAG);
        let restarted = Fixture::connect(kind, &server);
        assert_eq!(restarted.engine.capabilities().card, updated);
        assert_ne!(updated.hash_seed, original.hash_seed);

        assert_ne!(
            declare("step-2", WeightsTag::UNKNOWN).hash_seed,
            updated.hash_seed
        );
        assert_eq!(declare("default", WeightsTag::default()), original);
    }
}

#[test]
fn failure_in_a_response_with_status_200_is_a_refusal() {
    let server = start_server();
    let fixture = &mut Fixture::connect(VLLM, &server);

    server.set_route("/update_weight_version", 200, &json!({"success": false}));
    assert_rejected(fixture, EngineAction::DeclareWeights(TAG), "refused");
    server.set_route("/update_weight_version", 200, &json!({}));
    perform(fixture, EngineAction::DeclareWeights(TAG)).unwrap();
}

#[test]
fn requested_sleep_shows_at_once_and_has_no_timeout() {
    let (server, _model) = start_sglang();
    server.set_route("/release_memory_occupation", 200, &json!(null));
    server.set_route("/resume_memory_occupation", 200, &json!(null));
    let mut options = server_options(SGLANG, &server.url());
    options.pause_timeout = Duration::ZERO;
    let fixture = &mut Fixture::with_options(&options);
    fixture.step_until("the engine serves", |fixture| {
        fixture.engine.check_available().is_ok()
    });

    for _ in 0..2 {
        perform(fixture, EngineAction::Sleep).unwrap();
        assert_eq!(
            fixture.engine.check_available(),
            Err(UnavailableError::Asleep)
        );
    }
    perform(fixture, EngineAction::Wake).unwrap();
    assert_eq!(fixture.engine.check_available(), Ok(()));

    server.set_route("/server_info", 200, &json!({"enable_memory_saver": true}));
    assert_rejected(fixture, EngineAction::Sleep, "--enable-weights-cpu-backup");
}

#[test]
fn sleep_is_repeated_only_while_the_server_has_requests() {
    const ROUTE: &str = "/release_memory_occupation";
    let (server, _model) = start_sglang();
    let fixture = &mut Fixture::connect(SGLANG, &server);
    let refuse = |message| server.set_route(ROUTE, 400, &json!({"error": {"message": message}}));

    refuse("out of host memory");
    assert_rejected(fixture, EngineAction::Sleep, "out of host memory");
    assert_eq!(server.count_route_calls(ROUTE), 1);

    refuse("Memory was not released because requests are still running or queued.");
    let control = fixture.model.control().unwrap();
    let result = fixture.runtime.block_on(async {
        let become_idle = async {
            while server.count_route_calls(ROUTE) < 2 {
                tokio::task::yield_now().await;
            }
            server.set_route(ROUTE, 200, &json!(null));
            std::future::pending().await
        };
        tokio::select! {
            result = control.perform(EngineAction::Sleep) => result,
            result = become_idle => result,
        }
    });
    result.unwrap();
}

#[test]
fn only_foreign_adapters_reduce_the_slots() {
    let (server, _model) = start_sglang();
    server.set_adapters(&[(ADAPTER, "/a"), ("poems", "/b")]);
    let fixture = Fixture::connect(SGLANG, &server);

    assert_eq!(fixture.num_adapter_slots, 2);
    assert_eq!(fixture.adapters[ADAPTER], "0123456789abcdef");
}

#[test]
fn only_a_fitting_adapter_reaches_the_engine_whose_error_loses_its_paths() {
    let (server, _model) = start_sglang();
    server.set_route(
        "/load_lora_adapter",
        400,
        &json!({"error_message": "bad /a/b file"}),
    );
    let fixture = &mut Fixture::connect(SGLANG, &server);
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("adapter_config.json"), r#"{"r": 2}"#).unwrap();

    for (layer, rank, inputs, expected) in [
        (1, 2, 8, "does not fit"),
        (0, 2, 9, "does not fit"),
        // The rank may differ from `r`, through `rank_pattern`.
        (0, 3, 8, "bad file"),
        (0, 2, 8, "bad file"),
    ] {
        let [a, b] =
            ["A", "B"].map(|matrix| format!("base.layers.{layer}.q_proj.lora_{matrix}.weight"));
        write_tensors(
            folder.path(),
            &[(a.as_str(), [rank, inputs]), (b.as_str(), [4, rank])],
        );
        let load = EngineAction::LoadAdapter {
            name: ADAPTER.to_owned(),
            path: folder.path().to_owned(),
        };
        assert_rejected(fixture, load, expected);
    }
}

#[test]
fn checkpoint_must_be_complete_and_have_the_models_shapes() {
    let (server, _model) = start_sglang();
    let fixture = &mut Fixture::connect(SGLANG, &server);
    let folder = model_dir();
    let check = || EngineAction::CheckWeights(Some(folder.path().to_owned()));

    write_tensors(folder.path(), &[(TENSOR, [8, 4])]);
    assert_rejected(fixture, check(), TENSOR);
    write_tensors(folder.path(), &[(TENSOR, [4, 8])]);
    assert_eq!(perform(fixture, check()).unwrap().len(), 32);

    let file = folder.path().join("model.safetensors");
    let bytes = std::fs::read(&file).unwrap();
    std::fs::write(&file, &bytes[..bytes.len() - 1]).unwrap();
    assert_rejected(fixture, check(), "incomplete");
}

#[test]
fn tensor_that_is_not_finite_reaches_no_engine() {
    let (server, _model) = start_sglang();
    let fixture = &mut Fixture::connect(SGLANG, &server);
    let folder = model_dir();
    std::fs::write(folder.path().join("adapter_config.json"), "{}").unwrap();

    let header = json!({TENSOR: {"dtype": "F32", "shape": [4, 8], "data_offsets": [0, 128]}});
    let header = header.to_string();
    let mut bytes = (header.len() as u64).to_le_bytes().to_vec();
    bytes.extend(header.bytes().chain([0; 124]).chain(f32::NAN.to_le_bytes()));
    std::fs::write(folder.path().join("model.safetensors"), bytes).unwrap();

    let path = folder.path().to_owned();
    let name = ADAPTER.to_owned();
    assert_rejected(
        fixture,
        EngineAction::CheckWeights(Some(path.clone())),
        "NaN",
    );
    assert_rejected(fixture, EngineAction::LoadAdapter { name, path }, "NaN");
}

#[test]
fn checkpoint_must_keep_the_template_and_the_end_tokens() {
    let (server, _model) = start_sglang();
    let fixture = &mut Fixture::connect(SGLANG, &server);

    for (file, content, expected) in [
        ("chat_template.jinja", "{{ messages }}", "chat template"),
        (
            "generation_config.json",
            r#"{"eos_token_id": 7}"#,
            "end tokens",
        ),
    ] {
        let folder = model_dir();
        write_tensors(folder.path(), &[(TENSOR, [4, 8])]);
        std::fs::write(folder.path().join(file), content).unwrap();

        let check = EngineAction::CheckWeights(Some(folder.path().to_owned()));
        assert_rejected(fixture, check, expected);
    }
}
