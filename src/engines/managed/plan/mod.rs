//! Derives the engine's additional flags and the node's settings from the user's command. I/O-free.
//!
//! A flag or setting that the user gave is never overridden.

mod access;
mod command;
mod flags;
mod group;
mod linker;
#[cfg(test)]
mod tests;

pub(super) use command::EngineCommand;
pub(super) use group::{GroupPlan, GroupSpec, RankAssignment};
use serde_json::{Value, json};
use starling_backend_remote::{EngineProtocol, is_loopback_host};

use super::LaunchError;
use crate::config::settings::{MAX_NATIVE_LEASE_SECS, MAX_NUM_SEQS};
use crate::config::{Key, MergedSettings, SettingSource, SettingValue};

/// Name of the file in the runtime directory that holds [`LaunchPlan::api_key`].
pub(super) const API_KEY_FILE: &str = "api-key";
/// Name of the file in the runtime directory that holds [`LaunchPlan::config`].
pub(super) const CONFIG_FILE: &str = "config.yaml";
/// Name of the engine's socket in the runtime directory. llama.cpp requires the extension.
pub(super) const HTTP_SOCKET: &str = "http.sock";
/// Default `kv_lease_duration` of vLLM's NIXL connector.
const DEFAULT_NIXL_LEASE_SECS: u64 = 30;
/// Default `--native-disaggregation` of an engine group.
const NIXL_GROUP: &str = "nixl";
/// Makes vLLM take media along with token IDs.
const SCALE_OUT_FLAG: &str = "enable-scale-out";
/// Makes SGLang send only the new tokens in each event.
const INCREMENTAL_STREAMING_FLAG: &str = "incremental-streaming-output";

/// Local resources reserved for the engine.
pub(super) struct LaunchResources<'a> {
    /// Private directory for sockets.
    pub(super) runtime_dir: &'a str,
    /// The port to use if the engine needs one and the command sets none.
    pub(super) free_port: u16,
    /// Random, for an engine that needs a key.
    pub(super) secret: u128,
    /// Whether to load Starling's KV connector.
    pub(super) connector: bool,
    /// The [`optional_flag`], if the installed release supports it.
    pub(super) optional_flag: Option<&'static str>,
}

/// How to start an engine and connect to it. Not `Debug`, because it may contain API keys.
#[derive(Default)]
pub(super) struct LaunchPlan {
    /// The user's command, unchanged except that [`Self::config`] replaces its `--config` file.
    pub(super) argv: Vec<String>,
    /// Arguments to append. They contain no secrets.
    pub(super) added_args: Vec<String>,
    /// Variables to add to the engine's environment.
    pub(super) env: Vec<(&'static str, String)>,
    /// The node's settings, completed from the command.
    pub(super) settings: MergedSettings,
    /// The engine's HTTP address, as `HOST:PORT`. `None` if it listens on [`HTTP_SOCKET`].
    pub(super) address: Option<String>,
    pub(super) api_key: Option<String>,
    /// A `--config` file that keeps the API key out of the process list.
    pub(super) config: Option<String>,
    pub(super) warnings: Vec<&'static str>,
    /// Set if the engine spans machines.
    pub(super) group: Option<GroupPlan>,
}

/// Returns a setting's value unless it is the default.
pub(super) fn explicit(settings: &MergedSettings, key: Key) -> Option<&str> {
    let value = settings.get(&key)?;
    (value.source != SettingSource::Default).then_some(&*value.text)
}

/// Whether the engine can load Starling's KV connector. vLLM accepts one connector, and
/// `--kv-offloading-size` already selects one.
pub(super) fn accepts_connector(command: &EngineCommand) -> bool {
    if command.protocol == EngineProtocol::Sglang {
        return !command.disables_prefix_cache() && linker::find_conflict(&command.flags).is_none();
    }

    command.protocol == EngineProtocol::Vllm
        && !command.flags.contains("kv-transfer-config")
        && !command.flags.contains("kv-offloading-size")
}

/// Returns the flag to add that only newer releases have, unless the user has set it.
pub(super) fn optional_flag(command: &EngineCommand) -> Option<&'static str> {
    let flag = match command.protocol {
        EngineProtocol::Vllm => SCALE_OUT_FLAG,
        EngineProtocol::Sglang => INCREMENTAL_STREAMING_FLAG,
        _ => return None,
    };
    (!command.flags.contains(flag)).then_some(flag)
}

impl LaunchPlan {
    pub(super) fn new(
        command: &EngineCommand,
        settings: MergedSettings,
        resources: &LaunchResources<'_>,
    ) -> Result<Self, LaunchError> {
        let mut plan = Self {
            argv: command.argv.clone(),
            settings,
            ..Self::default()
        };

        plan.set_default(Key::engine, command.protocol.label());
        plan.configure_address(command, resources)?;
        plan.configure_control(command)?;
        plan.configure_api_key(command, resources);
        plan.configure_model(command);
        plan.configure_preprocessing(command);
        plan.configure_reporting(command);
        plan.configure_group(command)?;
        plan.configure_events(command, resources.runtime_dir)?;
        match command.protocol {
            EngineProtocol::Sglang => plan.configure_linker(command, resources),
            _ => plan.configure_connector(command, resources),
        }
        plan.configure_lease(command)?;
        plan.configure_sleep(command)?;
        plan.report_exposure(command);

        if let Some(flag) = resources.optional_flag {
            plan.added_args.push(format!("--{flag}"));
        }
        if command.disables_prefix_cache() {
            plan.warnings.push("the engine's prefix cache is off, so every prompt is recomputed; remove --no-enable-prefix-caching or --disable-radix-cache");
        }
        Ok(plan)
    }

    fn configure_address(
        &mut self,
        command: &EngineCommand,
        resources: &LaunchResources<'_>,
    ) -> Result<(), LaunchError> {
        let flags = &command.flags;
        if flags.contains("uds") {
            return Err(LaunchError::OwnSocket);
        }
        if flags.contains("headless") {
            return Err(LaunchError::Headless);
        }
        if !flags.contains("port") && self.settings.contains_key(&Key::engine_url) {
            return Err(LaunchError::DerivedSetting(Key::engine_url, "port"));
        }

        if let Some(flag) = access::socket_flag(command) {
            let path = format!("{}/{HTTP_SOCKET}", resources.runtime_dir);
            self.set_default(Key::engine_url, format!("unix://{path}"));
            self.add_flag(flag, path);
            return Ok(());
        }

        let host = flags.value(&["host"]).unwrap_or_else(|| {
            self.add_flag("--host", "127.0.0.1");
            "127.0.0.1"
        });

        let port = match flags.value(&["port"]).map(str::parse::<u16>) {
            Some(Ok(port @ 1..)) => port,
            Some(_) => return Err(LaunchError::InvalidPort),
            None => {
                self.add_flag("--port", resources.free_port);
                resources.free_port
            }
        };

        let address = format!("{}:{port}", connect_host(host));
        let certificate = flags.value(&["ssl-certfile", "ssl-cert-file"]);
        let scheme = certificate.map_or("http", |_| "https");
        let prefix = flags.value(&["api-prefix"]).unwrap_or_default();
        self.set_default(Key::engine_url, format!("{scheme}://{address}{prefix}"));
        self.address = Some(address);
        Ok(())
    }

    /// Lets the node load adapters into vLLM, and keeps such routes on loopback.
    fn configure_control(&mut self, command: &EngineCommand) -> Result<(), LaunchError> {
        let flags = &command.flags;
        let is_loopback = flags.value(&["host"]).is_none_or(is_loopback_host);
        if !is_loopback && flags.switch(command::DEV_MODE_FLAG) == Some(true) {
            return Err(LaunchError::ExposedDevRoutes);
        }

        // With these, the variable can keep vLLM from starting.
        let counts = ["api-server-count", "asc", "data-parallel-size", "dp"];
        if is_loopback
            && flags.switch("enable-lora") == Some(true)
            && !flags.contains(command::LORA_FLAG)
            && flags.values(&counts).all(|count| count == "1")
        {
            self.env.push((command::LORA_VARIABLE, "1".to_owned()));
        }
        Ok(())
    }

    /// Gives the node the engine's API key, and generates one for a TCP port that has none.
    fn configure_api_key(&mut self, command: &EngineCommand, resources: &LaunchResources<'_>) {
        let flags = &command.flags;
        let given = flags.value(&["api-key"]);
        let admin_key = flags.value(&["admin-api-key"]);
        if command.protocol == EngineProtocol::Sglang && given.is_some() && given != admin_key {
            self.warnings.push("adapters on demand, weight updates and sleep are unavailable; give SGLang an --admin-api-key that equals its --api-key");
        }

        if let Some(keys) = given {
            let key = match (command.protocol, keys.split_once(',')) {
                (EngineProtocol::LlamaCpp, Some((first, _))) => first,
                _ => keys,
            };
            self.api_key = Some(key.to_owned());
        } else if let Some(path) = flags.value(&["api-key-file"]) {
            self.set_default(Key::engine_api_key_file, path);
        } else if self.address.is_some()
            && access::accepts_key(command)
            && !self.settings.contains_key(&Key::engine_api_key_file)
        {
            // The node sends one key, so SGLang's two must be equal.
            let generated = format!("{:032x}", resources.secret);
            let key = admin_key.unwrap_or(&generated);
            self.add_api_key(command, key, resources.runtime_dir);
        }

        if self.api_key.is_some() {
            let path = format!("{}/{API_KEY_FILE}", resources.runtime_dir);
            self.set_default(Key::engine_api_key_file, path);
        }
    }

    /// Passes `key` to the engine outside its command line, which every user can read.
    fn add_api_key(&mut self, command: &EngineCommand, key: &str, runtime_dir: &str) {
        let variable = match command.protocol {
            EngineProtocol::Sglang => command::ADMIN_KEY_VARIABLE,
            EngineProtocol::LlamaCpp => command::LLAMA_KEY_VARIABLE,
            _ => command::VLLM_KEY_VARIABLE,
        };
        self.env.push((variable, key.to_owned()));
        self.api_key = Some(key.to_owned());

        if command.protocol == EngineProtocol::Sglang {
            self.config = Some(access::build_sglang_config(key, &command.yaml));
            let path = format!("{runtime_dir}/{CONFIG_FILE}");
            let mut args = self.argv.iter_mut().skip_while(|arg| *arg != "--config");
            match args.nth(1) {
                Some(users_path) => *users_path = path,
                None => self.add_flag("--config", path),
            }
        }
    }

    /// Warns of what the engine's TCP port lets others do.
    fn report_exposure(&mut self, command: &EngineCommand) {
        if self.address.is_none() {
            return;
        }

        let has_key = self.settings.contains_key(&Key::engine_api_key_file);
        let has_dev_routes = command.flags.switch(command::DEV_MODE_FLAG) == Some(true)
            || self.settings.contains_key(&Key::shared_devices);
        let exposure = access::find_exposure(command.protocol, has_key, has_dev_routes);
        self.warnings.extend(exposure);
    }

    /// Copies the engine's tokenizer and chat template, because gateways build the prompts.
    fn configure_preprocessing(&mut self, command: &EngineCommand) {
        let flags = &command.flags;
        if let Some(tokenizer) = flags.value(&["tokenizer", "tokenizer-path"]) {
            match flags.value(&["tokenizer-revision"]) {
                Some(revision) if !tokenizer.starts_with(['/', '.']) => {
                    self.set_default(Key::tokenizer, format!("{tokenizer}@{revision}"))
                }
                _ => self.set_default(Key::tokenizer, tokenizer),
            }
        }

        let Some(template) = flags.value(&["chat-template", "chat-template-file"]) else {
            return;
        };
        // SGLang and llama.cpp also accept the names of built-in formats, and SGLang a JSON file.
        let is_jinja = command.protocol == EngineProtocol::Vllm
            || flags.contains("chat-template-file")
            || template.ends_with(".jinja")
            || template.contains('{');
        if is_jinja {
            self.set_default(Key::chat_template, template);
        } else if !self.settings.contains_key(&Key::chat_template) {
            self.warnings.push("the engine's --chat-template is not a Jinja template, so gateways cannot apply it; pass --chat-template FILE before `--`");
        }
    }

    /// Copies the properties that engines do not report over HTTP.
    fn configure_model(&mut self, command: &EngineCommand) {
        match (command.model(), command.flags.value(&["revision"])) {
            (Some(model), Some(revision)) if !model.starts_with(['/', '.']) => {
                self.set_default(Key::model, format!("{model}@{revision}"));
            }
            (Some(model), _) if command.protocol == EngineProtocol::Trtllm => {
                self.set_default(Key::model, model);
            }
            _ => {}
        }

        let batch_size = command.flags.value(&["max-num-seqs", "max-batch-size"]);
        if let Some(Ok(size)) = batch_size.map(str::parse::<u32>) {
            self.set_default(Key::max_num_seqs, size.clamp(1, MAX_NUM_SEQS));
        }
    }

    /// Enables the cached token counts and metrics that are off by default.
    fn configure_reporting(&mut self, command: &EngineCommand) {
        let flag = match command.protocol {
            EngineProtocol::Vllm => "enable-prompt-tokens-details",
            EngineProtocol::Sglang => "enable-metrics",
            EngineProtocol::LlamaCpp => "metrics",
            _ => return,
        };
        if !command.flags.contains(flag) {
            self.added_args.push(format!("--{flag}"));
        }
    }

    /// Replaces the features that need all ranks on one machine.
    fn configure_group(&mut self, command: &EngineCommand) -> Result<(), LaunchError> {
        self.group = GroupPlan::new(command, &self.settings)?;
        let has_remote_publishers = match &self.group {
            Some(group) => group.is_data_parallel,
            // Ranks on other machines could not bind sockets in this node's runtime directory.
            None => {
                command.has_ray_data_parallelism() && !command.flags.contains("kv-events-config")
            }
        };

        if has_remote_publishers && explicit(&self.settings, Key::kv_events).is_none() {
            self.set_default(Key::kv_events, "off");
            self.warnings.push("data-parallel ranks on other machines cannot publish KV events to this node, so routers will approximate the engine's cache; pass --kv-events off to accept this");
        }
        if self.group.is_some() && command.protocol == EngineProtocol::Vllm {
            self.configure_group_transfer(command)?;
        }
        Ok(())
    }

    /// Selects native disaggregation for a vLLM group that runs only one phase.
    fn configure_group_transfer(&mut self, command: &EngineCommand) -> Result<(), LaunchError> {
        let role = explicit(&self.settings, Key::worker_role);
        let is_disaggregated = match explicit(&self.settings, Key::native_disaggregation) {
            Some(group) => group != "off",
            None => role.is_some_and(|role| role != "both"),
        };

        if is_disaggregated && command.flags.contains("kv-offloading-size") {
            return Err(LaunchError::GroupOffloading);
        }

        if command.flags.contains("kv-transfer-config") {
            let config = command.flags.object("kv-transfer-config");
            if is_disaggregated && config["kv_connector"] == "NixlConnector" {
                self.set_default(Key::native_disaggregation, NIXL_GROUP);
            }
        } else if is_disaggregated {
            let lease = explicit(&self.settings, Key::native_lease);
            let lease = lease.and_then(|secs| secs.parse().ok());
            let config = json!({
                "kv_connector": "NixlConnector",
                "kv_role": "kv_both",
                "kv_load_failure_policy": "recompute",
                "kv_connector_extra_config": {
                    "kv_lease_duration": lease.unwrap_or(DEFAULT_NIXL_LEASE_SECS),
                },
            });
            self.add_flag("--kv-transfer-config", config);
            self.set_default(Key::native_disaggregation, NIXL_GROUP);
            self.warnings.push("Starling's KV connector cannot serve ranks on several machines, so this group uses native disaggregation through vLLM's NixlConnector; its peers need the same --native-disaggregation (nixl by default)");
        } else if explicit(&self.settings, Key::kv_connector) != Some("off") {
            self.warnings.push("KV transfer and offloading are unavailable: Starling's KV connector cannot serve ranks on several machines; pass --worker-role prefill or decode for native disaggregation, or --kv-connector off");
        }
        Ok(())
    }

    fn configure_events(
        &mut self,
        command: &EngineCommand,
        runtime_dir: &str,
    ) -> Result<(), LaunchError> {
        // TensorRT-LLM publishes events only if an options file enables them.
        let options_file = command.flags.value(&["extra-llm-api-options", "config"]);
        if command.protocol == EngineProtocol::Trtllm && options_file.is_none() {
            self.set_default(Key::kv_events, "off");
        }

        if !matches!(
            command.protocol,
            EngineProtocol::Vllm | EngineProtocol::Sglang
        ) || explicit(&self.settings, Key::kv_events) == Some("off")
        {
            return Ok(());
        }

        let has_publisher = command.flags.contains("kv-events-config");
        match (
            has_publisher,
            self.settings.contains_key(&Key::kv_events_endpoint),
        ) {
            (false, false) => self.add_publisher(command, runtime_dir),
            (false, true) => {
                return Err(LaunchError::DerivedSetting(
                    Key::kv_events_endpoint,
                    "kv-events-config",
                ));
            }
            (true, false) => self.subscribe_to_user_publisher(command),
            (true, true) => {}
        }

        Ok(())
    }

    fn add_publisher(&mut self, command: &EngineCommand, runtime_dir: &str) {
        // vLLM derives a socket per data-parallel rank from a path that contains `inproc`, and
        // fails to start those ranks with any other path.
        let events = format!("ipc://{runtime_dir}/inproc-events");
        let replay = format!("ipc://{runtime_dir}/inproc-replay");
        let mut config = json!({"publisher": "zmq", "endpoint": events, "replay_endpoint": replay});
        if command.protocol == EngineProtocol::Vllm {
            config["enable_kv_cache_events"] = true.into();
        } else {
            // Only this format identifies images. Releases without it ignore the key.
            config["format"] = "dynamo".into();
        }
        self.add_flag("--kv-events-config", config);
        self.set_default(Key::kv_events_endpoint, events);
        self.set_default(Key::kv_events_replay_endpoint, replay);
    }

    fn subscribe_to_user_publisher(&mut self, command: &EngineCommand) {
        let config = command.flags.object("kv-events-config");
        let enabled = match command.protocol {
            EngineProtocol::Vllm => {
                config["enable_kv_cache_events"] == true && config["publisher"] != "null"
            }
            _ => config["publisher"] == "zmq",
        };

        let events = config["endpoint"].as_str().unwrap_or("tcp://*:5557");
        // The engines bind these endpoints, and connect to any other.
        let is_bound = ["*", "::", "ipc://"]
            .iter()
            .any(|part| events.contains(part));
        if !enabled || !is_bound || events.ends_with(":0") {
            self.warnings.push("found no endpoint to subscribe to in the engine's --kv-events-config, so routers will approximate its cache; remove that flag or pass --kv-events-endpoint");
            return;
        }

        if events.starts_with("tcp://") {
            self.warnings.push("any program that reaches the TCP port in --kv-events-config can read the tokens of prompts; remove that flag to use private sockets");
        }

        self.set_default(Key::kv_events_endpoint, events.replace('*', "127.0.0.1"));
        if let Some(replay) = config["replay_endpoint"].as_str() {
            self.set_default(
                Key::kv_events_replay_endpoint,
                replay.replace('*', "127.0.0.1"),
            );
        }
    }

    fn configure_connector(&mut self, command: &EngineCommand, resources: &LaunchResources<'_>) {
        const SOCKET: Key = Key::kv_connector_socket;
        let user_config = command.flags.object("kv-transfer-config");
        if user_config["kv_connector"] == "StarlingConnector"
            && let Some(socket) = user_config["kv_connector_extra_config"]["socket"].as_str()
        {
            self.set_default(SOCKET, socket);
        } else if resources.connector {
            self.set_default(SOCKET, format!("{}/connector", resources.runtime_dir));
            let config = json!({
                "kv_connector": "StarlingConnector",
                "kv_connector_module_path": "starling.vllm",
                "kv_role": "kv_both",
                "kv_load_failure_policy": "recompute",
                "kv_connector_extra_config": {"socket": explicit(&self.settings, SOCKET)},
            });
            self.add_flag("--kv-transfer-config", config);
        } else if command.protocol == EngineProtocol::Vllm
            && !accepts_connector(command)
            && self.group.is_none()
            && explicit(&self.settings, Key::kv_connector).is_none()
            && explicit(&self.settings, Key::native_disaggregation).is_none()
        {
            self.warnings.push("vLLM runs the KV connector in its command and not Starling's, so peer pulls, live migration and Starling's offloading are unavailable; remove --kv-transfer-config and --kv-offloading-size to use them, or pass --kv-connector off");
        }
    }

    fn configure_linker(&mut self, command: &EngineCommand, resources: &LaunchResources<'_>) {
        const SOCKET: Key = Key::kv_connector_socket;
        if let Some(socket) = linker::configured_socket(&command.flags) {
            self.set_default(SOCKET, socket);
        } else if resources.connector {
            self.set_default(SOCKET, format!("{}/connector", resources.runtime_dir));
            let socket = &self.settings[&SOCKET].text;
            self.added_args.extend(linker::build_args(socket));
        } else if explicit(&self.settings, Key::kv_connector) != Some("off")
            && explicit(&self.settings, Key::native_disaggregation).is_none()
        {
            self.warnings.extend(match self.group {
                Some(_) => Some(linker::MULTI_NODE),
                None => linker::find_conflict(&command.flags),
            });
        }
    }

    /// Keeps the node's lease within vLLM's, after which a read returns another prompt's blocks.
    fn configure_lease(&mut self, command: &EngineCommand) -> Result<(), LaunchError> {
        let config = command.flags.object("kv-transfer-config");
        let default =
            (config["kv_connector"] == "NixlConnector").then_some(DEFAULT_NIXL_LEASE_SECS);
        let Some(limit) = shortest_lease_secs(&config).or(default) else {
            return Ok(());
        };

        if let Some(Ok(lease)) = explicit(&self.settings, Key::native_lease).map(str::parse::<u64>)
            && lease > limit
        {
            return Err(LaunchError::LeaseTooLong { lease, limit });
        }
        self.set_default(Key::native_lease, limit.min(MAX_NATIVE_LEASE_SECS));
        Ok(())
    }

    /// Lets an engine that shares its devices free their memory and keep its weights.
    fn configure_sleep(&mut self, command: &EngineCommand) -> Result<(), LaunchError> {
        if !self.settings.contains_key(&Key::shared_devices) {
            return Ok(());
        }

        let host = command.flags.value(&["host"]);
        let is_loopback = host.is_none_or(is_loopback_host);
        let flags: &[&str] = match (command.protocol, is_loopback && self.group.is_none()) {
            (EngineProtocol::Vllm, true) => &["enable-sleep-mode"],
            (EngineProtocol::Sglang, true) => &["enable-memory-saver", "enable-weights-cpu-backup"],
            _ => return Err(LaunchError::SharingUnsupported),
        };

        self.env.push(("VLLM_SERVER_DEV_MODE", "1".to_owned()));
        for flag in flags.iter().filter(|flag| !command.flags.contains(flag)) {
            self.added_args.push(format!("--{flag}"));
        }
        Ok(())
    }

    fn add_flag(&mut self, name: &str, value: impl ToString) {
        self.added_args.extend([name.to_owned(), value.to_string()]);
    }

    fn set_default(&mut self, key: Key, value: impl ToString) {
        if explicit(&self.settings, key).is_none() {
            let text = value.to_string();
            let source = SettingSource::EngineCommand;
            self.settings.insert(key, SettingValue { text, source });
        }
    }
}

/// Finds `kv_lease_duration` at any depth, which covers dotted flags and `MultiConnector`.
fn shortest_lease_secs(config: &Value) -> Option<u64> {
    let field_lease = |(name, value): (&String, &Value)| match value.as_f64() {
        Some(secs) if name.ends_with("kv_lease_duration") => Some(secs as u64),
        _ => shortest_lease_secs(value),
    };
    match config {
        Value::Object(fields) => fields.iter().filter_map(field_lease).min(),
        Value::Array(items) => items.iter().filter_map(shortest_lease_secs).min(),
        _ => None,
    }
}

/// Returns the URL host that reaches a local server bound to `host`.
fn connect_host(host: &str) -> String {
    match host.trim_matches(['[', ']']) {
        "0.0.0.0" => "127.0.0.1".to_owned(),
        "::" => "[::1]".to_owned(),
        ipv6 if ipv6.contains(':') => format!("[{ipv6}]"),
        host => host.to_owned(),
    }
}
