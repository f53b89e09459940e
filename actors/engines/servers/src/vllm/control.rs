//! vLLM's routes for adapters, weights and sleep. Most need `VLLM_SERVER_DEV_MODE`.

use serde_json::{Value, json};

use crate::shared::api::control::{ControlApi, Precondition};
use crate::shared::protocol::types::HttpRequest;

pub(super) const SERVER_INFO: &str = "/server_info?config_format=json";

pub(super) const API: ControlApi = ControlApi {
    load_adapter: "/v1/load_lora_adapter",
    unload_adapter: "/v1/unload_lora_adapter",
    pause: "/pause",
    resume: "/resume",
    sleep: "/sleep?level=1",
    sleep_busy_message: None,
    wake: "/wake_up",
    declare_version: "/update_weight_version",
    load_weights: |path| {
        HttpRequest::new(
            "/collective_rpc",
            json!({"method": "reload_weights", "kwargs": {"weights_path": path}}),
        )
    },
    update_precondition: Some(Precondition {
        route: "/is_paused",
        is_met: |answer| !answer["is_paused"].is_null(),
        remedy: "start vLLM with VLLM_SERVER_DEV_MODE=1",
    }),
    sleep_precondition: Precondition {
        route: SERVER_INFO,
        is_met: can_sleep,
        remedy: "start vLLM with --enable-sleep-mode and VLLM_SERVER_DEV_MODE=1",
    },
    key_remedy: "put vLLM's --api-key in --engine-api-key-file",
};

fn can_sleep(info: &Value) -> bool {
    let config = &info["vllm_config"];
    config["model_config"]["enable_sleep_mode"] == true
        || config["device_config"]["device"] == "cpu"
}
