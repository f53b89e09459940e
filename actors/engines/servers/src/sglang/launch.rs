//! Completes an `sglang serve` command.

use serde_json::json;

use super::linker;
use crate::shared::launch::command::EngineCommand;
use crate::shared::launch::error::PlanError;
use crate::shared::launch::group::GroupFlags;
use crate::shared::launch::launcher::{ConnectorProbe, Launcher, OptionalFlag};
use crate::shared::launch::plan::{LaunchPlan, LaunchResources, PREFIX_CACHE_OFF};
use crate::shared::launch::settings::LaunchSetting::{
    KvConnector, KvConnectorSocket, NativeBootstrapAddress, NativeDisaggregation, WorkerRole,
};
use crate::shared::launch::{PublisherFormat, configure_events};

const ADMIN_KEY_VARIABLE: &str = "SGLANG_ADMIN_API_KEY";

/// Also looks for the module that loads linkers from other packages.
const CONNECTOR_PROBE: &str = "
import pathlib, sys
from importlib import util
if not (util.find_spec('starling') and util.find_spec('starling.sglang')):
    sys.exit(3)
root = pathlib.Path(util.find_spec('sglang').origin).parent
if not (root / 'srt/mem_cache/unified_cache/linker_factory.py').exists():
    sys.exit(6)
";

/// Reads SGLang's sources, because importing them is slow. Looks in the OpenAI endpoints, which
/// garbled their streams in the first releases with the flag.
const INCREMENTAL_STREAMING_PROBE: &str = "
import pathlib, sys
from importlib import util
api = pathlib.Path(util.find_spec('sglang').origin).parent / 'srt/entrypoints/openai'
sources = [(api / name).read_bytes() for name in ('serving_chat.py', 'serving_completions.py')]
sys.exit(not all(b'incremental_streaming_output' in source for source in sources))
";

pub(super) const LAUNCHER: Launcher = Launcher {
    entry_points: &[("sglang", "serve")],
    python_module: Some("sglang.launch_server"),
    flag_variables: &[
        (ADMIN_KEY_VARIABLE, "admin-api-key"),
        ("SGLANG_GRPC_PORT", "grpc-port"),
    ],
    reads_flag_file: true,
    is_guarded_by_key: true,
    guard_probe: None,
    // Makes SGLang send only the new tokens in each event.
    optional_flag: Some(OptionalFlag {
        name: "incremental-streaming-output",
        probe: INCREMENTAL_STREAMING_PROBE,
    }),
    connector_probe,
    group_flags: Some(&GroupFlags {
        assigned: &["dist-init-addr", "nccl-init-addr"],
        rendezvous_args: |assignment, _| format!("--dist-init-addr {}", assignment.rendezvous),
        serves_local_ranks: false,
        address_variables: &["SGLANG_HOST_IP"],
    }),
    sleep_flags: Some(&["enable-memory-saver", "enable-weights-cpu-backup"]),
    configure,
};

fn connector_probe(command: &EngineCommand) -> Option<ConnectorProbe> {
    let has_room = has_prefix_cache(command) && linker::find_conflict(&command.flags).is_none();
    has_room.then_some(ConnectorProbe {
        conflict: None,
        has_fallback: false,
        script: CONNECTOR_PROBE,
        obstacles: &[(6, "KV transfer and offloading are unavailable: this SGLang version cannot load the connector; install SGLang 1.0, or pass --kv-connector off")],
    })
}

fn configure(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) -> Result<(), PlanError> {
    plan.listen(command, resources, None)?;
    configure_api_key(plan, command, resources);
    plan.copy_jinja_template(command);
    plan.enable(command, "enable-metrics");

    let format = PublisherFormat {
        // Only this format identifies images. Releases without it ignore the key.
        extra_fields: json!({"format": "dynamo"}),
        is_enabled: |config| config["publisher"] == "zmq",
        places_ranks: false,
    };
    configure_events(plan, command, resources.runtime_dir, format)?;
    configure_disaggregation(plan, command);
    configure_linker(plan, command, resources);

    if !has_prefix_cache(command) {
        plan.warnings.push(PREFIX_CACHE_OFF);
    }
    Ok(())
}

fn configure_disaggregation(plan: &mut LaunchPlan, command: &EngineCommand) {
    let flags = &command.flags;
    let Some(role @ ("prefill" | "decode")) = flags.value(&["disaggregation-mode"]) else {
        return;
    };
    let backend = flags.value(&["disaggregation-transfer-backend"]);
    plan.set_default(WorkerRole, role);
    plan.set_default(NativeDisaggregation, backend.unwrap_or("mooncake"));

    if role == "prefill" {
        // The bootstrap service listens on the API's host.
        let host = flags.value(&["host"]).unwrap_or("127.0.0.1");
        let port = flags
            .value(&["disaggregation-bootstrap-port"])
            .unwrap_or("8998");
        plan.set_default(NativeBootstrapAddress, format!("{host}:{port}"));
        if command.is_on_loopback() {
            plan.warnings.push("only decode workers on this machine can reach SGLang's bootstrap service; give the engine --host 0.0.0.0 for others");
        }
    }
}

fn has_prefix_cache(command: &EngineCommand) -> bool {
    command.flags.switch("disable-radix-cache") != Some(true)
}

/// The node sends one key, so SGLang's two must be equal.
fn configure_api_key(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) {
    let flags = &command.flags;
    let given = flags.value(&["api-key"]);
    let admin_key = flags.value(&["admin-api-key"]);
    if given.is_some() && given != admin_key {
        plan.warnings.push("adapters on demand, weight updates and sleep are unavailable; give SGLang an --admin-api-key that equals its --api-key");
    }

    // SGLang refuses to serve gRPC with a key.
    let generated = plan.adopt_api_key(command, resources);
    let Some(generated) = generated.filter(|_| !flags.contains("grpc-port")) else {
        return plan.report_open_port();
    };
    let key = admin_key.unwrap_or(&generated);
    plan.set_api_key(ADMIN_KEY_VARIABLE, key);

    // SGLang reads its key from no environment variable, and accepts only one `--config` file.
    let config = command.file.to_text_with("api-key", key);
    let path = plan.add_file(resources, "config.yaml", config);
    let mut args = plan.argv.iter_mut().skip_while(|arg| *arg != "--config");
    match args.nth(1) {
        Some(users_path) => *users_path = path,
        None => plan.add_flag("config", path),
    }
}

fn configure_linker(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) {
    if let Some(socket) = linker::configured_socket(&command.flags) {
        plan.set_default(KvConnectorSocket, socket);
    } else if resources.connector {
        let socket = plan.connector_socket(resources);
        plan.added_args.extend(linker::build_args(&socket));
    } else if plan.get(KvConnector) != Some("off") && plan.get(NativeDisaggregation).is_none() {
        plan.warnings.extend(match plan.group {
            Some(_) => Some(linker::MULTI_NODE),
            None => linker::find_conflict(&command.flags),
        });
    }
}
