//! Node configuration. Flags override environment variables, which override the TOML file and the
//! defaults.
//!
//! [`settings`] declares the settings, and [`Config`] adds the values that depend on several of
//! them. This is the only module that reads environment variables. Loading a configuration opens no
//! sockets and creates no files.

pub(crate) mod engine;
mod environment;
mod error;
mod hub;
mod layers;
mod memory_budget;
mod options;
mod parsers;
mod planner;
pub mod settings;
mod telemetry;
mod values;
mod worker_profiles;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

pub(crate) use engine::command::launch_options;
pub(crate) use environment::warn_of_unknown_variables;
use error::require;
pub use error::{ConfigError, ConfigFileError, TimingFileError};
use futures::future::BoxFuture;
pub use layers::{MergedSettings, SettingSource, SettingValue};
pub(crate) use memory_budget::MemoryBudget;
pub use settings::{Key, Settings};
pub use starling_actors::planner::kubernetes::{DeploymentTarget, WorkloadKind};
pub use starling_actors::planner::launcher::{WorkerProfile, WorkerProfiles};
use starling_actors::router::policy::PolicyConfig;
use starling_actors::worker::config::EngineOptions;
use starling_backend_remote::ServerOptions;
use starling_engine::simulated::SimulatedModel;
use starling_engine::simulated::faults::InjectedFault;
use starling_engine::{LoadError, LoadedModel};
use starling_gateway::TlsFiles;
use starling_hub::HubOptions;
pub use starling_hub::ModelSource;
use starling_kv_transport::UcxConfig;
pub use telemetry::TraceEndpoint;
pub use values::{EngineKind, HttpListener, LogFormat, NodeRoles, ServedNames, ServerSource};

use starling_managed_engine::EngineLaunch;

/// The default model: a small chat model under the Apache-2.0 license.
pub const DEFAULT_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

/// Looks up the addresses of a host name.
pub type HostResolver = fn(String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>;

/// The effective configuration of one node, checked by [`Config::validate`].
///
/// Dereferences to the [`Settings`]. A field here hides the setting of the same name, because it
/// also reflects other settings, the environment and what a remote engine reported.
#[derive(Debug, Clone, derive_more::Deref)]
pub struct Config {
    /// Whether the node was started by `starling join` rather than `starling up`.
    pub join: bool,
    #[deref(forward)]
    settings: Arc<Settings>,
    /// HTTP listen address for health, metrics and, on gateways, the API. Port 0 picks a free port.
    pub http: Option<SocketAddr>,
    /// Certificate and key of the HTTP listener. `None` serves plain HTTP.
    pub tls: Option<TlsFiles>,
    /// Model to load. Always set for embedded workers.
    pub model: Option<ModelSource>,
    /// Hugging Face Hub options. `None` if no cache directory can be determined.
    pub hub: Option<HubOptions>,
    /// Inference engine of this node's workers.
    pub engine: EngineKind,
    /// Connection options. Set only for a remote engine.
    pub remote_engine: Option<ServerOptions>,
    /// Empty unless the node fronts a list of servers, to each of which `remote_engine` then applies.
    pub listed_servers: Vec<ServerSource>,
    /// Resolves the DNS names among `listed_servers`. A test can replace the system's resolver.
    pub resolve_host: HostResolver,
    /// Whether the user has given the engine an API key. A generated key does not count.
    pub has_engine_key: bool,
    /// KV events, LoRA adapters, stall detection and fault injection.
    pub engine_options: EngineOptions,
    /// Lets a cluster simulation extend the simulated model.
    pub wrap_simulated_model: fn(SimulatedModel) -> Arc<dyn LoadedModel>,
    /// Workers in this process; 0 without the worker role.
    pub workers: u16,
    /// Routing policy.
    pub policy: PolicyConfig,
    /// Where spans are exported. `None` disables tracing.
    pub otlp_traces_endpoint: Option<TraceEndpoint>,
    /// The workers that this node starts on request.
    pub worker_profiles: Option<WorkerProfiles>,
}

impl Config {
    /// Merges the defaults, file, environment and flags, then parses and validates the result.
    ///
    /// `join` selects the defaults of `starling join` instead of `starling up`. `file` overrides
    /// `STARLING_CONFIG`.
    pub fn load(
        join: bool,
        file: Option<PathBuf>,
        flags: &[(Key, String)],
    ) -> Result<Self, ConfigError> {
        Self::from_layers(join, &Self::layers(join, file, flags)?)?.validate()
    }

    /// Like [`Config::load`], but reads neither a file nor the `STARLING_*` variables.
    pub fn from_flags(join: bool, flags: &[(Key, String)]) -> Result<Self, ConfigError> {
        Self::from_layers(join, &layers::merge(join, None, &|_| None, flags)?)?.validate()
    }

    /// Returns the merged, unparsed values with their sources.
    pub fn layers(
        join: bool,
        file: Option<PathBuf>,
        flags: &[(Key, String)],
    ) -> Result<MergedSettings, ConfigError> {
        environment::check(std::env::vars_os())?;

        let read = |path| match starling_platform::fs::read_text(&path) {
            Ok(text) => Ok((path, text)),
            Err(error) => Err(ConfigError::File(path, ConfigFileError::Read(error))),
        };
        let file = file.or_else(|| env_path("STARLING_CONFIG")).map(read);
        layers::merge(join, file.transpose()?, &env_var, flags)
    }

    /// Parses the merged values. [`Config::validate`] performs the remaining checks.
    pub fn from_layers(join: bool, merged: &MergedSettings) -> Result<Self, ConfigError> {
        let settings = Arc::new(Settings::parse(merged)?);
        let roles = settings.roles;

        let engine = settings.engine.unwrap_or(match settings.engine_url {
            Some(_) => EngineKind::Auto,
            None => EngineKind::Embedded,
        });
        let remote_engine = engine::remote::options(engine, &settings, merged)?;
        let listed_servers = engine::remote::listed_servers(&settings, merged)?;
        let workers = match remote_engine {
            _ if !roles.worker => 0,
            // Discovery replaces this with the number of data-parallel ranks.
            Some(_) => 1,
            None => settings.workers,
        };
        let is_embedded = roles.worker && engine == EngineKind::Embedded;
        let default_model = is_embedded.then(|| ModelSource::resolve(DEFAULT_MODEL));

        let http = match settings.http {
            Some(HttpListener::At(address)) => Some(address),
            None if roles.gateway => Some(SocketAddr::from(([127, 0, 0, 1], 0))),
            Some(HttpListener::Disabled) | None => None,
        };
        let policy = options::parse_policy(&settings.policy, &merged[&Key::policy].source)?;
        let hub_endpoint = settings.hub_endpoint.clone();
        let traces_url = settings.otlp_traces_endpoint.clone();

        Ok(Self {
            join,
            http,
            tls: settings.tls_files()?,
            model: settings.model.clone().or(default_model),
            hub: hub::resolve_options(hub_endpoint, settings.download_dir.clone(), &env_var),
            engine,
            remote_engine,
            listed_servers,
            resolve_host: |host| Box::pin(resolve_with_system(host)),
            has_engine_key: roles.worker
                && merged
                    .get(&Key::engine_api_key_file)
                    .is_some_and(|value| value.source != SettingSource::EngineCommand),
            engine_options: settings.engine_options()?,
            wrap_simulated_model: |model| Arc::new(model),
            workers,
            policy,
            otlp_traces_endpoint: telemetry::select_endpoint(traces_url, env_var),
            worker_profiles: settings
                .worker_profiles
                .as_deref()
                .map(worker_profiles::load)
                .transpose()?,
            settings,
        })
    }

    /// Like [`Self::from_layers`], for a node that starts the engine of `launch`.
    pub(crate) fn for_launch(
        join: bool,
        mut merged: MergedSettings,
        launch: &EngineLaunch,
    ) -> Result<Self, ConfigError> {
        engine::command::add_launch_settings(&mut merged, &launch.plan().settings);
        require(
            !engine::remote::is_list(&Settings::parse(&merged)?),
            "the command after `--` starts one server, but --engine-url lists several or starts with dns+; omit one of them",
        )?;

        let mut config = Self::from_layers(join, &merged)?;
        require(
            config.roles.worker,
            "the command after `--` requires the worker role; add worker to --role",
        )?;

        config.has_engine_key |= launch.plan().has_user_api_key;
        if let Some(server) = &mut config.remote_engine {
            server.is_managed = true;
            config.engine_options.is_managed = true;
            config.engine_options.no_connector_reason = launch.no_connector_reason();
            server.launch_settings = launch.plan().model_settings.clone();
        }
        Ok(config)
    }

    /// Checks constraints between settings and that a local model path exists.
    pub fn validate(self) -> Result<Self, ConfigError> {
        require(
            !self.join || !self.seeds.is_empty(),
            "no seed node: `starling join HOST:PORT` requires the address of at least one member",
        )?;
        require(
            !self.roles.gateway || self.http.is_some(),
            "the gateway role requires an HTTP address; pass --http ADDR",
        )?;
        if self.roles.gateway && self.api_keys_file.is_none() && !self.allow_unauthenticated {
            require(
                !self.has_engine_key,
                "the engine's API key does not protect the gateway; pass --api-keys-file with your clients' keys, or --allow-unauthenticated to serve without keys",
            )?;
            require(
                !self.has_public_http(),
                "other machines can reach --http, and the gateway has no API keys; pass --api-keys-file FILE, or --allow-unauthenticated to serve anyone",
            )?;
        }
        if let (Some(bind), Some(advertise)) = (self.bind, self.advertise) {
            require(
                bind.is_ipv4() == advertise.is_ipv4(),
                "bind and advertise must use the same address family (IPv4 or IPv6)",
            )?;
        }
        self.ucx().validate()?;
        if let Some(transport) = self.kv_transport
            && transport.is_unencrypted()
            && !self.allow_unencrypted_kv
        {
            return Err(ConfigError::Unencrypted(transport));
        }
        planner::validate(&self)?;

        let (max_num_seqs, max_num_batched_tokens) = self.batch_limits();
        let is_left_to_server = self.remote_engine.is_some() && self.max_num_seqs.is_none();
        require(
            is_left_to_server || max_num_batched_tokens >= max_num_seqs,
            "max-num-batched-tokens must be at least max-num-seqs",
        )?;
        if let (EngineKind::Remote(_), Some(server)) = (self.engine, &self.remote_engine) {
            server.validate(self.worker_role)?;
        }

        if self.engine != EngineKind::Simulated {
            require(
                self.adapters.is_empty(),
                "--adapters requires --engine simulated; vLLM and SGLang report their own adapters",
            )?;
            require(
                self.fault == InjectedFault::None,
                "--fault requires --engine simulated",
            )?;
            if self.roles.worker {
                self.check_source(Key::model, self.model.as_ref())?;
                self.check_source(Key::tokenizer, self.tokenizer.as_ref())?;
            }
        }

        Ok(self)
    }

    /// Returns `(max_num_seqs, max_num_batched_tokens)`. For a remote engine, each defaults to its
    /// greatest value, which leaves the limit to the server.
    pub fn batch_limits(&self) -> (u32, u32) {
        let (sequences, tokens) = match self.engine {
            EngineKind::Remote(_) | EngineKind::Auto => {
                (starling_backend_remote::MAX_NUM_SEQS, u32::MAX)
            }
            EngineKind::Embedded | EngineKind::Simulated => (16, 512),
        };
        (
            self.max_num_seqs.unwrap_or(sequences),
            self.max_num_batched_tokens.unwrap_or(tokens),
        )
    }

    /// Whether other machines may reach the HTTP listener.
    pub(crate) fn has_public_http(&self) -> bool {
        self.http
            .is_some_and(|http| !http.ip().to_canonical().is_loopback())
    }

    pub(crate) fn ucx(&self) -> UcxConfig {
        UcxConfig {
            library: self.ucx_lib.clone(),
            transports: self.ucx_tls.clone(),
        }
    }

    fn check_source(&self, key: Key, source: Option<&ModelSource>) -> Result<(), ConfigError> {
        match source {
            Some(ModelSource::Path(path)) if !path.exists() => {
                Err(ConfigError::ModelNotFound(key, path.clone()))
            }
            Some(ModelSource::Path(path))
                if key == Key::model && self.engine == EngineKind::Embedded && path.is_file() =>
            {
                Err(LoadError::NotADirectory(path.clone()).into())
            }
            Some(ModelSource::Hub(model)) if self.hub.is_none() => {
                Err(ConfigError::NoCacheDir(key, model.clone()))
            }
            _ => Ok(()),
        }
    }
}

async fn resolve_with_system(host: String) -> io::Result<Vec<IpAddr>> {
    let addresses = tokio::net::lookup_host((host, 0)).await?;
    Ok(addresses.map(|address| address.ip()).collect())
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
    use std::time::Duration;

    use starling_actors::planner::policy::PlannerMode;
    use starling_gateway::Limits;
    use starling_kv_transport::TransportKind;

    use super::*;

    fn parse_config(join: bool, flags: &[(&'static str, &str)]) -> Result<Config, ConfigError> {
        parse_unvalidated(join, flags)?.validate()
    }

    fn parse_unvalidated(
        join: bool,
        flags: &[(&'static str, &str)],
    ) -> Result<Config, ConfigError> {
        let flags: Vec<_> = flags
            .iter()
            .map(|(name, text)| (settings::setting(name).unwrap().key, (*text).to_owned()))
            .collect();
        let merged = layers::merge(join, None, &|_| None, &flags)?;
        Config::from_layers(join, &merged)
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
    fn gguf_model_requires_another_engine_than_the_embedded_one() {
        let file = tempfile::NamedTempFile::with_suffix(".gguf").unwrap();
        let path = file.path().to_str().unwrap();

        let error = parse_config(false, &[("model", path)]).unwrap_err();
        let remedy = format!("starling up -- llama-server -m {path}");
        assert!(error.to_string().contains(&remedy), "{error}");

        let url = ("engine-url", "http://127.0.0.1:8001");
        parse_config(false, &[("model", path), url]).unwrap();
        parse_config(false, &[("tokenizer", path), ("download-dir", "/c")]).unwrap();
    }

    #[test]
    fn gateway_limits_are_settings_with_the_library_defaults() {
        assert_eq!(
            parse_config(false, &[("engine", "simulated")])
                .unwrap()
                .gateway_limits(MemoryBudget::default()),
            Limits::default()
        );
        let flags = [
            ("engine", "simulated"),
            ("request-memory", "2GiB"),
            ("write-timeout-secs", "5"),
        ];
        let expected = Limits {
            request_memory: 2 << 30,
            write_timeout: Duration::from_secs(5),
            ..Limits::default()
        };
        assert_eq!(
            parse_config(false, &flags)
                .unwrap()
                .gateway_limits(MemoryBudget::default()),
            expected
        );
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
        assert_eq!(
            (config.kv_host_size, config.kv_disk_dir.clone()),
            (4_096, None)
        );
    }

    #[test]
    fn planner_defaults_to_advise_mode() {
        let planner = |flags: &[(&'static str, &str)]| {
            parse_config(false, &[&[("engine", "simulated")], flags].concat())
                .map(|config| config.planner_options())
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
        #[cfg(not(feature = "kubernetes"))]
        assert!(error(&deployments).contains("--features kubernetes"));
    }

    #[test]
    fn planner_takes_one_deployment_per_model_and_role() {
        let parse = |deployments| {
            let flags = [
                ("engine", "simulated"),
                ("planner-deployments", deployments),
            ];
            parse_unvalidated(false, &flags).unwrap()
        };

        let config = parse("pool=m");
        assert_eq!(config.planner_options().models.len(), 1);
        assert_eq!(config.validate().is_ok(), cfg!(feature = "kubernetes"));

        let error = parse("a=m,b:both=m").validate().unwrap_err().to_string();
        assert!(error.contains("one Deployment per model and role"));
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
    fn several_engine_urls_or_a_dns_name_make_a_list() {
        let count = |urls| {
            let config = parse_config(false, &[("engine-url", urls)]).unwrap();
            config.listed_servers.len()
        };
        assert_eq!(count("http://a:1"), 0);
        assert_eq!(count("http://a:1,http://a:1/"), 0);
        assert_eq!(count("http://a:1,http://b:1"), 2);
        assert_eq!(count("dns+http://a:1"), 1);
    }

    #[test]
    fn list_of_servers_rejects_what_it_cannot_serve() {
        let error =
            |flags: &[(&'static str, &str)]| parse_config(false, flags).unwrap_err().to_string();
        let list = ("engine-url", "dns+http://a:1");

        for flag in [
            ("kv-events-endpoint", "tcp://a:5557"),
            ("kv-connector-socket", "/a"),
            ("kv-host-size", "1GiB"),
            ("kv-disk-dir", "/a"),
        ] {
            let expected = format!("{} applies to one server", flag.0);
            assert!(error(&[list, flag]).contains(&expected), "{flag:?}");
        }
        assert!(error(&[list, ("engine-api-key-file", "key")]).contains("--api-keys-file"));

        let urls = Vec::from_iter((1..=129).map(|port| format!("http://a:{port}")));
        assert!(error(&[("engine-url", &urls.join(","))]).contains("at most 128"));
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
            (
                "llama.cpp",
                ("worker-role", "decode"),
                "omit --native-disaggregation",
            ),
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
                "omit --native-bootstrap-address",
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
            [(16_384, u32::MAX); 3]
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
            ("kv-transport", "udp"),
            ("kv-events", "maybe"),
            ("fault", "slow=1"),
            ("adapters", "law,,poems"),
            ("name", "Not A Name"),
            ("seeds", "host-without-port"),
            ("label", "=north"),
            ("label", "weight-changes=keep"),
            ("label", "zone=north,rack"),
            ("session-header", "x session"),
            ("allowed-origins", "app.example"),
            ("allowed-origins", "https://app.example/chat"),
            ("allowed-origins", "https://*.example"),
            ("allowed-origins", "null"),
            ("allowed-hosts", "llm.example:8000"),
            ("kv-connector", "maybe"),
            ("native-lease-secs", "0"),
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
    fn invalid_url_errors_omit_credentials() {
        for name in ["engine-url", "hub-endpoint", "otlp-traces-endpoint"] {
            let flags = [(name, "https://user:secret@host:port?token=secret")];
            let error = parse_config(false, &flags).unwrap_err().to_string();
            assert!(
                error.contains("host:port") && !error.contains("secret"),
                "{error}"
            );
        }
    }

    #[test]
    fn documented_ranges_are_the_enforced_ranges() {
        let mut num_ranges = 0;
        for setting in settings::SETTINGS {
            let rule = setting.rule.to_string();
            let prefixes = ["an integer from ", "a number of bytes from "];
            let Some(range) = prefixes.iter().find_map(|prefix| rule.strip_prefix(prefix)) else {
                continue;
            };
            let bounds: Vec<_> = range.split(' ').collect();
            let [min, max] = [bounds[0], bounds[2]].map(|bound| {
                let unit_start = bound.find(char::is_alphabetic).unwrap_or(bound.len());
                let (number, unit) = bound.split_at(unit_start);
                let power = ["", "KiB", "MiB", "GiB", "TiB"]
                    .iter()
                    .position(|u| *u == unit);
                number.parse::<i64>().unwrap() << (10 * power.unwrap())
            });

            for (value, is_valid) in [(min - 1, false), (min, true), (max, true), (max + 1, false)]
            {
                let flags = [(setting.key, value.to_string())];
                let result =
                    Settings::parse(&layers::merge(false, None, &|_| None, &flags).unwrap());
                assert_eq!(result.is_ok(), is_valid, "--{} {value}", setting.name);
            }
            num_ranges += 1;
        }
        assert!(num_ranges > 50, "found only {num_ranges} ranges");
    }

    #[test]
    fn policy_is_a_preset_or_the_weights_of_dynamo() {
        let policy = |text: &str| {
            parse_config(false, &[("engine", "simulated"), ("policy", text)])
                .map(|config| config.policy)
        };

        assert_eq!(policy("p2c").unwrap().label(), "p2c");
        let tuned =
            policy("{ scorers = [{ name = 'dynamo', prefill = 8.0, overlap = 2 }] }").unwrap();
        assert_eq!(tuned.label(), "dynamo");
        assert!(format!("{tuned:?}").contains("prefill: 8.0"), "{tuned:?}");

        let removed = "replace the table with a preset";
        for (text, hint) in [
            ("robin", "round-robin"),
            (
                "{ scorers = [{ name = 'dynamo', prefil = 8 }] }",
                "prefil=8",
            ),
            ("{ scorers = [{ name = 'dynamo' }, 'load'] }", removed),
            (
                "{ scorers = [{ name = 'dynamo' }], picker = 'p2c' }",
                removed,
            ),
            ("{ scorers = [{ name = 'latency' }] }", removed),
            ("{ filters = ['topology'] }", removed),
            ("{ scorers = ", removed),
        ] {
            let error = policy(text).unwrap_err().to_string();
            assert!(
                error.contains("policy") && error.contains(hint) && error.contains("flag"),
                "{error}"
            );
        }
    }

    #[test]
    fn file_is_decoded_by_its_byte_order_mark_or_rejected_by_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(&file, bytes).unwrap();
            let template = parsers::chat_template(file.path().to_str().unwrap());
            (starling_platform::fs::read_text(&file), template)
        };

        let marked = "\u{feff}{{ é }}";
        let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_be_bytes));
        for bytes in [marked.as_bytes(), &utf16] {
            assert_eq!(read(bytes).1.as_deref(), Some("{{ é }}"));
        }

        let (text, template) = read(b"a\nJos\xe9");
        assert!(text.unwrap_err().to_string().starts_with("line 2 "));
        assert_eq!(template, None);
    }

    #[test]
    fn public_gateway_needs_keys_or_the_opt_out() {
        for (http, setting, is_valid) in [
            ("0.0.0.0:8000", ("role", "all"), false),
            ("[::]:8000", ("role", "gateway"), false),
            ("10.0.0.5:8000", ("allowed-hosts", "llm.example"), false),
            ("0.0.0.0:8000", ("api-keys-file", "keys"), true),
            ("0.0.0.0:8000", ("allow-unauthenticated", "on"), true),
            ("0.0.0.0:8000", ("role", "router,worker"), true),
            ("[::1]:8000", ("role", "all"), true),
        ] {
            let config = parse_config(false, &[("engine", "simulated"), ("http", http), setting]);
            assert_eq!(config.is_ok(), is_valid, "{http} {setting:?}");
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
