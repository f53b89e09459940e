//! Chooses how to keep everyone but the node away from an engine: with a Unix socket in the private
//! runtime directory, or else with an API key.

use starling_backend_remote::{EngineProtocol, is_loopback_host};

use super::command::{DEV_MODE_FLAG, EngineCommand};

/// With these flags, the engine needs a TCP port or the node a URL that has a host.
const TCP_FLAGS: &[&str] = &[
    "port",
    "ssl-certfile",
    "ssl-cert-file",
    "api-prefix",
    "data-parallel-multi-port-external-lb",
];

/// Returns the flag that makes the engine serve HTTP on a Unix socket, unless the engine has none
/// or the command asks for TCP.
pub(super) fn socket_flag(command: &EngineCommand) -> Option<&'static str> {
    if TCP_FLAGS.iter().any(|flag| command.flags.contains(flag)) {
        return None;
    }

    match (command.protocol, command.flags.value(&["host"])) {
        (EngineProtocol::Vllm, host) if host.is_none_or(is_loopback_host) => Some("--uds"),
        (EngineProtocol::LlamaCpp, None) => Some("--host"),
        _ => None,
    }
}

/// Whether to generate an API key for an engine that listens on TCP and has none.
pub(super) fn accepts_key(command: &EngineCommand) -> bool {
    match command.protocol {
        // Development mode on a port is how a trainer drives vLLM directly. A key would leave the
        // routes that matter open.
        EngineProtocol::Vllm => command.flags.switch(DEV_MODE_FLAG) != Some(true),
        // SGLang refuses to serve gRPC with a key.
        EngineProtocol::Sglang => !command.flags.contains("grpc-port"),
        EngineProtocol::LlamaCpp => true,
        EngineProtocol::Trtllm | EngineProtocol::OpenAi => false,
    }
}

/// Returns a warning with the remedy if the engine's TCP port serves more than health checks and
/// metrics without a key.
pub(super) fn find_exposure(
    protocol: EngineProtocol,
    has_key: bool,
    has_dev_routes: bool,
) -> Option<&'static str> {
    match protocol {
        EngineProtocol::Vllm if has_dev_routes => Some(
            "other users of this host and web pages can pause vLLM and replace its weights through its TCP port, because the routes of VLLM_SERVER_DEV_MODE ignore API keys; omit the engine's --port to use a private socket",
        ),
        EngineProtocol::Vllm => Some(
            "any program that reaches vLLM's TCP port can bypass the gateway, because routes such as /invocations ignore API keys; omit the engine's --host and --port to use a private socket",
        ),
        _ if has_key => None,
        _ => Some(
            "any program that reaches the engine's TCP port can bypass the gateway, because the node cannot give this engine an API key; run it in a container or on a host of its own",
        ),
    }
}

/// Returns a `--config` file that gives SGLang `key`, for which it reads no environment variable.
/// SGLang accepts one such file, so the user's `yaml` is merged in.
pub(super) fn build_sglang_config(key: &str, yaml: &str) -> String {
    let mut config = format!("api-key: {}\n", serde_json::Value::from(key));

    let is_marker = |line: &&str| line.starts_with("---") || line.starts_with("...");
    let lines = Vec::from_iter(yaml.lines().filter(|line| !is_marker(line)));
    let is_content = |line: &&str| line.trim().chars().next().is_some_and(|first| first != '#');
    if lines.iter().any(is_content) {
        config += &format!("<<:\n  {}\n", lines.join("\n  "));
    }
    config
}
