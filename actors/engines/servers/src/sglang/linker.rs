//! The flags that load Starling's KV connector into SGLang, as an external cache linker.

use serde_json::json;

use crate::shared::launch::flags::EngineFlags;

const ENABLE_FLAG: &str = "enable-unified-cache-external-linker";
const CONFIG_FLAG: &str = "unified-cache-external-linker-config";
const CLASS: &str = "StarlingLinker";

pub(super) const MULTI_NODE: &str = "KV transfer and offloading are unavailable: Starling's KV connector cannot serve ranks on several machines; pass --kv-connector off to accept this";

/// Flags that rule out the linker, each group with its warning. Most would make SGLang exit.
const CONFLICTS: &[(&[&str], &str)] = &[
    (
        &[
            "enable-hierarchical-cache",
            "hicache-storage-backend",
            "enable-lmcache",
            "enable-flexkv",
            "radix-cache-backend",
            ENABLE_FLAG,
            CONFIG_FLAG,
        ],
        "KV transfer and Starling's offloading are unavailable: SGLang runs HiCache or another cache backend; remove its flags, or pass --kv-connector off",
    ),
    (&["nnodes"], MULTI_NODE),
    (
        &["enable-return-routed-experts"],
        "KV transfer and offloading are unavailable with --enable-return-routed-experts, because SGLang has no routed experts for loaded blocks; pass --kv-connector off to accept this",
    ),
    (
        &["pp", "pp-size", "pipeline-parallel-size"],
        "KV transfer and offloading are unavailable with SGLang's pipeline parallelism; remove --pp-size, or pass --kv-connector off",
    ),
    (
        &["disaggregation-mode"],
        "Starling's KV connector is unavailable with SGLang's --disaggregation-mode; pass --native-disaggregation",
    ),
    (
        &["speculative-algorithm", "speculative-algo"],
        "KV transfer and offloading are unavailable with SGLang's speculative decoding; remove --speculative-algorithm, or pass --kv-connector off",
    ),
    (
        &[
            "enable-unified-memory",
            "enable-kv-cache-sharding",
            "enable-prefill-weight-versions",
        ],
        "KV transfer and offloading are unavailable with --enable-unified-memory, --enable-kv-cache-sharding or --enable-prefill-weight-versions; remove that flag, or pass --kv-connector off",
    ),
];

/// Returns a warning with the remedy if SGLang cannot run the linker with `flags`.
pub(super) fn find_conflict(flags: &EngineFlags) -> Option<&'static str> {
    let is_set = |name: &&str| {
        let is_default = matches!(flags.value(&[name]), Some("1" | "null"));
        flags.switch(name) == Some(true) && !is_default
    };
    let (_, warning) = CONFLICTS
        .iter()
        .find(|(names, _)| names.iter().any(is_set))?;
    Some(warning)
}

/// Returns the socket of a Starling linker that the user has configured.
pub(super) fn configured_socket(flags: &EngineFlags) -> Option<String> {
    let config = flags.object(CONFIG_FLAG);
    let socket = config["linker_extra_config"]["socket"].as_str()?;
    (config["linker"] == CLASS).then(|| socket.to_owned())
}

pub(super) fn build_args(socket: &str) -> [String; 3] {
    let config = json!({
        "linker": CLASS,
        "linker_module_path": "starling.sglang",
        "linker_extra_config": {"socket": socket},
    });
    [
        format!("--{ENABLE_FLAG}"),
        "--unified-cache-external-linker-backend=dynamic".to_owned(),
        format!("--{CONFIG_FLAG}={config}"),
    ]
}
