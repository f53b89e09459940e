//! SGLang's routes for adapters, weights and sleep.

use serde_json::json;

use crate::shared::api::control::{ControlApi, Precondition};
use crate::shared::protocol::types::HttpRequest;

pub(super) const API: ControlApi = ControlApi {
    load_adapter: "/load_lora_adapter",
    unload_adapter: "/unload_lora_adapter",
    pause: "/pause_generation",
    resume: "/continue_generation",
    sleep: "/release_memory_occupation",
    sleep_busy_message: Some("requests are still running"),
    wake: "/resume_memory_occupation",
    declare_version: "/update_weight_version",
    load_weights: |path| HttpRequest::new("/update_weights_from_disk", json!({"model_path": path})),
    update_precondition: None,
    sleep_precondition: Precondition {
        route: "/server_info",
        is_met: |info| {
            info["enable_memory_saver"] == true && info["enable_weights_cpu_backup"] == true
        },
        remedy: "start SGLang with --enable-memory-saver and --enable-weights-cpu-backup",
    },
    key_remedy: "start SGLang with --admin-api-key, and put that key in --engine-api-key-file",
};
