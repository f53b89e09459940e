//! Checks the native disaggregation settings against the engine kind and the worker role.

use starling_backend_remote::{EngineProtocol, ServerOptions};
use starling_protocol::disagg::WorkerRole;

pub(super) fn validate(server: &ServerOptions, role: WorkerRole) -> Result<(), &'static str> {
    let Some(options) = &server.native_disagg else {
        return Ok(());
    };
    if server.connector_socket.is_some() {
        return Err(
            "--native-disaggregation and --kv-connector-socket are mutually exclusive; omit one",
        );
    }
    match (server.protocol, role, &options.bootstrap) {
        (EngineProtocol::Sglang, WorkerRole::Both, _) => Err(
            "a disaggregated SGLang server runs one phase; set --worker-role to its --disaggregation-mode",
        ),
        (EngineProtocol::Sglang, WorkerRole::Prefill, None) => {
            Err("an SGLang prefill worker requires --native-bootstrap-address HOST:PORT")
        }
        (EngineProtocol::Sglang, WorkerRole::Prefill, Some(_))
        | (EngineProtocol::Vllm | EngineProtocol::Sglang | EngineProtocol::Trtllm, _, None) => {
            Ok(())
        }
        (_, _, Some(_)) => Err("--native-bootstrap-address applies only to SGLang prefill workers"),
        _ => Err("--native-disaggregation requires vLLM, SGLang or TensorRT-LLM"),
    }
}
