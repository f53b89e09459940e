//! Recognizes the engine in a command line, which may start with wrappers such as `uv run`.

use itertools::Itertools;
use serde_json::Value;
use starling_backend_remote::{EngineProtocol, MODEL_SETTINGS};

use super::flags::EngineFlags;
use crate::engines::managed::LaunchError;

/// Runs the interpreter of the Python script `$0`: the one in its shebang line or, if the script is
/// a shell shim, the one in its directory.
const RUN_SCRIPT_INTERPRETER: &str = r#"
script=$(command -v "$0") && read -r shebang < "$script" || exit
case $shebang in
    '#!'*python*) exec ${shebang#??} "$@" ;;
    *) exec "${script%/*}/python" "$@" ;;
esac"#;

pub(super) const DEV_MODE_FLAG: &str = "server-dev-mode";
pub(super) const LORA_FLAG: &str = "allow-runtime-lora-updating";
pub(super) const LORA_VARIABLE: &str = "VLLM_ALLOW_RUNTIME_LORA_UPDATING";
pub(super) const ADMIN_KEY_VARIABLE: &str = "SGLANG_ADMIN_API_KEY";
pub(super) const VLLM_KEY_VARIABLE: &str = "VLLM_API_KEY";
pub(super) const LLAMA_KEY_VARIABLE: &str = "LLAMA_API_KEY";

/// Environment variables that an engine reads in place of a flag.
const FLAG_VARIABLES: &[(EngineProtocol, &str, &str)] = &[
    (EngineProtocol::Vllm, VLLM_KEY_VARIABLE, "api-key"),
    (EngineProtocol::Vllm, "VLLM_SERVER_DEV_MODE", DEV_MODE_FLAG),
    (EngineProtocol::Vllm, LORA_VARIABLE, LORA_FLAG),
    (EngineProtocol::Sglang, ADMIN_KEY_VARIABLE, "admin-api-key"),
    (EngineProtocol::Sglang, "SGLANG_GRPC_PORT", "grpc-port"),
    (EngineProtocol::LlamaCpp, LLAMA_KEY_VARIABLE, "api-key"),
    (EngineProtocol::LlamaCpp, "LLAMA_ARG_HOST", "host"),
    (EngineProtocol::LlamaCpp, "LLAMA_ARG_PORT", "port"),
    (
        EngineProtocol::LlamaCpp,
        "LLAMA_ARG_API_PREFIX",
        "api-prefix",
    ),
];

pub(super) const SECRET_FLAGS: &[&str] = &["api-key", "admin-api-key", "hf-token", "hft"];

/// The command that follows `--`. Not `Debug`, because it may contain API keys.
pub(crate) struct EngineCommand {
    pub(super) argv: Vec<String>,
    pub(crate) protocol: EngineProtocol,
    pub(super) flags: EngineFlags,
    /// The contents of the [`Self::config_file`].
    pub(super) yaml: String,
    /// Index of the engine's program or of Python's `-m`. `None` for an unrecognized script.
    entry_point: Option<usize>,
}

impl EngineCommand {
    /// Parses `argv`. `engine` is the value of `--engine`, which an unrecognized command requires.
    pub(crate) fn parse(argv: Vec<String>, engine: Option<&str>) -> Result<Self, LaunchError> {
        let (entry_point, detected) = (0..argv.len())
            .find_map(|index| Some((index, detect_engine(&argv[index..])?)))
            .unzip();

        match leading_words(&argv) {
            ("docker" | "podman", _) => return Err(LaunchError::Container),
            ("sh" | "bash", "-c" | "-lc") if detected.is_none() => {
                return Err(LaunchError::QuotedCommand);
            }
            _ => {}
        }

        let protocol = match (detected, engine) {
            (Some(detected), Some(engine)) if engine != detected.label() => {
                return Err(LaunchError::EngineMismatch(engine.to_owned(), detected));
            }
            (Some(detected), _) => detected,
            (None, engine) => engine
                .and_then(|name| name.parse().ok())
                .ok_or(LaunchError::UnknownCommand)?,
        };

        Ok(Self {
            flags: EngineFlags::parse(&argv[entry_point.unwrap_or(0)..]),
            yaml: String::new(),
            argv,
            protocol,
            entry_point,
        })
    }

    /// Whether the command runs the engine itself, and not a script of the user's.
    pub(crate) fn is_recognized(&self) -> bool {
        self.entry_point.is_some()
    }

    /// Returns the path of the YAML file from which the engine reads more flags.
    pub(crate) fn config_file(&self) -> Option<&str> {
        let supported = matches!(self.protocol, EngineProtocol::Vllm | EngineProtocol::Sglang);
        self.flags.value(&["config"]).filter(|_| supported)
    }

    /// Adds the flags that the engine takes from its configuration file and its environment,
    /// including assignments in an `env` wrapper.
    pub(crate) fn add_defaults(&mut self, yaml: &str, env_var: &dyn Fn(&str) -> Option<String>) {
        yaml.clone_into(&mut self.yaml);
        self.flags.add_yaml(yaml);
        for (protocol, variable, flag) in FLAG_VARIABLES {
            let prefix = format!("{variable}=");
            let assigned = self.argv.iter().find_map(|arg| arg.strip_prefix(&prefix));
            if *protocol == self.protocol
                && let Some(value) = assigned.map(str::to_owned).or_else(|| env_var(variable))
            {
                self.flags.add_default(flag, &value);
            }
        }
    }

    /// Returns a command that runs the engine's Python interpreter under the same wrappers.
    pub(crate) fn interpreter(&self) -> Option<Vec<&str>> {
        let (wrappers, engine) = self.argv.split_at(self.entry_point?);
        let mut argv = wrappers.iter().map(String::as_str).collect_vec();
        if engine[0] == "-m" {
            return Some(argv);
        }
        // `uvx`, `uv tool run` and `pipx run` would install a package named after the shell.
        if argv
            .iter()
            .any(|arg| matches!(file_name(arg), "uvx" | "tool" | "pipx"))
        {
            return None;
        }
        argv.extend(["/bin/sh", "-c", RUN_SCRIPT_INTERPRETER, &engine[0]]);
        Some(argv)
    }

    /// Whether vLLM publishes the metrics that contain its block size.
    pub(crate) fn reports_block_size(&self) -> bool {
        const FLAG: &str = "disable-log-stats";
        !self.flags.contains(FLAG) || matches!(self.flags.value(&[FLAG]), Some("false" | "False"))
    }

    /// Whether Ray places vLLM's data-parallel ranks, possibly on other machines.
    pub(super) fn has_ray_data_parallelism(&self) -> bool {
        self.flags.value(&["data-parallel-backend", "dpb"]) == Some("ray")
    }

    /// Returns a warning with the remedy if vLLM's flags rule out adding the KV connector.
    pub(crate) fn find_connector_conflict(&self) -> Option<&'static str> {
        let num_nodes = self.flags.value(&["nnodes", "n"]);
        let executor = self.flags.value(&["distributed-executor-backend"]);

        let warning = if num_nodes.is_some_and(|count| count != "1") {
            "KV transfer and offloading are unavailable: Starling's KV connector cannot serve ranks on several machines (--nnodes); see docs/engines/multi-node.md, or pass --kv-connector off"
        } else if executor == Some("ray") || self.has_ray_data_parallelism() {
            // A Ray worker that cannot import the connector would stop the engine.
            "KV transfer and offloading are unavailable: Ray may place ranks on other machines; pass --kv-connector on if all run on this one, or --kv-connector off"
        } else if self.flags.switch("enable-extensible-kv-cache") == Some(true) {
            "KV transfer and offloading are unavailable: CUDA IPC cannot share the cache of --enable-extensible-kv-cache; remove that flag, or pass --kv-connector off"
        } else if self.reports_block_size() {
            return None;
        } else {
            "KV transfer and offloading are unavailable: --disable-log-stats hides vLLM's block size; remove that flag, or pass --kv-connector off"
        };
        Some(warning)
    }

    /// Whether the flags turn off vLLM's or SGLang's prefix cache.
    pub(super) fn disables_prefix_cache(&self) -> bool {
        let flags = &self.flags;
        flags.switch("enable-prefix-caching") == Some(false)
            || flags.switch("disable-radix-cache") == Some(true)
    }

    /// Returns the model, given as a flag or as the first positional argument.
    pub(super) fn model(&self) -> Option<&str> {
        let engine = &self.argv[self.entry_point?..];
        let args = &engine[if engine[0] == "-m" { 2 } else { 1 }..];
        let first = args.iter().map(String::as_str).find(|arg| *arg != "serve");
        let positional = first.filter(|arg| !arg.starts_with('-'));
        positional.or_else(|| self.flags.value(&["model", "model-path"]))
    }

    /// Returns an object with the command's [`MODEL_SETTINGS`] and its limit on adapters.
    pub(crate) fn model_settings(&self) -> Value {
        let read = |setting: &str| match &*setting.replace('_', "-") {
            flag @ "hf-overrides" => self.flags.object(flag),
            flag @ "disable-sliding-window" => self.flags.switch(flag).into(),
            flag @ "quantization" => self.flags.value(&[flag, "q"]).into(),
            flag => self.flags.value(&[flag]).into(),
        };
        let mut settings = Value::from_iter(MODEL_SETTINGS.map(|setting| (setting, read(setting))));
        if let Some(Ok(count)) = self.flags.value(&["max-cpu-loras"]).map(str::parse::<u32>) {
            settings["max_cpu_loras"] = count.into();
        }
        settings
    }

    /// Whether the model is named like Whisper. Its architecture is unknown until the engine runs.
    pub(crate) fn serves_whisper(&self) -> bool {
        let name = file_name(self.model().unwrap_or_default().trim_end_matches('/'));
        name.to_ascii_lowercase().contains("whisper")
    }

    /// Returns the values that must not appear in logs, longest first.
    pub(crate) fn secrets(&self) -> Vec<String> {
        self.flags
            .values(SECRET_FLAGS)
            .flat_map(|value| value.split(','))
            .filter(|secret| !secret.is_empty())
            .sorted_by_key(|secret| std::cmp::Reverse(secret.len()))
            .map(str::to_owned)
            .collect()
    }
}

/// Returns the engine whose entry point is at the start of `argv`.
fn detect_engine(argv: &[String]) -> Option<EngineProtocol> {
    match leading_words(argv) {
        ("vllm", "serve") => Some(EngineProtocol::Vllm),
        ("-m", module) if module.starts_with("vllm.") => Some(EngineProtocol::Vllm),
        ("sglang", "serve") | ("-m", "sglang.launch_server") => Some(EngineProtocol::Sglang),
        ("llama-server", _) => Some(EngineProtocol::LlamaCpp),
        ("trtllm-serve", _) => Some(EngineProtocol::Trtllm),
        _ => None,
    }
}

/// Returns the program's file name and its first argument.
fn leading_words(argv: &[String]) -> (&str, &str) {
    let word = |index: usize| argv.get(index).map_or("", String::as_str);
    (file_name(word(0)), word(1))
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}
