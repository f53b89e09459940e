//! Parses setting values. Errors name the setting, its source and the valid values.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use starling_actors::worker::config::EngineOptions;
use starling_backend_cpu::{ActivationPrecision, KernelChoice};
use starling_backend_remote::{EngineProtocol, NativeDisaggOptions, ServerOptions, ServerUrl};
use starling_cluster::discovery::MAX_LABEL_BYTES;
use starling_cluster::membership::Seeds;
use starling_engine::simulated::TimingModel;
use starling_engine::stall::StallConfig;
use starling_gateway::{Limits, RequestLimits, TlsFiles};
use starling_kv_transport::TransportKind;
use starling_protocol::pass_through::ProcessingMode;
use starling_router::policy::{PolicyConfig, PolicyError, Table};
use starling_router::queue::{QueueConfig, QueueOrder};
use starling_router::sharding::partitioning::PartitionConfig;
use starling_router::workers::saturation_thresholds::AdmissionThresholds;
use tracing_subscriber::EnvFilter;

use super::layers::{MergedSettings, SettingSource, SettingValue};
use super::settings::setting;
use super::{ConfigError, LogFormat, ModelSource, NodeRoles, narrow};
use crate::config::EngineKind;

type Result<T, E = ConfigError> = std::result::Result<T, E>;

pub(super) struct SettingsParser<'a>(pub(super) &'a MergedSettings);

impl SettingsParser<'_> {
    fn value(&self, name: &str) -> Option<&SettingValue> {
        self.0.get(name)
    }

    /// Returns the value without surrounding whitespace; empty if the setting is unset.
    pub(super) fn text(&self, name: &str) -> &str {
        self.value(name).map_or("", |value| value.text.trim())
    }

    /// Returns the trimmed items of a comma-separated value, including empty ones.
    fn items(&self, name: &str) -> impl Iterator<Item = &str> {
        self.text(name).split(',').map(str::trim)
    }

    pub(super) fn invalid(&self, name: &'static str) -> ConfigError {
        let value = self.value(name);
        ConfigError::Value {
            name,
            text: format!("{:.120}", value.map_or("", |value| &value.text)),
            origin: value.map_or("default".to_owned(), |value| value.source.to_string()),
            rule: setting(name).map_or("", |definition| definition.rule),
        }
    }

    /// Parses a value with `FromStr`. Returns `None` if the setting is unset.
    pub(super) fn parse_optional<T: FromStr>(&self, name: &'static str) -> Result<Option<T>> {
        self.value(name)
            .map(|value| value.text.trim().parse().map_err(|_| self.invalid(name)))
            .transpose()
    }

    pub(super) fn parse_or_default<T: FromStr + Default>(&self, name: &'static str) -> Result<T> {
        Ok(self.parse_optional(name)?.unwrap_or_default())
    }

    /// Parses a comma-separated list, which is empty if the setting is unset.
    pub(super) fn list<T: TryFrom<String>>(&self, name: &'static str) -> Result<Vec<T>> {
        self.items(name)
            .filter(|item| !item.is_empty())
            .map(|item| T::try_from(item.to_owned()).map_err(|_| self.invalid(name)))
            .collect()
    }

    /// Parses a required integer within `range`.
    pub(super) fn number(&self, name: &'static str, range: RangeInclusive<u64>) -> Result<u64> {
        self.parse_optional(name)?
            .filter(|n| range.contains(n))
            .ok_or_else(|| self.invalid(name))
    }

    /// Parses the routing policy, given as a preset name or an inline TOML table.
    pub(super) fn policy(&self) -> Result<PolicyConfig> {
        let text = self.text("policy");
        let read = || -> Result<PolicyConfig, String> {
            if !text.starts_with('{') {
                let preset = text.parse().map(PolicyConfig::named);
                return preset.map_err(|error: PolicyError| error.to_string());
            }
            let table = format!("policy = {text}");
            let mut document: BTreeMap<String, Table> =
                toml::from_str(&table).map_err(|error| format!("policy: {}", error.message()))?;
            let config = PolicyConfig::try_from(document.remove("policy").unwrap_or_default());
            config.map_err(|error| error.to_string())
        };
        let value = self.value("policy");
        let invalid = |reason: String| ConfigError::Policy {
            origin: value.map_or_else(String::new, |value| value.source.to_string()),
            reason,
        };
        let config = read().map_err(invalid)?;
        config.build().map_err(|error| invalid(error.to_string()))?;
        Ok(config)
    }

    pub(super) fn session_header(&self) -> Result<String> {
        let text = self.text("session-header").to_ascii_lowercase();
        let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        if (1..=64).contains(&text.len()) && text.bytes().all(is_valid) {
            Ok(text)
        } else {
            Err(self.invalid("session-header"))
        }
    }

    /// Parses a byte size with an optional binary unit.
    pub(super) fn bytes(&self, name: &'static str, range: RangeInclusive<u64>) -> Result<u64> {
        let text = self.text(name);
        let unit_start = text.find(|c: char| !c.is_ascii_digit());
        let (number, unit) = text.split_at(unit_start.unwrap_or(text.len()));
        let shift = match unit.trim() {
            "" | "B" => 0,
            "KiB" => 10,
            "MiB" => 20,
            "GiB" => 30,
            "TiB" => 40,
            _ => return Err(self.invalid(name)),
        };
        let number = number.parse::<u64>().map_err(|_| self.invalid(name))?;
        number
            .checked_mul(1 << shift)
            .filter(|bytes| range.contains(bytes))
            .ok_or_else(|| self.invalid(name))
    }

    pub(super) fn path(&self, name: &'static str) -> Result<Option<PathBuf>> {
        match self.value(name) {
            Some(value) if value.text.is_empty() => Err(self.invalid(name)),
            value => Ok(value.map(|value| PathBuf::from(&value.text))),
        }
    }

    pub(super) fn model(&self, name: &'static str) -> Result<Option<ModelSource>> {
        match self.value(name) {
            Some(value) if value.text.trim().is_empty() => Err(self.invalid(name)),
            value => Ok(value.map(|value| ModelSource::resolve(&value.text))),
        }
    }

    /// Returns the source of `--chat-template`, which is a file or the template itself.
    pub(super) fn chat_template(&self) -> Result<Option<String>> {
        let read = |text: &String| match std::fs::read_to_string(text) {
            Ok(source) => Ok(source),
            Err(_) if text.contains("{{") || text.contains("{%") => Ok(text.clone()),
            Err(_) => Err(self.invalid("chat-template")),
        };
        self.value("chat-template")
            .map(|value| read(&value.text))
            .transpose()
    }

    pub(super) fn max_model_len(&self) -> Result<Option<u32>> {
        match self.parse_optional("max-model-len")? {
            Some(length) if !(2..=1 << 24).contains(&length) => Err(self.invalid("max-model-len")),
            length => Ok(length),
        }
    }

    pub(super) fn hub_endpoint(&self) -> Result<Option<String>> {
        let is_http_url = |text: &str| {
            reqwest::Url::parse(text).is_ok_and(|url| matches!(url.scheme(), "http" | "https"))
        };
        match self.value("hub-endpoint") {
            Some(value) if !is_http_url(&value.text) => Err(self.invalid("hub-endpoint")),
            value => Ok(value.map(|value| value.text.clone())),
        }
    }

    /// Parses the HTTP listen address. Returns `None` if unset and `Some(None)` if disabled with
    /// `none`.
    pub(super) fn http(&self) -> Result<Option<Option<SocketAddr>>> {
        match self.value("http") {
            Some(value) if value.text.trim() == "none" => Ok(Some(None)),
            _ => Ok(self.socket_address("http")?.map(Some)),
        }
    }

    /// Parses `IP:PORT`. An IPv4 address may be bracketed too, so that a template such as
    /// `[$(POD_IP)]:7400` works for both address families.
    pub(super) fn socket_address(&self, name: &'static str) -> Result<Option<SocketAddr>> {
        let bracketed = |text: &str| {
            let (ip, port) = text.strip_prefix('[')?.split_once("]:")?;
            Some(SocketAddr::new(ip.parse().ok()?, port.parse().ok()?))
        };
        match bracketed(self.text(name)) {
            Some(address) => Ok(Some(address)),
            None => self.parse_optional(name),
        }
    }

    pub(super) fn advertise(&self) -> Result<Option<SocketAddr>> {
        let address = self.socket_address("advertise")?;
        if address.is_some_and(|a| a.ip().is_unspecified()) {
            Err(self.invalid("advertise"))
        } else {
            Ok(address)
        }
    }

    pub(super) fn seeds(&self) -> Result<Vec<String>> {
        let seeds = self.items("seeds").filter(|seed| !seed.is_empty());
        let seeds: Vec<String> = seeds.map(str::to_owned).collect();
        Seeds::new(&seeds).map_err(|_| self.invalid("seeds"))?;
        Ok(seeds)
    }

    /// Parses comma-separated `KEY=VALUE` pairs. The last value of a repeated key wins.
    pub(super) fn labels(&self) -> Result<BTreeMap<String, String>> {
        let pairs = self.items("label").filter(|pair| !pair.is_empty());
        let parse_pair = |pair: &str| {
            let (key, value) = pair.split_once('=')?;
            let key = key.trim();
            let value = value.trim();
            let valid =
                !key.is_empty() && key.len() <= MAX_LABEL_BYTES && value.len() <= MAX_LABEL_BYTES;
            valid.then(|| (key.to_owned(), value.to_owned()))
        };
        let labels: Option<BTreeMap<String, String>> = pairs.map(parse_pair).collect();
        labels
            .filter(|labels| labels.len() <= 64)
            .ok_or_else(|| self.invalid("label"))
    }

    /// Parses the KV transfer transport. Returns `None` for `auto`.
    pub(super) fn transport(&self) -> Result<Option<TransportKind>> {
        match self.text("kv-transport") {
            "auto" => Ok(None),
            "shm" => Ok(Some(TransportKind::Shm)),
            "ucx" => Ok(Some(TransportKind::Ucx)),
            "tcp" => Ok(Some(TransportKind::Tcp)),
            "tcp-plaintext" => Ok(Some(TransportKind::TcpPlaintext)),
            _ => Err(self.invalid("kv-transport")),
        }
    }

    pub(super) fn tls_files(&self) -> Result<Option<TlsFiles>> {
        match (self.path("tls-cert-file")?, self.path("tls-key-file")?) {
            (Some(cert_file), Some(key_file)) => Ok(Some(TlsFiles {
                cert_file,
                key_file,
            })),
            (None, None) => Ok(None),
            _ => Err(ConfigError::Invalid(
                "--tls-cert-file and --tls-key-file must be set together".to_owned(),
            )),
        }
    }

    pub(super) fn limits(&self) -> Result<Limits> {
        let seconds = |name| self.number(name, 1..=3_600).map(Duration::from_secs);
        Ok(Limits {
            max_requests: narrow(self.number("max-concurrent-requests", 1..=1_000_000)?),
            max_cold_start_requests: narrow(self.number("max-cold-start-requests", 0..=65_536)?),
            cold_start_timeout: seconds("cold-start-timeout-secs")?,
            max_connections: narrow(self.number("max-connections", 1..=1_000_000)?),
            request_memory: narrow(self.bytes("request-memory", 1 << 20..=1 << 40)?),
            response_store_size: narrow(self.bytes("response-store-size", 0..=1 << 40)?),
            response_store_ttl: Duration::from_secs(
                self.number("response-store-ttl-secs", 1..=2_592_000)?,
            ),
            tenant_share_percent: narrow(self.number("tenant-share-percent", 1..=100)?),
            tenant_slots_percent: narrow(self.number("tenant-slots-percent", 1..=100)?),
            tokenizer_threads: narrow(self.number("tokenizer-threads", 0..=1_024)?),
            max_http2_streams: narrow(self.number("max-http2-streams", 1..=65_536)?),
            max_header_size: narrow(self.bytes("max-header-size", 8 << 10..=1 << 20)?),
            max_body_size: narrow(self.bytes("max-body-size", 1 << 10..=64 << 20)?),
            template_fuel: self.number("template-fuel", 10_000..=10_000_000_000)?,
            header_timeout: seconds("header-timeout-secs")?,
            connection_idle_timeout: seconds("connection-idle-timeout-secs")?,
            body_timeout: seconds("body-timeout-secs")?,
            write_timeout: seconds("write-timeout-secs")?,
            sse_keep_alive: seconds("sse-keep-alive-secs")?,
            request: RequestLimits {
                max_json_values: narrow(self.number("max-json-values", 64..=10_000_000)?),
                max_messages: narrow(self.number("max-messages", 1..=1_000_000)?),
                max_tools: narrow(self.number("max-tools", 0..=65_536)?),
                max_prompts: narrow(self.number("max-prompts", 1..=4_096)?),
                max_choices: narrow(self.number("max-choices", 16..=65_536)?),
            },
        })
    }

    pub(super) fn queue(&self) -> Result<QueueConfig> {
        let order = match self.text("queue-order") {
            "cached" => QueueOrder::Cached,
            "deadline" => QueueOrder::Deadline,
            "shortest-miss" => QueueOrder::ShortestMiss,
            _ => return Err(self.invalid("queue-order")),
        };
        let capacity: usize = narrow(self.number("max-queued-requests", 0..=1_048_576)?);
        let max_wait_ms = self.number("queue-timeout-secs", 1..=86_400)? * 1_000;
        let prefill_steps = narrow(self.number("queue-prefill-steps", 0..=1_024)?);
        let defaults = QueueConfig::default();
        let reorder_window_ms = self.number("queue-reorder-window-secs", 0..=3_600)? * 1_000;
        let thresholds = AdmissionThresholds {
            prefill_steps,
            kv_percent: narrow(self.number("queue-kv-percent", 0..=1_000)?),
            ..defaults.thresholds
        };
        Ok(QueueConfig {
            capacity,
            // Limit each named tenant to half the queue so that it cannot starve the others.
            tenant_capacity: capacity.div_ceil(2),
            max_wait_ms,
            order,
            reorder_window_ms,
            thresholds,
            ..defaults
        })
    }

    pub(super) fn sharding(&self) -> Result<PartitionConfig> {
        Ok(PartitionConfig {
            max_rate: self.number("max-shard-decisions-per-sec", 1..=1_000_000)? as f64,
            ..PartitionConfig::default()
        })
    }

    pub(super) fn engine_options(&self) -> Result<EngineOptions> {
        let events_disabled = !self.switch("kv-events")?;
        let adapters: Vec<String> = match self.text("adapters") {
            "" => Vec::new(),
            _ => self.items("adapters").map(str::to_owned).collect(),
        };
        let is_valid = |name: &String| {
            (1..=128).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if adapters.len() > 64 || !adapters.iter().all(is_valid) {
            return Err(self.invalid("adapters"));
        }
        Ok(EngineOptions {
            kv_events_disabled: events_disabled,
            fault: self.parse_or_default("fault")?,
            allow_fault_injection: self.switch("enable-debug-commands")?,
            adapters,
            stall: self.stall_config()?,
        })
    }

    fn native_disagg(&self) -> Result<Option<NativeDisaggOptions>> {
        let bootstrap = self.parse_optional("native-bootstrap-address")?;
        let lease = Duration::from_secs(self.number("native-lease-secs", 1..=3_600)?);
        let group = self.parse_optional::<String>("native-disaggregation")?;
        let Some(group) = group.filter(|group| group != "off") else {
            if bootstrap.is_some() {
                let text = "native-bootstrap-address requires --native-disaggregation".to_owned();
                return Err(ConfigError::Invalid(text));
            }
            return Ok(None);
        };
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-';
        if !(1..=64).contains(&group.len()) || !group.bytes().all(is_valid) {
            return Err(self.invalid("native-disaggregation"));
        }
        Ok(Some(NativeDisaggOptions {
            group,
            lease,
            bootstrap,
        }))
    }

    fn stall_config(&self) -> Result<StallConfig> {
        Ok(StallConfig {
            timeout: Duration::from_secs(self.number("engine-stall-timeout-secs", 1..=86_400)?),
            min_prefill_rate: self.number("engine-min-prefill-rate", 1..=10_000_000)?,
        })
    }

    pub(super) fn roles(&self) -> Result<NodeRoles> {
        let mut roles = NodeRoles::default();
        for name in self.items("role") {
            if !matches!(name, "worker" | "router" | "gateway" | "all") {
                return Err(self.invalid("role"));
            }
            roles.worker |= matches!(name, "worker" | "all");
            roles.router |= matches!(name, "router" | "all");
            roles.gateway |= matches!(name, "gateway" | "all");
        }
        Ok(roles)
    }

    pub(super) fn engine(&self) -> Result<EngineKind> {
        if self.value("engine").is_none() {
            return Ok(match self.value("engine-url") {
                Some(_) => EngineKind::Auto,
                None => EngineKind::Embedded,
            });
        }
        match self.text("engine") {
            "embedded" => Ok(EngineKind::Embedded),
            "simulated" => Ok(EngineKind::Simulated),
            name => name
                .parse()
                .map(EngineKind::Remote)
                .map_err(|_| self.invalid("engine")),
        }
    }

    fn processing(&self, engine: EngineKind) -> Result<ProcessingMode> {
        let is_remote = matches!(engine, EngineKind::Remote(_) | EngineKind::Auto);
        match self.text("processing") {
            "auto" => Ok(ProcessingMode::Auto),
            "gateway" => Ok(ProcessingMode::Gateway),
            "engine"
                if self.value("tokenizer").is_some() || self.value("chat-template").is_some() =>
            {
                Err(ConfigError::Invalid(
                    "with --processing engine, pass --tokenizer and --chat-template to the engine"
                        .to_owned(),
                ))
            }
            "engine" if is_remote => Ok(ProcessingMode::Engine),
            "engine" => Err(ConfigError::Invalid(
                "--processing engine requires a remote engine; pass --engine-url".to_owned(),
            )),
            _ => Err(self.invalid("processing")),
        }
    }

    /// Parses the connection options of a remote engine. Returns `None` for in-process engines.
    pub(super) fn remote_engine(&self, engine: EngineKind) -> Result<Option<ServerOptions>> {
        let url = self.parse_optional("engine-url")?;
        let events = self.parse_optional("kv-events-endpoint")?;
        let replay = self.parse_optional("kv-events-replay-endpoint")?;
        let key_file = self.path("engine-api-key-file")?;
        let processing = self.processing(engine)?;
        let protocol = match engine {
            EngineKind::Remote(protocol) => Some(protocol),
            // Discovery replaces the generic protocol if it recognizes the server.
            EngineKind::Auto => Some(EngineProtocol::OpenAi),
            _ => None,
        };
        let Some(protocol) = protocol else {
            let remote_settings = [
                "engine-url",
                "native-disaggregation",
                "kv-events-endpoint",
                "kv-events-replay-endpoint",
                "kv-connector-socket",
                "engine-api-key-file",
                "engine-ca-file",
            ];
            let is_set = |name: &&str| self.value(name).is_some();
            return match remote_settings.into_iter().find(is_set) {
                None => Ok(None),
                Some(name) => Err(ConfigError::Invalid(format!(
                    "{name} requires a remote engine; pass --engine-url and omit --engine"
                ))),
            };
        };
        let url: ServerUrl = url.ok_or_else(|| {
            ConfigError::Invalid(format!("engine {protocol} requires --engine-url URL"))
        })?;
        if replay.is_some() && events.is_none() {
            let text = "kv-events-replay-endpoint requires --kv-events-endpoint".to_owned();
            return Err(ConfigError::Invalid(text));
        }
        let ca_file = self.path("engine-ca-file")?;
        if ca_file.is_some() && !url.is_https() {
            let text = "engine-ca-file requires an https:// address in --engine-url".to_owned();
            return Err(ConfigError::Invalid(text));
        }
        Ok(Some(ServerOptions {
            protocol,
            url,
            rank: None,
            native_disagg: self.native_disagg()?,
            events,
            replay,
            connector_socket: self.path("kv-connector-socket")?,
            key_file,
            ca_file,
            stall: self.stall_config()?,
            processing,
        }))
    }

    pub(super) fn switch(&self, name: &'static str) -> Result<bool> {
        match self.text(name) {
            "on" | "true" => Ok(true),
            "off" | "false" => Ok(false),
            _ => Err(self.invalid(name)),
        }
    }

    /// Returns the worker count. For a remote engine, discovery replaces it with the number of
    /// data-parallel ranks.
    pub(super) fn workers(&self, is_remote: bool) -> Result<u64> {
        let count = self.number("workers", 1..=64)?;
        let is_explicit = self
            .value("workers")
            .is_some_and(|value| value.source != SettingSource::Default);
        match (is_remote, is_explicit && count > 1) {
            (false, _) => Ok(count),
            (true, false) => Ok(1),
            (true, true) => Err(ConfigError::Invalid(
                "a remote engine has one worker per data-parallel rank; omit --workers".to_owned(),
            )),
        }
    }

    /// Returns `(max_num_seqs, max_num_batched_tokens)`, where set.
    pub(super) fn batch_limits(&self) -> Result<(Option<u32>, Option<u32>)> {
        let read = |name, range| {
            self.value(name)
                .map(|_| self.number(name, range).map(narrow))
                .transpose()
        };
        Ok((
            read("max-num-seqs", 1..=1024)?,
            read("max-num-batched-tokens", 16..=65_536)?,
        ))
    }

    pub(super) fn kernel(&self) -> Result<KernelChoice> {
        match self.text("kernel") {
            "auto" => Ok(KernelChoice::Auto),
            "avx512" => Ok(KernelChoice::Avx512),
            "avx2" => Ok(KernelChoice::Avx2),
            "portable" => Ok(KernelChoice::Portable),
            _ => Err(self.invalid("kernel")),
        }
    }

    pub(super) fn activations(&self) -> Result<ActivationPrecision> {
        match self.text("activations") {
            "int8" => Ok(ActivationPrecision::Int8),
            "int16" => Ok(ActivationPrecision::Int16),
            _ => Err(self.invalid("activations")),
        }
    }

    pub(super) fn timing(&self) -> Result<TimingModel> {
        let text = self
            .value("timing")
            .map_or("analytical", |value| value.text.trim());
        super::simulated_timing::load_timing(text).map_err(ConfigError::Invalid)
    }

    pub(super) fn log_format(&self) -> Result<LogFormat> {
        match self.text("log") {
            "human" => Ok(LogFormat::Human),
            "json" => Ok(LogFormat::Json),
            _ => Err(self.invalid("log")),
        }
    }

    /// Accepts a log level or an `EnvFilter` expression. Rejects any other single word, because
    /// `EnvFilter` would read a misspelled level as a target name.
    pub(super) fn log_level(&self) -> Result<String> {
        let text = self
            .value("log-level")
            .map_or("info", |value| value.text.trim());
        let is_single_directive = !text.contains(['=', ',']);
        let is_level = matches!(text, "error" | "warn" | "info" | "debug" | "trace" | "off");
        if is_single_directive != is_level || text.parse::<EnvFilter>().is_err() {
            return Err(self.invalid("log-level"));
        }
        Ok(text.to_owned())
    }
}
