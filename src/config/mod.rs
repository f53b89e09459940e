//! Node configuration. Flags override environment variables, which override the TOML file and the
//! defaults.
//!
//! [`settings`] defines the settings, and [`Config`] holds their parsed, validated values. This is
//! the only module that reads environment variables. Loading a configuration opens no sockets and
//! creates no files.

mod connector_mode;
mod hub;
mod layers;
mod native_disagg;
mod parse;
mod planner;
pub mod settings;
pub(crate) mod simulated_timing;
mod telemetry;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

pub(crate) use connector_mode::ConnectorMode;
pub use layers::{MergedSettings, SettingSource, SettingValue};
pub use planner::DeploymentTarget;
use starling_actors::planner::PlannerOptions;
use starling_actors::worker::config::EngineOptions;
use starling_backend_cpu::{ActivationPrecision, KernelChoice};
use starling_backend_remote::{EngineProtocol, ServerOptions};
use starling_engine::simulated::TimingModel;
use starling_engine::simulated::faults::InjectedFault;
use starling_gateway::postprocess::reasoning_parser::ReasoningFormat;
use starling_gateway::postprocess::tool_parsers::ToolFormat;
use starling_gateway::{AllowedHost, AllowedOrigin, Limits, ParserChoice, TlsFiles};
use starling_hub::{HubModel, HubOptions};
use starling_ids::{ModelId, NodeId};
use starling_kv_transport::TransportKind;
use starling_protocol::disagg::WorkerRole;
use starling_router::policy::PolicyConfig;
use starling_router::queue::QueueConfig;
use starling_router::sharding::partitioning::PartitionConfig;
pub use telemetry::{TelemetryOptions, TraceEndpoint};
use thiserror::Error;

/// The default model: a small chat model under the Apache-2.0 license.
pub const DEFAULT_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

/// The backend that runs the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    /// The in-process CPU backend.
    Embedded,
    /// A mock engine that produces synthetic output with modeled step latency.
    Simulated,
    /// An external inference server, such as vLLM, reached through the given protocol.
    Remote(EngineProtocol),
    /// An external inference server whose protocol is detected at startup.
    Auto,
}

/// The location of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelSource {
    /// A local GGUF file or model directory.
    Path(PathBuf),
    /// A Hugging Face Hub repository.
    Hub(HubModel),
}

impl ModelSource {
    /// Treats `text` as a path if it exists, ends in `.gguf` or is not a valid Hub model ID.
    pub fn resolve(text: &str) -> Self {
        let path = PathBuf::from(text);
        let is_gguf = path.extension() == Some("gguf".as_ref());
        match text.parse() {
            Ok(model) if !path.exists() && !is_gguf => Self::Hub(model),
            _ => Self::Path(path),
        }
    }
}

/// An invalid configuration.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The configuration file is unreadable or malformed.
    #[error("{path}: {reason}")]
    File {
        /// Path of the configuration file.
        path: PathBuf,
        /// Description of the read or parse error.
        reason: String,
    },
    /// A setting has an invalid value.
    #[error("{name} = {text:?} ({origin}): must be {rule}")]
    Value {
        /// Name of the setting.
        name: &'static str,
        /// The value, truncated to 120 characters.
        text: String,
        /// Where the value was set: a flag, an environment variable, the file or the default.
        origin: String,
        /// Description of the valid values.
        rule: &'static str,
    },
    /// The routing policy is invalid.
    #[error("{reason} ({origin})")]
    Policy {
        /// Where the policy was set: a flag, an environment variable, the file or the default.
        origin: String,
        /// The invalid key and its expected value.
        reason: String,
    },
    /// Settings conflict, or a required setting or file is missing or unusable.
    #[error("{0}")]
    Invalid(String),
}

/// The components that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeRoles {
    /// Runs inference engines.
    pub worker: bool,
    /// Routes requests to workers and indexes their KV caches.
    pub router: bool,
    /// Serves the OpenAI API.
    pub gateway: bool,
}

impl NodeRoles {
    /// Returns the names of the enabled roles, sorted.
    pub fn names(self) -> Vec<String> {
        let all = [
            (self.gateway, "gateway"),
            (self.router, "router"),
            (self.worker, "worker"),
        ];
        all.into_iter()
            .filter(|(enabled, _)| *enabled)
            .map(|(_, name)| name.to_owned())
            .collect()
    }
}

/// Log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

/// The effective configuration of one node, checked by [`Config::validate`].
#[derive(Debug, Clone)]
pub struct Config {
    /// Whether the node was started by `starling join` rather than `starling up`.
    pub join: bool,
    /// Node name. `None` uses the name stored in the data directory.
    pub name: Option<NodeId>,
    /// Components to run.
    pub roles: NodeRoles,
    /// UDP and TCP listen address for cluster traffic. `None` uses the local address that routes to
    /// the first seed.
    pub bind: Option<SocketAddr>,
    /// Address advertised to peers. `None` uses the bind address. Port 0 is replaced by the port
    /// actually bound.
    pub advertise: Option<SocketAddr>,
    /// HTTP listen address for health, metrics and, on gateways, the API. Port 0 picks a free port.
    pub http: Option<SocketAddr>,
    /// Certificate and key of the HTTP listener. `None` serves plain HTTP.
    pub tls: Option<TlsFiles>,
    /// Model to load. Always set for embedded workers.
    pub model: Option<ModelSource>,
    /// Replaces the model's tokenizer.
    pub tokenizer: Option<ModelSource>,
    /// Jinja source that replaces the model's chat templates.
    pub chat_template: Option<String>,
    /// Limits the model's context length, in tokens.
    pub max_model_len: Option<u32>,
    /// Hugging Face Hub options. `None` if no cache directory can be determined.
    pub hub: Option<HubOptions>,
    /// Model name exposed by the API. `None` derives it from the model.
    pub served_model_name: Option<ModelId>,
    /// Inference engine of this node's workers.
    pub engine: EngineKind,
    /// Connection options. Set only for a remote engine.
    pub remote_engine: Option<ServerOptions>,
    /// SIMD kernels of the embedded engine.
    pub kernel: KernelChoice,
    /// Activation precision of the embedded engine.
    pub activations: ActivationPrecision,
    /// Step latency model of the simulated engine.
    pub timing: TimingModel,
    /// Workers in this process, 1 to 64; 0 without the worker role.
    pub workers: u16,
    /// Compute threads of the process, 0 to 1024; 0 is one per core.
    pub threads: usize,
    /// KV cache size per worker in bytes.
    pub kv_cache_bytes: usize,
    /// Host offload tier size per worker in bytes; 0 disables the tier.
    pub kv_host_size: u64,
    /// Directory of the disk offload tier; `None` disables the tier.
    pub kv_disk_dir: Option<PathBuf>,
    /// Disk offload tier size per worker in bytes.
    pub kv_disk_size: u64,
    /// Transport for KV transfer between processes. `None` picks the fastest.
    pub kv_transport: Option<TransportKind>,
    /// Whether KV blocks may cross the network in plaintext.
    pub allow_unencrypted_kv: bool,
    /// TCP port of the KV transfer listener; 0 picks a free port.
    pub kv_port: u16,
    /// Path to a UCX library that overrides the system one.
    pub ucx_lib: Option<PathBuf>,
    /// Transports that UCX may use, in `UCX_TLS` syntax.
    pub ucx_tls: Option<String>,
    /// Maximum sequences per batch, 1 to 1024. `None` uses the engine's default.
    pub max_num_seqs: Option<u32>,
    /// Maximum queued sequences per worker, 1 to 65,536.
    pub max_num_waiting_seqs: u32,
    /// Maximum tokens per engine step, 16 to 65,536. `None` uses the engine's default.
    pub max_num_batched_tokens: Option<u32>,
    /// Grace period for in-flight requests at shutdown, up to one day.
    pub drain_timeout: Duration,
    /// Total timeout of a request; 0 for none.
    pub request_timeout_secs: u64,
    /// How long a request may wait for its first or next token.
    pub stream_idle_timeout_secs: u64,
    /// Whether completion responses include a `metrics` object with their timing.
    pub per_request_metrics: bool,
    /// Bytes of output that the gateway buffers for slow readers.
    pub stream_buffer_size: usize,
    /// Data directory. `None` lets [`crate::node::data_dir`] choose one.
    pub data_dir: Option<PathBuf>,
    /// Socket for Python workers. Defaults to `python.sock` in the data directory.
    pub python_socket: Option<PathBuf>,
    /// Cluster key file. Defaults to `cluster.key` in the data directory of `starling up`.
    pub key_file: Option<PathBuf>,
    /// Web origins that may call the HTTP API, in addition to loopback origins.
    pub allowed_origins: Vec<AllowedOrigin>,
    /// Accepted `Host` names, in addition to `localhost` and IP addresses.
    pub allowed_hosts: Vec<AllowedHost>,
    /// Routing policy.
    pub policy: PolicyConfig,
    /// Lowercase name of the session affinity header.
    pub session_header: String,
    /// Parser that extracts tool calls from model output.
    pub tool_call_parser: ParserChoice<ToolFormat>,
    /// Parser that separates reasoning from content.
    pub reasoning_parser: ParserChoice<ReasoningFormat>,
    /// The gateway's resource limits.
    pub limits: Limits,
    /// Router queue limits and ordering.
    pub queue: QueueConfig,
    /// Autoscaler settings: latency targets, replica limits and the scaling hook.
    pub planner: PlannerOptions,
    /// Kubernetes Deployments that the planner scales.
    pub planner_deployments: Vec<DeploymentTarget>,
    /// Thresholds for splitting one model's routing across several routers.
    pub sharding: PartitionConfig,
    /// Initial role of this node's workers in disaggregated serving.
    pub worker_role: WorkerRole,
    /// KV events, LoRA adapters, stall detection and fault injection.
    pub engine_options: EngineOptions,
    /// API keys file. `None` disables authentication.
    pub api_keys_file: Option<PathBuf>,
    /// Seed nodes, as `host:port` or `file:path`.
    pub seeds: Vec<String>,
    /// Node labels for routing constraints.
    pub labels: BTreeMap<String, String>,
    /// Whether the node accepts `starling debug`.
    pub enable_debug_commands: bool,
    /// Log output format.
    pub log: LogFormat,
    /// Log level or `tracing` filter.
    pub log_level: String,
    /// Access log and trace export.
    pub telemetry: TelemetryOptions,
}

impl Config {
    /// Merges the defaults, file, environment and flags, then parses and validates the result.
    ///
    /// `join` selects the defaults of `starling join` instead of `starling up`. `flags` holds
    /// `(setting, value)` pairs. `file` overrides `STARLING_CONFIG`.
    pub fn load(
        join: bool,
        file: Option<PathBuf>,
        flags: &[(&'static str, String)],
    ) -> Result<Self, ConfigError> {
        Self::from_layers(join, &Self::layers(join, file, flags)?)?.validate()
    }

    /// Returns the merged, unparsed values with their sources.
    pub fn layers(
        join: bool,
        file: Option<PathBuf>,
        flags: &[(&'static str, String)],
    ) -> Result<MergedSettings, ConfigError> {
        let file = file
            .or_else(|| env_path("STARLING_CONFIG"))
            .map(|path| match std::fs::read_to_string(&path) {
                Ok(text) => Ok((path, text)),
                Err(e) => Err(ConfigError::File {
                    path,
                    reason: format!("cannot be read: {e}"),
                }),
            })
            .transpose()?;
        layers::merge(join, file, &env_var, flags)
    }

    /// Parses the merged values. [`Config::validate`] performs the remaining checks.
    pub fn from_layers(join: bool, merged: &MergedSettings) -> Result<Self, ConfigError> {
        let parser = parse::SettingsParser(merged);
        let roles = parser.roles()?;
        let engine = parser.engine()?;
        let embedded = roles.worker && engine == EngineKind::Embedded;
        let gateway_http = roles.gateway.then(|| SocketAddr::from(([127, 0, 0, 1], 0)));
        let kv_mib = parser.number("kv-cache-memory-mib", 8..=1_048_576)?;
        let remote_engine = parser.remote_engine(engine)?;
        let workers = parser.workers(remote_engine.is_some())?;
        let (max_num_seqs, max_num_batched_tokens) = parser.batch_limits()?;
        Ok(Self {
            join,
            name: parser.parse_optional("name")?,
            roles,
            bind: parser.socket_address("bind")?,
            advertise: parser.advertise()?,
            http: parser.http()?.unwrap_or(gateway_http),
            tls: parser.tls_files()?,
            model: parser
                .model("model")?
                .or_else(|| embedded.then(|| ModelSource::resolve(DEFAULT_MODEL))),
            tokenizer: parser.model("tokenizer")?,
            chat_template: parser.chat_template()?,
            max_model_len: parser.max_model_len()?,
            hub: hub::resolve_options(
                parser.hub_endpoint()?,
                parser.path("download-dir")?,
                &env_var,
            ),
            served_model_name: parser.parse_optional("served-model-name")?,
            engine,
            remote_engine,
            kernel: parser.kernel()?,
            activations: parser.activations()?,
            timing: parser.timing()?,
            workers: if roles.worker { narrow(workers) } else { 0 },
            threads: narrow(parser.number("threads", 0..=1024)?),
            kv_cache_bytes: narrow::<usize>(kv_mib).saturating_mul(1 << 20),
            kv_host_size: parser.bytes("kv-host-size", 0..=1 << 50)?,
            kv_disk_dir: parser.path("kv-disk-dir")?,
            kv_disk_size: parser.bytes("kv-disk-size", 1 << 20..=1 << 50)?,
            kv_transport: parser.transport()?,
            allow_unencrypted_kv: parser.switch("allow-unencrypted-kv")?,
            kv_port: narrow(parser.number("kv-port", 0..=65_535)?),
            ucx_lib: parser.path("ucx-lib")?,
            ucx_tls: parser.parse_optional("ucx-tls")?,
            max_num_seqs,
            max_num_waiting_seqs: narrow(parser.number("max-num-waiting-seqs", 1..=65_536)?),
            max_num_batched_tokens,
            drain_timeout: Duration::from_secs(parser.number("drain-timeout-secs", 0..=86_400)?),
            request_timeout_secs: parser.number("request-timeout-secs", 0..=86_400)?,
            stream_idle_timeout_secs: parser.number("stream-idle-timeout-secs", 1..=86_400)?,
            per_request_metrics: parser.switch("per-request-metrics")?,
            stream_buffer_size: narrow(parser.bytes("stream-buffer-size", 0..=1 << 40)?),
            data_dir: parser.path("data-dir")?,
            python_socket: parser.path("python-socket")?,
            key_file: parser.path("key-file")?,
            allowed_origins: parser.list("allowed-origins")?,
            allowed_hosts: parser.list("allowed-hosts")?,
            policy: parser.policy()?,
            session_header: parser.session_header()?,
            tool_call_parser: parser.parse_or_default("tool-call-parser")?,
            reasoning_parser: parser.parse_or_default("reasoning-parser")?,
            limits: parser.limits()?,
            queue: parser.queue()?,
            planner: planner::options(&parser)?,
            planner_deployments: planner::deployments(&parser)?,
            sharding: parser.sharding()?,
            worker_role: parser.parse_or_default("worker-role")?,
            engine_options: parser.engine_options()?,
            api_keys_file: parser.path("api-keys-file")?,
            seeds: parser.seeds()?,
            labels: parser.labels()?,
            enable_debug_commands: parser.switch("enable-debug-commands")?,
            log: parser.log_format()?,
            log_level: parser.log_level()?,
            telemetry: TelemetryOptions::parse(&parser)?,
        })
    }

    /// Checks constraints between settings and that a local model path exists.
    pub fn validate(self) -> Result<Self, ConfigError> {
        let invalid = |text: &str| Err(ConfigError::Invalid(text.to_owned()));
        if self.join && self.seeds.is_empty() {
            return invalid(
                "no seed node: `starling join HOST:PORT` requires the address of at least one member",
            );
        }
        if self.roles.gateway && self.http.is_none() {
            return invalid("the gateway role requires an HTTP address; pass --http ADDR");
        }
        if let (EngineKind::Remote(protocol), Some(server)) = (self.engine, &self.remote_engine)
            && server.events.is_some()
            && !protocol.supports_zmq_kv_events()
        {
            return invalid(&format!(
                "kv-events-endpoint is not supported: engine {protocol} does not publish KV events over ZeroMQ"
            ));
        }
        let (max_num_seqs, max_num_batched_tokens) = self.batch_limits();
        if self.engine != EngineKind::Auto && max_num_batched_tokens < max_num_seqs {
            return invalid("max-num-batched-tokens must be at least max-num-seqs");
        }
        if let (Some(bind), Some(advertise)) = (self.bind, self.advertise)
            && bind.is_ipv4() != advertise.is_ipv4()
        {
            return invalid("bind and advertise must use the same address family (IPv4 or IPv6)");
        }
        if let (EngineKind::Remote(_), Some(server)) = (self.engine, &self.remote_engine)
            && let Err(text) = native_disagg::validate(server, self.worker_role)
        {
            return invalid(text);
        }
        if let Some(transport) = self.kv_transport
            && transport.is_unencrypted()
            && !self.allow_unencrypted_kv
        {
            return invalid(&format!(
                "--kv-transport {transport} sends KV blocks unencrypted; pass --allow-unencrypted-kv if the network is trusted, or use --kv-transport tcp"
            ));
        }
        planner::validate(&self.planner, &self.planner_deployments)?;
        if !self.engine_options.adapters.is_empty() && self.engine != EngineKind::Simulated {
            return invalid(
                "--adapters requires --engine simulated; vLLM and SGLang report their own adapters",
            );
        }
        if self.engine_options.fault != InjectedFault::None && self.engine != EngineKind::Simulated
        {
            return invalid("--fault requires --engine simulated");
        }
        if self.roles.worker && self.engine != EngineKind::Simulated {
            self.check_source("model", self.model.as_ref())?;
            self.check_source("tokenizer", self.tokenizer.as_ref())?;
        }
        Ok(self)
    }

    /// Returns `(max_num_seqs, max_num_batched_tokens)`, with larger defaults for vLLM and SGLang.
    pub fn batch_limits(&self) -> (u32, u32) {
        let (sequences, tokens) = match self.engine {
            EngineKind::Remote(
                EngineProtocol::Vllm | EngineProtocol::Sglang | EngineProtocol::Trtllm,
            ) => (256, 8_192),
            _ => (16, 512),
        };
        (
            self.max_num_seqs.unwrap_or(sequences),
            self.max_num_batched_tokens.unwrap_or(tokens),
        )
    }

    fn check_source(&self, name: &str, source: Option<&ModelSource>) -> Result<(), ConfigError> {
        let invalid = |text: String| Err(ConfigError::Invalid(text));
        match source {
            Some(ModelSource::Path(path)) if !path.exists() => invalid(format!(
                "{name}: {} does not exist; expected a file, a directory or a Hugging Face model ID (ORG/NAME)",
                path.display()
            )),
            Some(ModelSource::Hub(model)) if self.hub.is_none() => invalid(format!(
                "{name}: no cache directory for {model}; set HOME or HF_HOME, or pass --download-dir DIR"
            )),
            _ => Ok(()),
        }
    }
}

/// Converts an integer that has already been range-checked.
fn narrow<T: TryFrom<u64> + Default>(number: u64) -> T {
    T::try_from(number).unwrap_or_default()
}

/// Reads an environment variable. A non-UTF-8 value counts as unset.
#[expect(
    clippy::disallowed_methods,
    reason = "all environment reads go through this function"
)]
pub(crate) fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// Reads a path from an environment variable. An empty value counts as unset.
pub(crate) fn env_path(name: &str) -> Option<PathBuf> {
    let text = env_var(name)?;
    (!text.is_empty()).then(|| text.into())
}

/// `$XDG_DATA_HOME/starling`, else `~/.local/share/starling`.
pub(crate) fn default_data_dir() -> Option<PathBuf> {
    let data_home = env_path("XDG_DATA_HOME")
        .filter(|path| path.is_absolute())
        .or_else(|| Some(env_path("HOME")?.join(".local/share")))?;
    Some(data_home.join("starling"))
}

#[cfg(test)]
mod tests {
    use starling_actors::planner::policy::PlannerMode;

    use super::*;

    fn parse_config(join: bool, flags: &[(&'static str, &str)]) -> Result<Config, ConfigError> {
        let flags: Vec<_> = flags
            .iter()
            .map(|(name, text)| (*name, (*text).to_owned()))
            .collect();
        let merged = layers::merge(join, None, &|_| None, &flags)?;
        Config::from_layers(join, &merged)?.validate()
    }

    #[test]
    fn up_defaults_to_all_roles_on_loopback() {
        let config = parse_config(false, &[("engine", "simulated")]).unwrap();
        assert_eq!(config.roles.names(), ["gateway", "router", "worker"]);
        assert_eq!(config.bind, Some("127.0.0.1:7400".parse().unwrap()));
        assert_eq!(config.http, Some("127.0.0.1:8000".parse().unwrap()));
        assert_eq!(config.workers, 2);
    }

    #[test]
    fn join_defaults_to_one_worker_and_ephemeral_ports() {
        let config = parse_config(
            true,
            &[("engine", "simulated"), ("seeds", "127.0.0.1:7400")],
        )
        .unwrap();
        assert_eq!((config.bind, config.http, config.workers), (None, None, 1));
        let config =
            parse_config(true, &[("role", "router,gateway"), ("seeds", "a:1,b:2")]).unwrap();
        assert_eq!(config.http.map(|a| a.port()), Some(0));
        assert_eq!(config.workers, 0);
        assert_eq!(config.seeds, ["a:1", "b:2"]);
        let config = parse_config(
            true,
            &[
                ("engine", "simulated"),
                ("seeds", "a:1"),
                ("label", "zone=north, rack=7=b"),
            ],
        )
        .unwrap();
        assert_eq!(
            config.labels,
            [("rack", "7=b"), ("zone", "north")]
                .map(|(k, v)| (k.into(), v.into()))
                .into()
        );
    }

    #[test]
    fn model_resolves_to_existing_path_or_hub_id() {
        let model = |text: &str| {
            parse_config(false, &[("model", text), ("download-dir", "/c")])
                .map(|config| config.model.unwrap())
        };
        let hub = |text: &str| ModelSource::Hub(text.parse().unwrap());
        assert_eq!(model("org/name@v1").unwrap(), hub("org/name@v1"));
        assert_eq!(
            parse_config(false, &[("download-dir", "/c")])
                .unwrap()
                .model,
            Some(hub(DEFAULT_MODEL))
        );
        assert_eq!(
            model("src/config").unwrap(),
            ModelSource::Path("src/config".into()),
            "the path exists in the working directory"
        );
        for text in ["models/x.gguf", "./org/name", "name", "a/b/c"] {
            let error = model(text).unwrap_err().to_string();
            assert!(
                error.contains(text) && error.contains("ORG/NAME"),
                "{error}"
            );
        }
        assert!(
            parse_config(false, &[("hub-endpoint", "huggingface.co")])
                .unwrap_err()
                .to_string()
                .contains("hub-endpoint")
        );
    }

    #[test]
    fn gateway_limits_are_settings_with_the_library_defaults() {
        assert_eq!(
            parse_config(false, &[("engine", "simulated")])
                .unwrap()
                .limits,
            Limits::default()
        );
        let flags = [
            ("engine", "simulated"),
            ("request-memory", "1GiB"),
            ("write-timeout-secs", "5"),
        ];
        let expected = Limits {
            request_memory: 1 << 30,
            write_timeout: Duration::from_secs(5),
            ..Limits::default()
        };
        assert_eq!(parse_config(false, &flags).unwrap().limits, expected);
    }

    #[test]
    fn offload_tier_sizes_accept_units() {
        let flags = [
            ("engine", "simulated"),
            ("kv-host-size", "2 GiB"),
            ("kv-disk-dir", "/tmp/x"),
            ("kv-disk-size", "100MiB"),
        ];
        let config = parse_config(false, &flags).unwrap();
        assert_eq!(
            (config.kv_host_size, config.kv_disk_size),
            (2 << 30, 100 << 20)
        );
        assert_eq!(config.kv_disk_dir, Some(PathBuf::from("/tmp/x")));
        let config =
            parse_config(false, &[("engine", "simulated"), ("kv-transport", "tcp")]).unwrap();
        assert_eq!(config.kv_transport, Some(TransportKind::Tcp));
        let config =
            parse_config(false, &[("engine", "simulated"), ("kv-host-size", "4096")]).unwrap();
        assert_eq!(config.kv_transport, None);
        assert_eq!((config.kv_host_size, config.kv_disk_dir), (4_096, None));
    }

    #[test]
    fn planner_defaults_to_advise_mode() {
        let planner = |flags: &[(&'static str, &str)]| {
            parse_config(false, &[&[("engine", "simulated")], flags].concat())
                .map(|config| config.planner)
        };
        let default = planner(&[]).unwrap();
        assert_eq!(
            (default.config.mode, default.scaler.is_some()),
            (PlannerMode::Advise, false)
        );
        let hook = [
            ("planner", "act"),
            ("planner-hook", "/bin/true"),
            ("planner-hook-timeout-secs", "5"),
        ];
        let acting = planner(&hook).unwrap();
        assert_eq!(
            (acting.config.mode, acting.config.max_replicas),
            (PlannerMode::Act, 8)
        );
        assert!(acting.scaler.is_some());
        let error = |flags: &[(&'static str, &str)]| planner(flags).unwrap_err().to_string();
        assert!(error(&[("planner-min-replicas", "9")]).contains("planner-max-replicas"));
        let to_zero = [&hook[..], &[("planner-min-replicas", "0")]].concat();
        assert!(error(&to_zero).contains("--planner-models"));
        assert!(planner(&[&to_zero[..], &[("planner-models", "m")]].concat()).is_ok());
        let deployments = [("planner-deployments", "pool=m")];
        assert!(error(&[&hook[..], &deployments].concat()).contains("mutually exclusive"));
        if cfg!(feature = "kubernetes") {
            assert_eq!(planner(&deployments).unwrap().models.len(), 1);
            let twice = [("planner-deployments", "a=m,b:both=m")];
            assert!(error(&twice).contains("one Deployment per model and role"));
        } else {
            assert!(error(&deployments).contains("--features kubernetes"));
        }
    }

    #[test]
    fn faults_and_adapters_require_simulated_engine() {
        let flags = [
            ("engine", "simulated"),
            ("fault", "slow=2.5"),
            ("kv-events", "off"),
            ("adapters", "law, poems"),
        ];
        let engine_options = parse_config(false, &flags).unwrap().engine_options;
        assert_eq!(
            (engine_options.fault, engine_options.kv_events_disabled),
            (InjectedFault::Slow(2.5), true)
        );
        assert_eq!(engine_options.adapters, ["law", "poems"]);
        let engine_options = parse_config(false, &[("engine", "simulated")])
            .unwrap()
            .engine_options;
        assert_eq!(
            (engine_options.fault, engine_options.adapters.len()),
            (InjectedFault::None, 0)
        );
        let result = parse_config(false, &[("engine", "embedded"), ("adapters", "law")]);
        assert!(
            result
                .unwrap_err()
                .to_string()
                .contains("--adapters requires --engine simulated")
        );
        let result = parse_config(false, &[("engine", "embedded"), ("fault", "hang")])
            .and_then(Config::validate);
        assert!(
            result
                .unwrap_err()
                .to_string()
                .contains("--engine simulated")
        );
    }

    #[test]
    fn remote_engine_requires_only_a_url() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let vllm = ("engine", "vllm");
        let url = ("engine-url", "http://127.0.0.1:8001");
        let config = parse_config(false, &[vllm, url, ("model", path)]).unwrap();
        assert_eq!(config.workers, 1);
        assert_eq!(
            config.remote_engine.unwrap().url.to_string(),
            "http://127.0.0.1:8001"
        );
        let events = ("kv-events-endpoint", "tcp://127.0.0.1:5557");
        let config = parse_config(false, &[vllm, url, events, ("model", path)]).unwrap();
        assert!(
            !config.engine_options.kv_events_disabled
                && config.remote_engine.unwrap().events.is_some()
        );
        let error =
            |flags: &[(&'static str, &str)]| parse_config(false, flags).unwrap_err().to_string();
        assert!(error(&[vllm, ("model", path)]).contains("--engine-url"));
        assert!(error(&[vllm, url, ("engine-ca-file", "ca.pem")]).contains("https://"));
        let config = parse_config(false, &[url, events]).unwrap();
        assert_eq!((config.engine, config.model), (EngineKind::Auto, None));
        assert!(
            error(&[("engine", "embedded"), url]).contains("engine-url requires a remote engine")
        );
        assert!(error(&[vllm, url, ("workers", "2"), ("model", path)]).contains("workers"));
        assert!(
            error(&[
                vllm,
                url,
                ("kv-events-replay-endpoint", "tcp://a:1"),
                ("model", path)
            ])
            .contains("--kv-events-endpoint")
        );
        assert!(
            error(&[("engine", "llama.cpp"), url, events, ("model", path)])
                .contains("kv-events-endpoint")
        );
    }

    #[test]
    fn native_disaggregation_rejects_settings_that_cannot_work() {
        for (engine, setting, remedy) in [
            ("llama.cpp", ("worker-role", "decode"), "requires vLLM"),
            (
                "vllm",
                ("kv-connector-socket", "kv.sock"),
                "mutually exclusive",
            ),
            ("sglang", ("worker-role", "both"), "--worker-role"),
            (
                "sglang",
                ("worker-role", "prefill"),
                "--native-bootstrap-address",
            ),
            (
                "vllm",
                ("native-bootstrap-address", "a:1"),
                "only to SGLang",
            ),
        ] {
            let flags = [
                ("engine", engine),
                ("engine-url", "http://127.0.0.1:8001"),
                ("native-disaggregation", "main"),
                setting,
            ];
            let error = parse_config(false, &flags).unwrap_err().to_string();
            assert!(error.contains(remedy), "{error}");
        }
    }

    #[test]
    fn batch_limit_defaults_depend_on_engine() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_str().unwrap();
        let batch = |engine: &'static str, extra_flags: &[(&'static str, &str)]| {
            let common = [
                ("engine", engine),
                ("engine-url", "http://127.0.0.1:8001"),
                ("model", path),
            ];
            let config = parse_config(false, &[&common[..], extra_flags].concat()).unwrap();
            config.batch_limits()
        };
        assert_eq!(
            [
                batch("vllm", &[]),
                batch("sglang", &[]),
                batch("llama.cpp", &[])
            ],
            [(256, 8_192), (256, 8_192), (16, 512)]
        );
        assert_eq!(
            batch(
                "vllm",
                &[("max-num-seqs", "8"), ("max-num-batched-tokens", "2048")]
            ),
            (8, 2_048)
        );
    }

    #[test]
    fn bracketed_address_may_be_of_either_family() {
        for (text, expected) in [
            ("[10.0.0.5]:1", "10.0.0.5:1"),
            ("[fd00::5]:1", "[fd00::5]:1"),
        ] {
            let config = parse_config(false, &[("bind", text)]).unwrap();
            assert_eq!(config.bind.unwrap().to_string(), expected);
        }
    }

    #[test]
    fn invalid_value_errors_name_setting_source_and_rule() {
        for (name, text) in [
            ("workers", "0"),
            ("workers", "many"),
            ("bind", "localhost"),
            ("advertise", "0.0.0.0:7400"),
            ("engine", "tgi"),
            ("engine-url", "ftp://a:1"),
            ("kv-events-endpoint", "tcp://*:5557"),
            ("kv-events-replay-endpoint", "5558"),
            ("role", "boss"),
            ("log", "xml"),
            ("log-level", "loud"),
            ("kv-cache-memory-mib", "7"),
            ("kv-host-size", "2GB"),
            ("kv-disk-size", "1000"),
            ("kv-disk-size", "99999999TiB"),
            ("kv-transport", "mem"),
            ("kv-events", "maybe"),
            ("fault", "slow=1"),
            ("adapters", "law,,poems"),
            ("name", "Not A Name"),
            ("seeds", "host-without-port"),
            ("label", "=north"),
            ("label", "zone=north,rack"),
            ("session-header", "x session"),
            ("allowed-origins", "app.example"),
            ("allowed-origins", "https://app.example/chat"),
            ("allowed-origins", "https://*.example"),
            ("allowed-origins", "null"),
            ("allowed-hosts", "llm.example:8000"),
            ("planner", "on"),
            ("planner-ttft-ms", "0"),
            ("planner-max-replicas", "70000"),
            ("planner-interval-secs", "0"),
            ("planner-predictor", "arima"),
            ("planner-hook", "/nowhere/hook"),
            ("planner-hook", "/"),
        ] {
            let error = parse_config(
                true,
                &[("seeds", "a:1"), ("engine", "simulated"), (name, text)],
            )
            .unwrap_err()
            .to_string();
            assert!(
                error.starts_with(name) && error.contains("flag") && error.contains("must be"),
                "{error}"
            );
        }
    }

    #[test]
    fn policy_accepts_preset_or_table_and_errors_name_the_key() {
        let policy = |text: &str| {
            parse_config(false, &[("engine", "simulated"), ("policy", text)])
                .map(|config| config.policy)
        };
        assert_eq!(policy("p2c").unwrap().label(), "p2c");
        let composed = policy("{ scorers = ['prefix', { name = 'batch-utilization', weight = 2.0 }], picker = 'softmin' }").unwrap();
        assert_eq!((composed.label(), composed.scorers.len()), ("composed", 2));
        for (text, key, hint) in [
            ("robin", "policy.name", "round-robin"),
            (
                "{ scorers = ['prefx'] }",
                "policy.scorers[0].name",
                "did you mean prefix?",
            ),
            (
                "{ picker = { name = 'softmin', temperature = 'hot' } }",
                "policy.picker.temperature",
                "a number",
            ),
            ("{ scorers = ", "policy", ""),
        ] {
            let error = policy(text).unwrap_err().to_string();
            assert!(
                error.contains(key) && error.contains(hint) && error.contains("flag"),
                "{error}"
            );
        }
    }

    #[test]
    fn conflicting_settings_are_rejected() {
        let error = |join, flags: &[(&'static str, &str)]| {
            parse_config(join, flags).unwrap_err().to_string()
        };
        assert!(error(true, &[("engine", "simulated")]).contains("seed"));
        assert!(error(false, &[("engine", "simulated"), ("http", "none")]).contains("--http"));
        assert!(error(false, &[("model", "/nowhere/x.gguf")]).contains("does not exist; expected"));
        assert!(
            error(
                false,
                &[("engine", "simulated"), ("advertise", "[::1]:7400")]
            )
            .contains("famil")
        );
    }
}
