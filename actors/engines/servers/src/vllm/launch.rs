//! Completes a `vllm serve` command.

use std::net::IpAddr;

use serde_json::{Value, json};
use starling_kv_connector::host_memory::{MemoryScope, host_budget};

use super::transfer::{self, FLAG as TRANSFER_FLAG};
use crate::shared::launch::command::EngineCommand;
use crate::shared::launch::error::PlanError;
use crate::shared::launch::flags::EngineFlags;
use crate::shared::launch::group::{GroupFlags, GroupPlan, RankAssignment};
use crate::shared::launch::launcher::{ConnectorProbe, Launcher, OptionalFlag};
use crate::shared::launch::plan::{LaunchPlan, LaunchResources, PREFIX_CACHE_OFF};
use crate::shared::launch::settings::LaunchSetting::{
    ChatTemplate, KvConnector, KvConnectorSocket, SharedDevices,
};
use crate::shared::launch::{PublisherFormat, configure_events};
use crate::shared::state::configuration::MODEL_SETTINGS;

const KEY_VARIABLE: &str = "VLLM_API_KEY";
const DEV_MODE_VARIABLE: &str = "VLLM_SERVER_DEV_MODE";
const DEV_MODE_FLAG: &str = "server-dev-mode";
const LORA_VARIABLE: &str = "VLLM_ALLOW_RUNTIME_LORA_UPDATING";
const LORA_FLAG: &str = "allow-runtime-lora-updating";
const RUST_FRONTEND_FLAG: &str = "use-rust-frontend";
const SCALE_OUT_FLAG: &str = "enable-scale-out";
const GUARD_MIDDLEWARE: &str = "starling.vllm.access.RequireKey";
const HYBRID_FLAG: &str = "data-parallel-hybrid-lb";
/// The flags that change only the form of vLLM's own responses.
const RESPONSE_FLAGS: [&str; 3] = [
    "response-role",
    "enable-force-include-usage",
    "return-tokens-as-token-ids",
];

/// Imports neither vLLM nor PyTorch, which is slow.
const CONNECTOR_PROBE: &str = "
import os, pathlib, runpy, sys
from importlib import metadata, util
if not (util.find_spec('starling') and util.find_spec('starling.vllm')):
    sys.exit(3)
from starling.vllm.releases import UnsupportedEngineError, check_release
try:
    check_release(metadata.version('vllm'))
except UnsupportedEngineError:
    sys.exit(4)
except metadata.PackageNotFoundError:
    pass
for name in ('PYTORCH_CUDA_ALLOC_CONF', 'PYTORCH_ALLOC_CONF'):
    if 'expandable_segments:True' in os.environ.get(name, ''):
        sys.exit(5)
if torch := util.find_spec('torch'):
    if runpy.run_path(str(pathlib.Path(torch.origin).with_name('version.py'))).get('hip'):
        sys.exit(7)
";

const SCALE_OUT_PROBE: &str = "
import pathlib, sys
from importlib import util
api = pathlib.Path(util.find_spec('vllm').origin).parent / 'entrypoints'
sys.exit(not any(b'enable_scale_out' in path.read_bytes() for path in api.rglob('cli_args.py')))
";

pub(super) const LAUNCHER: Launcher = Launcher {
    entry_points: &[("vllm", "serve")],
    python_module: Some("vllm"),
    flag_variables: &[
        (KEY_VARIABLE, "api-key"),
        (DEV_MODE_VARIABLE, DEV_MODE_FLAG),
        (LORA_VARIABLE, LORA_FLAG),
        ("VLLM_USE_RUST_FRONTEND", RUST_FRONTEND_FLAG),
        (
            "VLLM_MOONCAKE_BOOTSTRAP_PORT",
            transfer::BOOTSTRAP_PORT_FLAG,
        ),
    ],
    reads_flag_file: true,
    is_guarded_by_key: false,
    guard_probe: Some("import starling.vllm.access"),
    // Makes vLLM render and parse tokens, and take media along with them.
    optional_flag: Some(OptionalFlag {
        name: SCALE_OUT_FLAG,
        probe: SCALE_OUT_PROBE,
    }),
    connector_probe,
    group_flags: Some(&GroupFlags {
        assigned: &[
            "master-addr",
            "master-port",
            "data-parallel-address",
            "data-parallel-rpc-port",
            "data-parallel-start-rank",
            "data-parallel-rank",
        ],
        rendezvous_args,
        serves_local_ranks: true,
        address_variables: &["VLLM_HOST_IP", "VLLM_NIXL_SIDE_CHANNEL_HOST"],
    }),
    sleep_flags: Some(&["enable-sleep-mode"]),
    configure,
};

fn connector_probe(command: &EngineCommand) -> Option<ConnectorProbe> {
    (!has_own_connector(&command.flags)).then(|| ConnectorProbe {
        conflict: find_connector_conflict(&command.flags),
        script: CONNECTOR_PROBE,
        has_fallback: true,
        obstacles: &[
            (4, "KV transfer and offloading are unavailable: this vLLM version is too old for the connector; install vLLM 0.36, or pass --kv-connector off"),
            (5, "KV transfer and offloading are unavailable: KV connectors do not work with expandable_segments:True; remove it from PYTORCH_CUDA_ALLOC_CONF and PYTORCH_ALLOC_CONF, or pass --kv-connector off"),
            (7, "KV transfer and offloading are unavailable: on AMD GPUs any KV connector rules out some of vLLM's fast kernels; pass --kv-offloading-size to vLLM for its own host tier, or pass --kv-connector off"),
        ],
    })
}

fn configure(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) -> Result<(), PlanError> {
    let flags = &command.flags;
    configure_access(plan, command, resources)?;
    plan.model_settings = model_settings(flags);
    if let Some(template) = flags.value(&["chat-template"]) {
        plan.set_default(ChatTemplate, template);
    }
    plan.enable(command, "enable-prompt-tokens-details");
    plan.has_render_route = flags
        .switch(SCALE_OUT_FLAG)
        .unwrap_or(resources.optional_flag.is_some());
    plan.has_token_routes = plan.has_render_route && flags.switch(RUST_FRONTEND_FLAG) != Some(true);

    if plan.group.iter().any(|group| group.has_local_ranks) && !serves_only_local_ranks(flags) {
        plan.added_args.push(format!("--{HYBRID_FLAG}"));
    }

    let format = PublisherFormat {
        extra_fields: json!({"enable_kv_cache_events": true}),
        is_enabled: |config| {
            config["enable_kv_cache_events"] == true && config["publisher"] != "null"
        },
        places_ranks: has_ray_data_parallelism(flags) || has_headless_ranks(flags),
    };
    configure_events(plan, command, resources.runtime_dir, format)?;

    if !transfer::configure(plan, flags)? {
        configure_connector(plan, flags, resources);
    }

    if flags.switch("enable-prefix-caching") == Some(false) {
        plan.warnings.push(PREFIX_CACHE_OFF);
    }
    if RESPONSE_FLAGS.iter().any(|flag| flags.contains(flag)) {
        plan.warnings.push("the gateway writes the responses, and does not apply --response-role, --enable-force-include-usage or --return-tokens-as-token-ids; set stream_options.include_usage or return_tokens_as_token_ids in the request");
    }
    Ok(())
}

/// Lets the node control vLLM, and keeps everyone else away.
fn configure_access(
    plan: &mut LaunchPlan,
    command: &EngineCommand,
    resources: &LaunchResources<'_>,
) -> Result<(), PlanError> {
    let flags = &command.flags;
    let is_loopback = command.is_on_loopback();
    let is_dev_mode = flags.switch(DEV_MODE_FLAG) == Some(true);
    if flags.contains("uds") {
        return refuse("the node chooses the engine's socket; remove --uds");
    }
    if flags.contains("headless") {
        return refuse(
            "the engine must serve HTTP; remove --headless (for an engine that spans machines, pass --engine-group)",
        );
    }
    if is_dev_mode && !is_loopback && !has_explicit_address(flags) {
        return refuse(
            "VLLM_SERVER_DEV_MODE opens routes that ignore the API key; unset it, omit --host, or open them to a trainer with the IP address of one private interface in --host, and a --port",
        );
    }

    let has_socket = is_loopback && !flags.contains("data-parallel-multi-port-external-lb");
    plan.listen(command, resources, has_socket.then_some("uds"))?;

    // With these, the variable can keep vLLM from starting.
    let counts = ["api-server-count", "asc", "data-parallel-size", "dp"];
    if is_loopback
        && flags.switch("enable-lora") == Some(true)
        && !flags.contains(LORA_FLAG)
        && flags.values(&counts).all(|count| count == "1")
    {
        plan.env.push((LORA_VARIABLE, "1".to_owned()));
    }

    // Development mode on a port is how a trainer drives vLLM directly. A key would leave the
    // routes that matter open.
    if let Some(key) = plan
        .adopt_api_key(command, resources)
        .filter(|_| !is_dev_mode)
    {
        plan.set_api_key(KEY_VARIABLE, &key);
    }

    let must_sleep = plan.get(SharedDevices).is_some();
    if must_sleep {
        plan.env.push((DEV_MODE_VARIABLE, "1".to_owned()));
    }
    if plan.address.is_none() {
        return Ok(());
    }

    // The Rust frontend runs no Python middleware.
    let can_guard = resources.has_guard && flags.switch(RUST_FRONTEND_FLAG) != Some(true);
    if can_guard && plan.api_key.is_some() && !is_dev_mode {
        plan.add_flag("middleware", GUARD_MIDDLEWARE);
    } else {
        plan.warnings.push(if is_dev_mode || must_sleep {
            "any program or web page that reaches vLLM's TCP port can pause it and replace its weights, because the routes of VLLM_SERVER_DEV_MODE ignore API keys; omit the engine's --port to use a private socket"
        } else {
            "any program that reaches vLLM's TCP port can bypass the gateway, because routes such as /invocations ignore API keys; install Starling's wheel for vLLM's Python frontend, or omit the engine's --host and --port to use a private socket"
        });
    }
    Ok(())
}

fn has_explicit_address(flags: &EngineFlags) -> bool {
    let host = flags.value(&["host"]).unwrap_or_default();
    flags.contains("port") && host.parse::<IpAddr>().is_ok()
}

/// Returns an object with the command's [`MODEL_SETTINGS`], its codec and its limit on adapters.
fn model_settings(flags: &EngineFlags) -> Value {
    let read = |setting: &str| match &*setting.replace('_', "-") {
        flag @ ("hf-overrides" | "override-generation-config") => flags.object(flag),
        flag @ "disable-sliding-window" => flags.switch(flag).into(),
        flag @ "quantization" => flags.value(&[flag, "q"]).into(),
        flag => flags.value(&[flag]).into(),
    };

    let mut settings = Value::from_iter(MODEL_SETTINGS.map(|setting| (setting, read(setting))));
    for name in [
        "tool_call_parser",
        "reasoning_parser",
        "override_generation_config",
        "max_num_seqs",
        "max_num_batched_tokens",
    ] {
        settings[name] = read(name);
    }
    settings["ignores_generation_config"] = (read("generation_config") == "vllm").into();
    if let Some(Ok(count)) = flags.value(&["max-cpu-loras"]).map(str::parse::<u32>) {
        settings["max_cpu_loras"] = count.into();
    }
    settings
}

/// vLLM accepts one connector, and `--kv-offloading-size` already selects one.
fn has_own_connector(flags: &EngineFlags) -> bool {
    flags.contains(TRANSFER_FLAG) || flags.contains("kv-offloading-size")
}

fn has_ray_data_parallelism(flags: &EngineFlags) -> bool {
    flags.value(&["data-parallel-backend", "dpb"]) == Some("ray")
}

/// Returns whether each machine of a data-parallel engine has an API server for its own ranks.
fn serves_only_local_ranks(flags: &EngineFlags) -> bool {
    let switches = [
        HYBRID_FLAG,
        "dph",
        "data-parallel-external-lb",
        "dpe",
        "data-parallel-multi-port-external-lb",
    ];
    let rank = flags.value(&[
        "data-parallel-start-rank",
        "dpr",
        "data-parallel-rank",
        "dpn",
    ]);
    rank.is_some() || switches.iter().any(|name| flags.switch(name) == Some(true))
}

fn has_headless_ranks(flags: &EngineFlags) -> bool {
    let local = flags.value(&["data-parallel-size-local", "dpl"]);
    let total = flags.value(&["data-parallel-size", "dp"]).unwrap_or("1");
    local.is_some_and(|local| local != total) && !serves_only_local_ranks(flags)
}

fn find_connector_conflict(flags: &EngineFlags) -> Option<&'static str> {
    let num_nodes = flags.value(&["nnodes", "n"]);
    let executor = flags.value(&["distributed-executor-backend"]);

    let warning = if num_nodes.is_some_and(|count| count != "1") {
        "KV transfer and offloading are unavailable: Starling's KV connector cannot serve ranks on several machines (--nnodes); replace that flag with Starling's --engine-group to get vLLM's own host tier, or pass --kv-connector off"
    } else if executor == Some("ray") || has_ray_data_parallelism(flags) {
        // A Ray worker that cannot import the connector would stop the engine.
        "KV transfer and offloading are unavailable: Ray may place ranks on other machines; pass --kv-connector on if all run on this one, or --kv-connector off"
    } else if flags.switch("disable-log-stats") == Some(true) {
        "KV transfer and offloading are unavailable: --disable-log-stats hides vLLM's block size; remove that flag, or pass --kv-connector off"
    } else {
        return None;
    };
    Some(warning)
}

fn configure_connector(
    plan: &mut LaunchPlan,
    flags: &EngineFlags,
    resources: &LaunchResources<'_>,
) {
    let user_config = flags.object(TRANSFER_FLAG);
    if user_config["kv_connector"] == "StarlingConnector"
        && let Some(socket) = user_config["kv_connector_extra_config"]["socket"].as_str()
    {
        plan.set_default(KvConnectorSocket, socket);
    } else if let Some(group) = plan.group.as_mut().filter(|group| !group.has_local_ranks) {
        if resources.connector && !group.is_data_parallel {
            // The connector falls back to vLLM's own host tier.
            group.require_connector();
            add_connector(plan, flags, resources);
        } else if plan.get(KvConnector) != Some("off") && !flags.contains(TRANSFER_FLAG) {
            plan.warnings.push("KV transfer and offloading are unavailable: Starling's KV connector cannot serve ranks on several machines; pass --worker-role prefill or decode for native disaggregation, or --kv-connector off");
        }
    } else if resources.connector {
        add_connector(plan, flags, resources);
    } else if has_own_connector(flags) && plan.get(KvConnector).is_none() {
        plan.warnings.push("vLLM runs the KV connector in its command and not Starling's, so peer pulls, live migration and Starling's offloading are unavailable; remove --kv-transfer-config and --kv-offloading-size to use them, or pass --kv-connector off");
    }
}

fn add_connector(plan: &mut LaunchPlan, flags: &EngineFlags, resources: &LaunchResources<'_>) {
    let config = json!({
        "kv_connector": "StarlingConnector",
        "kv_connector_module_path": "starling.vllm",
        "kv_role": "kv_both",
        "kv_load_failure_policy": "recompute",
        "kv_connector_extra_config": {
            "socket": plan.connector_socket(resources),
            "fallback_bytes": fallback_bytes(flags, resources),
        },
    });
    plan.add_flag(TRANSFER_FLAG, config);
}

/// Returns the size of vLLM's own host tier for one data-parallel rank.
fn fallback_bytes(flags: &EngineFlags, resources: &LaunchResources<'_>) -> u64 {
    let count = |names: &[&str]| {
        let count = flags.value(names).and_then(|text| text.parse::<u16>().ok());
        u64::from(count.unwrap_or(1).max(1))
    };

    // vLLM does not start unless the tier fits in /dev/shm, next to its message queues.
    let room = resources.shared_memory_bytes / 4 * 3;
    if resources.host_bytes > 0 {
        let num_workers = count(&["data-parallel-size", "dp"]);
        return resources.host_bytes.min(room / num_workers);
    }

    // The engines on the rest of eight GPUs may be starting too.
    let num_ranks =
        count(&["tensor-parallel-size", "tp"]) * count(&["pipeline-parallel-size", "pp"]);
    let share = room / 8 * num_ranks.min(8);
    host_budget(&MemoryScope::detect(), num_ranks).min(share)
}

fn rendezvous_args(assignment: RankAssignment, group: &GroupPlan) -> String {
    let RankAssignment { rank, rendezvous } = assignment;
    let port = rendezvous.port();

    let mut args = format!("--master-addr {} --master-port {port}", rendezvous.ip());
    if group.is_data_parallel {
        args += &format!(" --data-parallel-rpc-port {}", port.saturating_add(1));
    }
    if rank > 0 && !group.has_local_ranks {
        args += " --headless";
    }
    args
}

fn refuse(reason: impl Into<String>) -> Result<(), PlanError> {
    Err(PlanError::Flags(reason.into()))
}
