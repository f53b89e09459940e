//! The node's settings. Each row declares a field of [`Settings`], a flag, an environment variable
//! and a configuration file key:
//!
//! ```text
//! /// Help text, without a final period
//! field: Type = "flag" "PLACEHOLDER" alias "former-flag", parser, default, join default;
//! ```
//!
//! The parser checks a value, and describes the valid ones in `--help`, the reference and errors.
//! The placeholder, the alias and the default of `starling join` are optional. To add a setting,
//! add a row and run `make docs-reference`.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use starling_actors::planner::kubernetes::DeploymentTarget;
use starling_actors::planner::policy::PlannerMode;
use starling_actors::planner::policy::load_predictor::PredictorKind;
use starling_actors::router::policy::PolicyName;
use starling_actors::router::scheduling::mechanisms::MechanismModes;
use starling_actors::router::scheduling::queue::QueueOrder;
use starling_actors::worker::shared_devices::SharedDevices;
use starling_backend_cpu::KernelChoice;
use starling_backend_remote::{BootstrapAddress, MAX_NATIVE_LEASE_SECS, MAX_NUM_SEQS, ZmqEndpoint};
use starling_cluster::membership::Seeds;
use starling_engine::simulated::faults::InjectedFault;
use starling_gateway::chat::parse::reasoning_parser::ReasoningFormat;
use starling_gateway::chat::parse::tool_parsers::ToolFormat;
use starling_gateway::{AllowedHost, AllowedOrigin, ParserChoice};
use starling_hub::ModelSource;
use starling_ids::suggest::similar;
use starling_ids::{ModelId, NodeId};
use starling_kv_transport::TransportKind;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::pass_through::ProcessingMode;

use self::DefaultValue::{Fixed, Unset};
use super::layers::{MergedSettings, parse_setting};
use super::parsers::*;
use super::values::*;
use super::{ConfigError, TraceEndpoint};
use starling_managed_engine::ConnectorMode;

/// Describes a setting with the flag `--name`, the file key `name` and the environment variable
/// `STARLING_NAME`.
#[derive(derive_more::Debug)]
#[debug("--{name}")]
pub struct Setting {
    /// The field of [`Settings`] that holds the value.
    pub key: Key,
    /// Canonical name in kebab case.
    pub name: &'static str,
    /// A former name of the flag that is still accepted, but hidden from `--help`.
    pub alias: Option<&'static str>,
    /// Heading in `--help` and in the settings reference.
    pub topic: &'static str,
    /// Value placeholder in `--help`, such as `ADDR`. `None` for a flag that needs no value.
    pub placeholder: Option<&'static str>,
    /// Default for `starling up`.
    pub up: DefaultValue,
    /// Default for `starling join`, if it differs.
    pub join: Option<DefaultValue>,
    /// Description, without a final period.
    pub help: &'static str,
    /// Valid values. Completes the phrase "must be" in help and error messages.
    pub rule: &'static dyn Display,
}

/// The value of a setting that the user did not set.
#[derive(Debug, Clone, Copy, derive_more::Display)]
pub enum DefaultValue {
    /// A value in flag syntax.
    Fixed(&'static str),
    /// No value. The text describes what the node uses instead.
    Unset(&'static str),
}

impl Setting {
    /// Returns the name of the environment variable.
    pub fn env_var(&self) -> String {
        format!("STARLING_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Returns the canonical name followed by the alias.
    fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.alias)
    }

    /// Returns the default for `starling join` or `starling up`.
    pub fn default_value(&self, join: bool) -> DefaultValue {
        self.join.filter(|_| join).unwrap_or(self.up)
    }

    /// Returns a value of this setting without the credentials that a URL may contain.
    pub(crate) fn redact(&self, text: &str) -> String {
        match self.placeholder {
            Some("URL") => starling_hub::redact_url(text),
            _ => text.to_owned(),
        }
    }
}

impl Key {
    /// Returns the setting's description.
    pub fn setting(self) -> &'static Setting {
        &SETTINGS[self as usize]
    }
}

impl Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.setting().name)
    }
}

/// Gives the literals in a parser the type of its field, so a bound that does not fit is an error.
const fn rule<T>(parser: &dyn Parser<Value = T>) -> &dyn Display {
    parser
}

macro_rules! settings {
    ($($topic:literal {$(
        $(#[doc = $help:literal])+
        $field:ident: $type:ty = $name:literal $($placeholder:literal)? $(alias $alias:literal)?,
            $parser:expr, $up:expr $(, join $join:expr)?;
    )*})*) => {
        /// The parsed value of every setting.
        #[derive(Debug)]
        pub struct Settings {
            $($($(#[doc = $help])+ pub $field: $type,)*)*
        }

        /// Identifies a field of [`Settings`]. Displays as the setting's name.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        #[expect(non_camel_case_types, reason = "the variants are named after the fields")]
        pub enum Key {
            $($($(#[doc = $help])+ $field,)*)*
        }

        /// All settings, grouped by topic and in the order of [`Key`].
        pub const SETTINGS: &[Setting] = &[$($(Setting {
            key: Key::$field,
            name: $name,
            alias: [$(Some($alias),)? None][0],
            topic: $topic,
            placeholder: [$(Some($placeholder),)? None][0],
            up: $up,
            join: [$(Some($join),)? None][0],
            help: concat!($($help),+).trim_ascii_start(),
            rule: rule::<$type>(&$parser),
        },)*)*];

        impl Settings {
            /// Parses each value on its own, without the constraints between settings.
            pub fn parse(merged: &MergedSettings) -> Result<Self, ConfigError> {
                Ok(Self {
                    $($($field: parse_setting(merged, Key::$field, &$parser)?,)*)*
                })
            }
        }
    };
}

settings! {
    "Node" {
        /// Unique, stable name of this node in the cluster
        name: Option<NodeId> = "name" "NAME", Optional(Described(NodeId::rule, from_str)),
            Unset("the host name"), join Unset("the host name plus a random suffix, stored in the data directory");
        /// Components to run: worker, router, gateway, all or none; comma-separated or repeated
        roles: NodeRoles = "role" "ROLE", ROLES, Fixed("all"), join Fixed("worker");
        /// Node labels for routing constraints; comma-separated or repeated
        labels: BTreeMap<String, String> = "label" "KEY=VALUE", LABELS, Unset("none");
        /// Directory for persistent state: the boot counter, the cluster key and node.json
        data_dir: Option<PathBuf> = "data-dir" "DIR", optional("a writable directory", path),
            Unset("XDG_DATA_HOME/starling"), join Unset("XDG_DATA_HOME/starling/nodes/NAME");
        /// Unix socket for Python workers and clients that run as the node's user
        python_socket: Option<PathBuf> = "python-socket" "PATH", optional("a path of at most 107 bytes", path),
            Unset("python.sock in the data directory");
        /// Where durable Python actors and the Batch API keep their state; all nodes that host a kind must share it
        actor_store: Option<String> = "actor-store" "LOCATION",
            optional("a directory, or s3://BUCKET/PREFIX", from_str), Unset("none");
        /// Workers that the planner, the CLI and programs may start on this machine
        worker_profiles: Option<PathBuf> = "worker-profiles" "FILE", optional("a path to a TOML file", path),
            Unset("none");
        /// Grace period for in-flight requests after Ctrl-C or SIGTERM
        drain_timeout: Duration = "drain-timeout-secs" "SECS", Seconds(0..=86_400), Fixed("600");
        /// How long a gateway accepts new connections after SIGTERM, while its load balancer
        /// notices that it is not ready
        drain_delay: Duration = "drain-delay-secs" "SECS", Seconds(0..=3_600), Fixed("5");
        /// Format of the log on standard error
        log: LogFormat = "log" "FORMAT", Choice(&[("human", LogFormat::Human), ("json", LogFormat::Json)]),
            Fixed("human");
        /// Log level (error, warn, info, debug, trace) or a filter such as
        /// info,starling_cluster=debug
        log_level: String = "log-level" "LEVEL", LOG_FILTER, Fixed("info");
        /// Log one line per API request, without prompts or keys
        access_log: bool = "access-log", SWITCH, Fixed("off");
        /// OTLP/HTTP endpoint that receives request traces; a URL without a path gets /v1/traces
        otlp_traces_endpoint: Option<TraceEndpoint> = "otlp-traces-endpoint" "URL",
            optional("an http or https URL, for example http://127.0.0.1:4318", TraceEndpoint::parse),
            Unset("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT or OTEL_EXPORTER_OTLP_ENDPOINT, else none");
        /// Accept `starling fault` and `starling debug`, which disrupt this node; for tests only
        enable_debug_commands: bool = "enable-debug-commands", SWITCH, Fixed("off");
    }

    "Cluster" {
        /// Listen address for cluster traffic (UDP gossip and TCP links); port 0 picks a free port
        bind: Option<SocketAddr> = "bind" "ADDR",
            optional("an address with a port, for example 10.0.0.5:7400", socket_address), Fixed("127.0.0.1:7400"),
            join Unset("the local address that routes to the first seed, on a free port");
        /// Address that other nodes use to reach this node; port 0 means the bound port
        advertise: Option<SocketAddr> = "advertise" "ADDR",
            optional("an address with a port that is not 0.0.0.0 or [::]", |text| socket_address(text).filter(|address| !address.ip().is_unspecified())),
            Unset("the bind address");
        /// Seed nodes to join; DNS names and seed files are resolved again on every attempt
        seeds: Vec<String> = "seeds" "SEED,...",
            Custom("a comma-separated list of HOST:PORT, [IPV6]:PORT or file:PATH (one seed per line, # starts a comment)",
                |text| list(text).filter(|seeds: &Vec<String>| Seeds::new(seeds).is_ok())),
            Unset("none"), join Unset("the arguments of `starling join`");
        /// File containing the shared cluster key (mode 0600, or at most 0640 if root owns it)
        key_file: Option<PathBuf> = "key-file" "FILE", optional("a path to a key file", path),
            Unset("cluster.key in the data directory, generated on first start"),
            join Unset("the key of `starling up` on this machine");
    }

    "Model" {
        /// Hugging Face model ID, safetensors directory or GGUF file; the embedded engine requires
        /// a Llama model in safetensors, and remote engines load only the tokenizer
        model: Option<ModelSource> = "model" "MODEL",
            optional("a path to a .gguf file or to a directory, or ORG/NAME or ORG/NAME@REVISION on the hub", model_source),
            Unset("the remote engine's model, else HuggingFaceTB/SmolLM2-135M-Instruct");
        /// Model name exposed by the API, followed by any aliases, such as `claude-*`
        served_model_name: Option<ServedNames> = "served-model-name" "NAME,..." alias "served-name",
            Optional(Described(ServedNames::rule, ServedNames::parse)),
            Unset("the remote engine's name, else derived from --model");
        /// Tokenizer that replaces the model's on this worker: a tokenizer.json, tiktoken, Tekken,
        /// SentencePiece or GGUF file, a directory or a Hugging Face ID
        tokenizer: Option<ModelSource> = "tokenizer" "TOKENIZER",
            optional("a path to a file or a directory, or ORG/NAME or ORG/NAME@REVISION on the hub", model_source),
            Unset("the model's");
        /// Jinja chat template that replaces the model's on this worker
        chat_template: Option<String> = "chat-template" "FILE|TEMPLATE",
            optional("a path to a readable UTF-8 file, or a template in one line", chat_template), Unset("the model's");
        /// Maximum prompt plus output tokens on this worker; cannot exceed the engine's limit
        max_model_len: Option<u32> = "max-model-len" "N", Optional(Integer(2..=16_777_216)),
            Unset("the remote engine's, else the model's");
        /// URL of the Hugging Face Hub or a mirror; set HF_TOKEN for private models
        hub_endpoint: Option<String> = "hub-endpoint" "URL",
            optional("an address such as https://huggingface.co", http_url),
            Unset("HF_ENDPOINT, else https://huggingface.co");
        /// Hugging Face cache directory; cached models load without network access
        download_dir: Option<PathBuf> = "download-dir" "DIR", optional("a writable directory", path),
            Unset("HF_HUB_CACHE, else HF_HOME/hub, else ~/.cache/huggingface/hub");
    }

    "Engine" {
        /// Inference engine: embedded (CPU), simulated, or a kind of remote server
        engine: Option<EngineKind> = "engine" "KIND", Optional(ENGINES),
            Unset("detected from --engine-url, else embedded");
        /// Number of workers in this process; workers share weights and have separate KV caches,
        /// and a remote engine has one worker per data-parallel rank
        workers: u16 = "workers" "N", Integer(1..=64), Fixed("2"), join Fixed("1");
        /// Role in disaggregated serving: prefill, decode or both (aggregated)
        worker_role: WorkerRole = "worker-role" "ROLE",
            Choice(&[("prefill", WorkerRole::Prefill), ("decode", WorkerRole::Decode), ("both", WorkerRole::Both)]),
            Fixed("both");
        /// Maximum number of sequences in a worker's batch; a remote engine is sent no more at once
        max_num_seqs: Option<u32> = "max-num-seqs" "N" alias "sequences-max", Optional(Integer(1..=MAX_NUM_SEQS)),
            Unset("16; a remote engine's own");
        /// Maximum number of prefill and decode tokens per engine step
        max_num_batched_tokens: Option<u32> = "max-num-batched-tokens" "N",
            Optional(Integer(16..=65_536)), Unset("512; a remote engine's own");
        /// Maximum number of sequences queued at a worker; further requests get 503 with
        /// Retry-After
        max_num_waiting_seqs: u32 = "max-num-waiting-seqs" "N", Integer(1..=65_536), Fixed("256");
        /// Time without progress after which an in-process engine restarts, and a remote engine's
        /// requests move to other workers; a remote engine is hung after 15 times as long
        engine_stall_timeout: Duration = "engine-stall-timeout-secs" "SECS",
            Seconds(1..=86_400), Fixed("20");
    }

    "Remote engine" {
        /// Base URLs of vLLM, SGLang, llama.cpp or OpenAI-compatible servers, or dns+URL for all
        /// addresses of a name
        engine_url: Option<Vec<ServerSource>> = "engine-url" "URL",
            optional("a list of HTTP or HTTPS addresses such as http://127.0.0.1:8001 (no query or credentials), dns+http://NAME:PORT, dns+https://NAME:PORT or unix:///PATH",
                |text| ServerSource::parse_list(text).filter(|sources| !sources.is_empty())),
            Unset("none");
        /// Which component renders prompts and parses output for a remote engine; auto uses the
        /// gateway only where it agrees with the engine
        processing: ProcessingMode = "processing" "MODE",
            Choice(&[("auto", ProcessingMode::Auto), ("gateway", ProcessingMode::Gateway), ("engine", ProcessingMode::Engine)]),
            Fixed("auto");
        /// How long vLLM or SGLang may stay paused, asleep or updating before it counts as down;
        /// its requests then fail over and a managed engine restarts
        engine_pause_timeout: Duration = "engine-pause-timeout-secs" "SECS",
            Seconds(1..=31_536_000), Fixed("3600");
        /// How long a managed engine may take to start, including its download, before the node
        /// exits with code 1
        engine_start_timeout: Duration = "engine-start-timeout-secs" "SECS",
            Seconds(1..=31_536_000), Fixed("3600");
        /// One lock directory per GPU on which a managed engine takes turns with others; it sleeps
        /// while another is awake
        shared_devices: Option<SharedDevices> = "shared-devices" "DIRS",
            optional("absolute paths separated by commas, optionally followed by ,min-stay-secs=N", SharedDevices::parse),
            Unset("none");
        /// File containing the bearer token for the remote engine
        engine_api_key_file: Option<PathBuf> = "engine-api-key-file" "FILE",
            optional("a path to a file with one key", path), Unset("none");
        /// CA certificates to trust for an HTTPS --engine-url
        engine_ca_file: Option<PathBuf> = "engine-ca-file" "FILE", optional("a path to a PEM file", path),
            Unset("the system's CA certificates");
        /// ZeroMQ endpoint on which vLLM or SGLang publishes KV cache events; data-parallel rank N
        /// adds N to the port
        kv_events_endpoint: Option<ZmqEndpoint> = "kv-events-endpoint" "ENDPOINT" alias "engine-events",
            optional("an address such as tcp://127.0.0.1:5557 or ipc:///run/kv-events", from_str),
            Unset("none: routers approximate cache contents");
        /// ZeroMQ endpoint from which vLLM or SGLang replays missed KV cache events
        kv_events_replay_endpoint: Option<ZmqEndpoint> = "kv-events-replay-endpoint" "ENDPOINT",
            optional("an address such as tcp://127.0.0.1:5657 or ipc:///run/kv-replay", from_str),
            Unset("none: an event gap clears the worker's index entries");
        /// Unix socket on which to accept the engine's KV connector, which enables KV transfer and
        /// offloading; data-parallel rank N > 0 uses PATH.N
        kv_connector_socket: Option<PathBuf> = "kv-connector-socket" "PATH",
            optional("a path of at most 100 bytes in a writable directory", path),
            Unset("none: KV blocks stay in the engine");
        /// Use the engine's own KV transfer (vLLM NixlConnector, SGLang or TensorRT-LLM) between
        /// the prefill and decode workers of this group
        native_disaggregation: Option<String> = "native-disaggregation" "GROUP", Optional(GROUP_NAME), Unset("off");
        /// Time allowed from requesting a native prefill until its blocks are read; never more than
        /// vLLM's kv_lease_duration
        native_lease: Duration = "native-lease-secs" "N", Seconds(1..=MAX_NATIVE_LEASE_SECS), Fixed("30");
        /// Address at which decode servers reach this prefill server's bootstrap service, with
        /// SGLang or vLLM's MooncakeConnector
        native_bootstrap_address: Option<BootstrapAddress> = "native-bootstrap-address" "HOST:PORT",
            optional("an address such as 10.0.0.5:8998", from_str), Unset("none");
        /// Lowest expected prefill throughput in tokens per second; pending prompts extend the
        /// stall timeout at this rate
        engine_min_prefill_rate: u64 = "engine-min-prefill-rate" "N", Integer(1..=10_000_000), Fixed("50");
        /// Add Starling's KV connector to the command after `--`; auto adds it if the engine's
        /// environment has the starling Python package
        kv_connector: ConnectorMode = "kv-connector" "auto|on|off", CONNECTOR_MODES, Fixed("auto");
        /// Run the vLLM or SGLang command after `--` as one engine across the nodes that have this
        /// name
        engine_group: Option<String> = "engine-group" "NAME", Optional(GROUP_NAME), Unset("none");
        /// Number of nodes that the engine of --engine-group spans
        engine_group_size: Option<u16> = "engine-group-size" "N", Optional(GROUP_SIZE), Unset("none");
        /// This node's rank in --engine-group; rank 0 runs the worker
        engine_group_rank: Option<u16> = "engine-group-rank" "N", Optional(GROUP_RANK), Unset("any free rank");
    }

    "Embedded engine" {
        /// Compute threads shared by all workers in this process; 0 means one per core
        threads: usize = "threads" "N", Integer(0..=1024), Fixed("0");
        /// SIMD kernels; all produce identical results, and auto picks the fastest supported set
        kernel: KernelChoice = "kernel" "KIND",
            Choice(&[("auto", KernelChoice::Auto), ("avx2", KernelChoice::Avx2), ("portable", KernelChoice::Portable)]),
            Fixed("auto");
    }

    "Simulated engine" {
        /// Step latency model: analytical (an 8B model on one large GPU), dynamo (the polynomial of
        /// Dynamo's mock engine) or a TOML file
        timing: String = "timing" "NAME|FILE",
            Custom("analytical, dynamo or a TOML file with `speedup` and a table of coefficients", from_str),
            Fixed("analytical");
        /// Comma-separated LoRA adapters of the simulated engine; vLLM and SGLang report their own
        adapters: Vec<String> = "adapters" "NAMES", ADAPTERS, Unset("none");
        /// Fault to inject at startup; see `starling fault`
        fault: InjectedFault = "fault" "FAULT", Described(InjectedFault::syntax, from_str), Fixed("none");
    }

    "KV cache, offloading and transfer" {
        /// KV cache size per worker in MiB
        kv_cache_memory_mib: usize = "kv-cache-memory-mib" "MIB" alias "kv-mib", Integer(8..=1_048_576), Fixed("256");
        /// Publish KV cache events to routers; when off, routers approximate cache contents from
        /// their own routing decisions
        kv_events: bool = "kv-events" "on|off", Custom("on or off", on_or_off), Fixed("on");
        /// Host memory per worker for KV cache offloading; 0 disables the host tier, except with
        /// the KV connector, where it selects half of the memory per GPU, up to eight times the
        /// engine's cache
        kv_host_size: u64 = "kv-host-size" "BYTES", Bytes(0..=1024 * TIB), Fixed("0");
        /// Local directory for KV cache offloading; blocks persist across restarts
        kv_disk_dir: Option<PathBuf> = "kv-disk-dir" "DIR" alias "kv-disk", optional("a writable directory", path),
            Unset("none");
        /// Disk space per worker for KV cache offloading
        kv_disk_size: u64 = "kv-disk-size" "BYTES", Bytes(MIB..=1024 * TIB), Fixed("16GiB");
        /// Transport for KV transfer between nodes; auto takes the first of shm, ucx and tcp that
        /// works. mem reaches only this node; tcp uses mutual TLS; ucx and tcp-plaintext need
        /// --allow-unencrypted-kv
        kv_transport: Option<TransportKind> = "kv-transport" "TRANSPORT", TRANSPORTS, Fixed("auto");
        /// Allow the KV transports that have no encryption: UCX (including RDMA), which auto then
        /// considers, and tcp-plaintext
        allow_unencrypted_kv: bool = "allow-unencrypted-kv", SWITCH, Fixed("off");
        /// Port on which a node with workers serves KV transfers over TCP; 0 picks a free port
        kv_port: u16 = "kv-port" "PORT", Integer(0..=65_535), Fixed("0");
        /// Path to libucp.so.0; the other UCX libraries must be in the same directory
        ucx_lib: Option<PathBuf> = "ucx-lib" "FILE", optional("a path to libucp.so.0", path),
            Unset("the bundled or system library");
        /// Transports that UCX may use; replaces UCX_TLS. Must exclude tcp
        ucx_tls: Option<String> = "ucx-tls" "LIST",
            optional("a list in UCX_TLS syntax, for example rc,sm", from_str), Unset("all but tcp and cma");
    }

    "Routing" {
        /// Routing policy; the default is KV-aware and minimizes estimated latency. Use the same
        /// policy on all routers
        policy: String = "policy" "POLICY",
            Described(|| PolicyName::ALL.map(PolicyName::as_str).join(", ") + ", or a TOML table with the weights of dynamo", from_str), Fixed("starling");
        /// Request header that identifies a session for session affinity
        session_header: String = "session-header" "HEADER", HEADER_NAME, Fixed("x-session-id");
        /// Routing decisions per second per model above which the number of router shards doubles
        max_shard_decisions_per_sec: u32 = "max-shard-decisions-per-sec" "N",
            Integer(1..=1_000_000), Fixed("4000");
    }

    "Router queue" {
        /// Maximum requests per model queued at the router while all workers are busy; 0 disables
        /// queueing
        max_queued_requests: Option<usize> = "max-queued-requests" "N", Optional(Integer(0..=1_048_576)),
            Unset("64 per worker, from 16384 to 65536");
        /// Maximum wait for a worker, counted from a request's arrival and including a cold start;
        /// requests predicted to exceed it are rejected immediately
        queue_timeout: Duration = "queue-timeout-secs" "SECS" alias "queue-secs", Seconds(1..=86_400), Fixed("300");
        /// Wait target: how long an agent that has lost its cache waits before it takes the place of
        /// another; longer raises throughput, and 0 holds no agent
        max_session_wait: Option<Duration> = "max-session-wait-secs" "SECS", Optional(Seconds(0..=86_400)),
            Unset("from the workers' speed and cache size");
        /// Mode of each scheduling mechanism, such as all=observe,sessions=act
        mechanisms: MechanismModes = "mechanisms" "LIST", Described(MechanismModes::syntax, from_str), Fixed("all=act");
        /// Order within a tenant and priority: deadline (earliest first), cached (deadline order,
        /// favoring cache hits within the reorder window) or shortest-miss (fewest uncached tokens
        /// first)
        queue_order: QueueOrder = "queue-order" "ORDER",
            Choice(&[("cached", QueueOrder::Cached), ("deadline", QueueOrder::Deadline), ("shortest-miss", QueueOrder::ShortestMiss)]),
            Fixed("cached");
        /// Maximum deadline difference across which the cached order may reorder requests; 0 gives
        /// deadline order
        queue_reorder_window: Duration = "queue-reorder-window-secs" "SECS", Seconds(0..=3600),
            Fixed("10");
        /// Prefill backlog per worker, in engine steps, above which requests queue at the router; 0
        /// means unlimited
        queue_prefill_steps: u32 = "queue-prefill-steps" "N", Integer(0..=1024), Fixed("3");
        /// Reserved share of a worker's KV cache above which requests queue at the router; values
        /// above 100 overcommit, and 0 means unlimited
        queue_kv_percent: u32 = "queue-kv-percent" "PERCENT", Integer(0..=1000), Fixed("110");
    }

    "Autoscaling" {
        /// Planner mode: advise only reports decisions (see `starling plan`), and act applies them.
        /// Use the same mode on all routers
        planner: PlannerMode = "planner" "MODE",
            Choice(&[("off", PlannerMode::Off), ("advise", PlannerMode::Advise), ("act", PlannerMode::Act)]),
            Fixed("advise");
        /// Target time to first token (TTFT)
        planner_ttft_ms: u32 = "planner-ttft-ms" "MS", Integer(1..=3_600_000), Fixed("500");
        /// Target inter-token latency (ITL), of the planner and for the streams beside a batch
        planner_itl_ms: u32 = "planner-itl-ms" "MS", Integer(1..=60_000), Fixed("50");
        /// Minimum number of prefill-capable and of decode-capable workers per model; 0 scales idle
        /// models to zero
        planner_min_replicas: u32 = "planner-min-replicas" "N", Integer(0..=1024), Fixed("1");
        /// Maximum number of workers per model across all roles
        planner_max_replicas: u32 = "planner-max-replicas" "N", Integer(1..=65_536), Fixed("8");
        /// Interval between planner evaluations; the cooldown after a change is three intervals
        planner_interval: Duration = "planner-interval-secs" "SECS", Seconds(1..=3600),
            Fixed("10");
        /// Load predictor: constant repeats the last interval, and trend uses double exponential
        /// smoothing
        planner_predictor: PredictorKind = "planner-predictor" "KIND",
            Choice(&[("constant", PredictorKind::Constant), ("trend", PredictorKind::Trend)]), Fixed("constant");
        /// Kubernetes Deployments in the router's namespace that the planner scales; ROLE is both
        /// (the default), prefill or decode, and lws/NAME names a LeaderWorkerSet
        planner_deployments: Vec<DeploymentTarget> = "planner-deployments" "LIST",
            Custom("a comma-separated list of DEPLOYMENT[:ROLE]=MODEL", |text| items(text).map(DeploymentTarget::parse).collect()),
            Unset("none");
        /// Models that the planner scales even while they have no workers; only these can be scaled
        /// to zero
        planner_models: Vec<ModelId> = "planner-models" "LIST", Custom("a comma-separated list of model names", list),
            Unset("the models in --planner-deployments");
        /// Time without requests after which a model is scaled to zero, if --planner-min-replicas
        /// is 0
        planner_idle_timeout: Duration = "planner-idle-timeout-secs" "SECS", Seconds(1..=604_800), Fixed("300");
        /// Maximum number of requests that a gateway holds for models that are scaled to zero;
        /// further ones get 503, or 429 over the tenant share
        max_cold_start_requests: usize = "max-cold-start-requests" "N", Integer(0..=65_536), Fixed("256");
        /// Executable that starts and stops workers; receives the desired state as JSON on standard
        /// input
        planner_hook: Option<PathBuf> = "planner-hook" "FILE", optional("a path to an executable file", executable),
            Unset("none: the planner uses the nodes' --worker-profiles");
        /// Time after which the planner hook is killed and later retried
        planner_hook_timeout: Duration = "planner-hook-timeout-secs" "SECS",
            Seconds(1..=3600), Fixed("60");
    }

    "HTTP API" {
        /// HTTP listen address; serves the probes and /metrics, and the OpenAI API on gateways
        http: Option<HttpListener> = "http" "ADDR",
            optional("an address with a port, for example 0.0.0.0:8000, or none", http_listener),
            Fixed("127.0.0.1:8000"), join Unset("a free port on 127.0.0.1 for gateways, otherwise none");
        /// Certificate chain with which --http serves HTTPS; reloaded on change
        tls_cert_file: Option<PathBuf> = "tls-cert-file" "FILE",
            optional("a path to a PEM file, leaf certificate first", path), Unset("none: plain HTTP");
        /// Private key of --tls-cert-file; reloaded on change
        tls_key_file: Option<PathBuf> = "tls-key-file" "FILE", optional("a path to an unencrypted PEM file", path),
            Unset("none");
        /// Web origins that may call the HTTP API (CORS), in addition to loopback origins
        allowed_origins: Vec<AllowedOrigin> = "allowed-origins" "LIST",
            Custom("comma-separated origins such as https://chat.example.com, or *", list), Unset("none");
        /// Accepted Host names, in addition to localhost and IP addresses. If unset, only a
        /// loopback listener without API keys checks Host
        allowed_hosts: Vec<AllowedHost> = "allowed-hosts" "LIST",
            Custom("comma-separated host names without ports, or *", list), Unset("none");
        /// Loopback, link-local or private hosts that image, audio and video URLs may name
        allowed_media_hosts: Vec<AllowedHost> = "allowed-media-hosts" "LIST",
            Custom("comma-separated host names or addresses without ports, or *", list), Unset("none");
        /// File of API keys, one per line with its tenant, scopes and rate limit; reloaded on
        /// change and on SIGHUP
        api_keys_file: Option<PathBuf> = "api-keys-file" "FILE", Optional(API_KEYS_FILE),
            Unset("none: authentication is disabled");
        /// Serve without API keys although --http is not a loopback address, or an engine of the
        /// cluster has a key
        allow_unauthenticated: bool = "allow-unauthenticated", SWITCH, Fixed("off");
        /// Tool call parser of this worker's model, or the default on a node without workers; auto
        /// detects the format from the chat template, and none disables parsing
        tool_call_parser: ParserChoice<ToolFormat> = "tool-call-parser" "NAME",
            Described(parser_names::<ToolFormat>, from_str), Fixed("auto");
        /// Reasoning parser of this worker's model, or the default on a node without workers; auto
        /// detects the format from the chat template, and none disables parsing
        reasoning_parser: ParserChoice<ReasoningFormat> = "reasoning-parser" "NAME",
            Described(parser_names::<ReasoningFormat>, from_str), Fixed("auto");
        /// Threads that render and tokenize requests, and parse large ones; 0 means one per core,
        /// and at least two
        tokenizer_threads: usize = "tokenizer-threads" "N", Integer(0..=1024), Fixed("0");
    }

    "Gateway limits" {
        /// Maximum completion requests in flight at this gateway
        max_concurrent_requests: Option<usize> = "max-concurrent-requests" "N", Optional(Integer(1..=1_000_000)),
            Unset("512 per GiB of the machine's memory, from 4096 to 12288");
        /// Maximum client connections; idle ones are evicted at the limit, which is lowered to fit
        /// the open file limit
        max_connections: Option<usize> = "max-connections" "N", Optional(Integer(1..=1_000_000)),
            Unset("twice --max-concurrent-requests, and at least 8192");
        /// Memory for the bodies, prompts and non-streaming responses of all requests in flight
        request_memory: Option<u64> = "request-memory" "BYTES", Optional(Bytes(MIB..=TIB)),
            Unset("an eighth of the machine's memory, and at least 1GiB");
        /// Total memory for output buffered for slow clients
        stream_buffer_size: u64 = "stream-buffer-size" "BYTES", Bytes(0..=TIB), Fixed("64MiB");
        /// Memory for this gateway's copies of stored responses, which are also kept in the data directory; 0 disables storage and leaves the files
        response_store_size: Option<u64> = "response-store-size" "BYTES", Optional(Bytes(0..=TIB)),
            Unset("1/32 of the machine's memory, from 256MiB to 2GiB");
        /// Time for which /v1/responses stores a response
        response_store_ttl: Duration = "response-store-ttl-secs" "SECS", Seconds(1..=2_592_000), Fixed("86400");
        /// Space for one tenant's files of the Batch API, in --actor-store or else the data directory; 0 refuses uploads
        batch_store_size: u64 = "batch-store-size" "BYTES", Bytes(0..=TIB), Fixed("10GiB");
        /// Time for which a gateway keeps the record of a request for `starling requests`; 0 keeps only usage
        request_records_time: Duration = "request-records-secs" "SECS", Seconds(0..=31_622_400), Fixed("86400");
        /// Disk space for a gateway's request records in the data directory; the oldest are deleted first
        request_records_size: u64 = "request-records-size" "BYTES", Bytes(0..=TIB), Fixed("2GiB");
        /// Share of requests, connections, memory and tokenizer threads that one of several tenants
        /// may use
        tenant_share_percent: usize = "tenant-share-percent" "PERCENT", Integer(1..=100), Fixed("50");
        /// Share of a model's sequence slots that one of several tenants may occupy, rounded up; requests
        /// that can be preempted may exceed it
        tenant_slots_percent: u8 = "tenant-slots-percent" "PERCENT", Integer(1..=100), Fixed("90");
        /// Maximum concurrent streams of one HTTP/2 connection
        max_http2_streams: u32 = "max-http2-streams" "N", Integer(1..=65_536), Fixed("256");
        /// Maximum size of a request's headers
        max_header_size: u64 = "max-header-size" "BYTES", Bytes(8 * KIB..=MIB), Fixed("16KiB");
        /// Maximum size of a request body
        max_body_size: u64 = "max-body-size" "BYTES", Bytes(KIB..=64 * MIB), Fixed("64MiB");
        /// Maximum JSON array elements and object members in a request, not counting prompt token
        /// ids
        max_json_values: usize = "max-json-values" "N", Integer(64..=10_000_000),
            Fixed("65536");
        /// Maximum messages in a chat request
        max_messages: usize = "max-messages" "N", Integer(1..=1_000_000), Fixed("4096");
        /// Maximum tools in a chat request
        max_tools: usize = "max-tools" "N", Integer(0..=65_536), Fixed("1024");
        /// Maximum prompts in a completion request
        max_prompts: usize = "max-prompts" "N", Integer(1..=4096), Fixed("128");
        /// Maximum prompts times n in a completion request
        max_choices: usize = "max-choices" "N", Integer(16..=65_536), Fixed("256");
        /// Instruction budget (MiniJinja fuel) for rendering a chat template: one unit per
        /// instruction or per 64 bytes processed
        template_fuel: u64 = "template-fuel" "N", Integer(10_000..=10_000_000_000), Fixed("5000000");
    }

    "Gateway timeouts" {
        /// Total request timeout, including streaming; 0 disables it
        request_timeout: Duration = "request-timeout-secs" "SECS", Seconds(0..=86_400), Fixed("0");
        /// Maximum wait for the first or next token of any request
        stream_idle_timeout: Duration = "stream-idle-timeout-secs" "SECS", Seconds(1..=86_400), Fixed("600");
        /// Add a `metrics` object with queueing and generation times to completion responses
        per_request_metrics: bool = "per-request-metrics", SWITCH, Fixed("off");
        /// Seconds for a new connection to send its first request's headers
        header_timeout: Duration = "header-timeout-secs" "SECS", Seconds(1..=3600), Fixed("30");
        /// Seconds from a response to the end of the next request's headers; keep above the load
        /// balancer's idle timeout
        connection_idle_timeout: Duration = "connection-idle-timeout-secs" "SECS", Seconds(1..=3600), Fixed("75");
        /// Seconds for a client to send a request body, plus one for each MiB received
        body_timeout: Duration = "body-timeout-secs" "SECS", Seconds(1..=3600), Fixed("30");
        /// Seconds that a client may go without reading pending response data
        write_timeout: Duration = "write-timeout-secs" "SECS", Seconds(1..=3600), Fixed("30");
        /// Idle seconds after which an SSE stream gets a keep-alive
        sse_keep_alive: Duration = "sse-keep-alive-secs" "SECS", Seconds(1..=3600), Fixed("15");
    }
}

/// Looks up a setting by name.
pub fn setting(name: &str) -> Option<&'static Setting> {
    SETTINGS.iter().find(|setting| setting.name == name)
}

/// Returns the setting that `text` most likely misspells, if any.
pub fn suggest(text: &str) -> Option<&'static str> {
    let normalized = text.to_lowercase().replace('_', "-");
    let candidates = similar(&normalized, SETTINGS.iter().flat_map(Setting::names));
    let best = candidates.first()?;
    let is_best = |setting: &&Setting| setting.names().any(|name| name == *best);
    SETTINGS.iter().find(is_best).map(|found| found.name)
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;

    use super::*;

    #[test]
    fn names_and_aliases_are_unique() {
        assert!(SETTINGS.iter().flat_map(Setting::names).all_unique());
    }

    #[test]
    fn suggests_only_close_matches() {
        assert_eq!(suggest("worker"), Some("workers"));
        assert_eq!(suggest("kv_mib"), Some("kv-cache-memory-mib"));
        assert_eq!(suggest("sevred-name"), Some("served-model-name"));
        assert_eq!(suggest("temperature"), None);
    }

    #[test]
    fn env_var_is_derived_from_name() {
        assert_eq!(
            setting("key-file").map(Setting::env_var),
            Some("STARLING_KEY_FILE".to_owned())
        );
    }
}
