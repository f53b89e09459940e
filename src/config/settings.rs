//! The settings table. Each row defines a flag, an environment variable and a configuration file
//! key.
//!
//! To add a setting, add a row here and a field to [`super::Config`], then run
//! `make docs-reference`.

use starling_ids::suggest::similar;

/// A setting with the flag `--name`, the file key `name` and the environment variable
/// `STARLING_NAME`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// Canonical name in kebab case.
    pub name: &'static str,
    /// Heading in `--help` and in the settings reference.
    pub topic: &'static str,
    /// Value placeholder in `--help`, such as `ADDR`. Empty for a flag that takes no value.
    pub value: &'static str,
    /// Default for `starling up`. Text in angle brackets describes a default that is derived at
    /// startup.
    pub up: &'static str,
    /// Default for `starling join`.
    pub join: &'static str,
    /// Description, without a final period.
    pub help: &'static str,
    /// Valid values. Completes the phrase "must be" in help and error messages.
    pub rule: &'static str,
}

impl Setting {
    /// Returns the name of the environment variable.
    pub fn env_var(&self) -> String {
        env_var_name(self.name)
    }

    /// Returns the former names that are still accepted.
    pub fn aliases(&self) -> impl Iterator<Item = &'static str> {
        ALIASES
            .iter()
            .filter(|(_, name)| *name == self.name)
            .map(|(alias, _)| *alias)
    }

    /// Returns the canonical name followed by the aliases.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.aliases())
    }

    /// Returns the default for `up` or `join`, or `None` if it is derived at startup.
    pub fn default_value(&self, join: bool) -> Option<&'static str> {
        let text = if join { self.join } else { self.up };
        (!text.starts_with('<')).then_some(text)
    }
}

macro_rules! settings {
    ($($topic:literal {
        $($name:literal $value:literal default $up:literal $(join $join:literal)? $help:literal $rule:literal;)*
    })*) => {
        /// All settings, grouped by topic.
        pub const SETTINGS: &[Setting] = &[$($(
            Setting {
                name: $name,
                topic: $topic,
                value: $value,
                up: $up,
                join: [$($join,)? $up][0],
                help: $help,
                rule: $rule,
            },
        )*)*];
    };
}

settings! {
    "Node" {
        "name" "NAME" default "<the host name>" join "<the host name plus a random suffix, stored in the data directory>"
            "Unique, stable name of this node in the cluster"
            "1 to 48 characters from a-z 0-9 . _ - starting with a letter or digit";
        "role" "ROLE" default "all" join "worker"
            "Components to run: worker, router, gateway or all; comma-separated or repeated"
            "one or more of worker, router, gateway, all";
        "label" "KEY=VALUE" default "<none>"
            "Node labels for routing constraints; comma-separated or repeated"
            "up to 64 comma-separated KEY=VALUE pairs with non-empty keys; keys and values at most 1024 bytes";
        "data-dir" "DIR" default "<XDG_DATA_HOME/starling>" join "<XDG_DATA_HOME/starling/nodes/NAME>"
            "Directory for persistent state: the boot counter, the cluster key and node.json"
            "a writable directory";
        "python-socket" "PATH" default "<python.sock in the data directory>"
            "Unix socket for Python workers and clients that run as the node's user"
            "a path of at most 107 bytes";
        "drain-timeout-secs" "SECS" default "30"
            "Grace period for in-flight requests after Ctrl-C or SIGTERM"
            "an integer from 0 to 86400";
        "log" "FORMAT" default "human"
            "Format of the log on standard error"
            "human or json";
        "log-level" "LEVEL" default "info"
            "Log level (error, warn, info, debug, trace) or a filter such as info,starling_cluster=debug"
            "a level or a comma-separated filter";
        "access-log" "" default "off"
            "Log one line per API request, without prompts or keys"
            "on or off; the flag alone means on";
        "otlp-traces-endpoint" "URL" default "<OTEL_EXPORTER_OTLP_TRACES_ENDPOINT or OTEL_EXPORTER_OTLP_ENDPOINT, else none>"
            "OTLP/HTTP endpoint that receives request traces; a URL without a path gets /v1/traces"
            "an http or https URL, for example http://127.0.0.1:4318";
        "enable-debug-commands" "" default "off"
            "Accept `starling fault` and `starling debug`, which disrupt this node; for tests only"
            "on or off; the flag alone means on";
    }
    "Cluster" {
        "bind" "ADDR" default "127.0.0.1:7400" join "<the local address that routes to the first seed, on a free port>"
            "Listen address for cluster traffic (UDP gossip and TCP links); port 0 picks a free port"
            "an address with a port, for example 10.0.0.5:7400";
        "advertise" "ADDR" default "<the bind address>"
            "Address that other nodes use to reach this node; port 0 means the bound port"
            "an address with a port that is not 0.0.0.0 or [::]";
        "seeds" "SEED,..." default "<none>" join "<the arguments of `starling join`>"
            "Seed nodes to join; DNS names and seed files are resolved again on every attempt"
            "a comma-separated list of HOST:PORT, [IPV6]:PORT or file:PATH (one seed per line, # starts a comment)";
        "key-file" "FILE" default "<cluster.key in the data directory, generated on first start>" join "<the key of `starling up` on this machine>"
            "File containing the shared cluster key (mode 0600, or at most 0640 if root owns it)"
            "a path to a key file";
    }
    "Model" {
        "model" "MODEL" default "<the remote engine's model, else HuggingFaceTB/SmolLM2-135M-Instruct>"
            "Hugging Face model ID, safetensors directory or GGUF file; the embedded engine requires the Llama architecture, and remote engines load only the tokenizer"
            "a path to a .gguf file or to a directory, or ORG/NAME or ORG/NAME@REVISION on the hub";
        "served-model-name" "NAME" default "<the remote engine's name, else derived from --model>"
            "Model name exposed by the API"
            "1 to 256 bytes, no control characters, no leading or trailing spaces";
        "tokenizer" "TOKENIZER" default "<the model's>"
            "Tokenizer that replaces the model's on this worker: a tokenizer.json, tiktoken, Tekken, SentencePiece or GGUF file, a directory or a Hugging Face ID"
            "a path to a file or a directory, or ORG/NAME or ORG/NAME@REVISION on the hub";
        "chat-template" "FILE|TEMPLATE" default "<the model's>"
            "Jinja chat template that replaces the model's on this worker"
            "a path to a readable file, or a template in one line";
        "max-model-len" "N" default "<the remote engine's, else the model's>"
            "Maximum prompt plus output tokens on this worker; cannot exceed the engine's limit"
            "an integer from 2 to 16777216";
        "hub-endpoint" "URL" default "<HF_ENDPOINT, else https://huggingface.co>"
            "URL of the Hugging Face Hub or a mirror; set HF_TOKEN for private models"
            "an address such as https://huggingface.co";
        "download-dir" "DIR" default "<HF_HUB_CACHE, else HF_HOME/hub, else ~/.cache/huggingface/hub>"
            "Hugging Face cache directory; cached models load without network access"
            "a writable directory";
    }
    "Engine" {
        "engine" "KIND" default "<detected from --engine-url, else embedded>"
            "Inference engine: embedded (CPU), simulated, or a remote vllm, sglang, trtllm, llama.cpp or openai-compatible server"
            "embedded, simulated, vllm, sglang, trtllm, llama.cpp or openai";
        "workers" "N" default "2" join "1"
            "Number of workers in this process; workers share weights and have separate KV caches, and a remote engine has one worker per data-parallel rank"
            "an integer from 1 to 64";
        "worker-role" "ROLE" default "both"
            "Role in disaggregated serving: prefill, decode or both (aggregated)"
            "prefill, decode or both";
        "max-num-seqs" "N" default "<16; 256 for vLLM, SGLang and TensorRT-LLM>"
            "Maximum number of sequences in a worker's batch"
            "an integer from 1 to 1024";
        "max-num-batched-tokens" "N" default "<512; 8192 for vLLM, SGLang and TensorRT-LLM>"
            "Maximum number of prefill and decode tokens per engine step"
            "an integer from 16 to 65536";
        "max-num-waiting-seqs" "N" default "256"
            "Maximum number of sequences queued at a worker; further requests get 503 with Retry-After"
            "an integer from 1 to 65536";
        "engine-stall-timeout-secs" "SECS" default "20"
            "Time without progress after which an engine is considered hung; its requests fail over and an in-process engine restarts"
            "an integer from 1 to 86400";
    }
    "Remote engine" {
        "engine-url" "URL" default "<none>"
            "Base URL of the vLLM, SGLang, llama.cpp or OpenAI-compatible server"
            "an HTTP or HTTPS address such as http://127.0.0.1:8001 (no query or credentials)";
        "processing" "MODE" default "auto"
            "Which component renders prompts and parses output for a remote engine; auto uses the engine only where the gateway cannot"
            "auto, gateway or engine";
        "engine-api-key-file" "FILE" default "<none>"
            "File containing the bearer token for the remote engine"
            "a path to a file with one key";
        "engine-ca-file" "FILE" default "<the system's CA certificates>"
            "CA certificates to trust for an HTTPS --engine-url"
            "a path to a PEM file";
        "kv-events-endpoint" "ENDPOINT" default "<none: routers approximate cache contents>"
            "ZeroMQ endpoint on which vLLM or SGLang publishes KV cache events; data-parallel rank N adds N to the port"
            "an address such as tcp://127.0.0.1:5557 or ipc:///run/kv-events";
        "kv-events-replay-endpoint" "ENDPOINT" default "<none: an event gap clears the worker's index entries>"
            "ZeroMQ endpoint from which vLLM or SGLang replays missed KV cache events"
            "an address such as tcp://127.0.0.1:5657 or ipc:///run/kv-replay";
        "kv-connector-socket" "PATH" default "<none: KV blocks stay in the engine>"
            "Unix socket on which to accept vLLM's Starling connector, which enables KV transfer and offloading; data-parallel rank N > 0 uses PATH.N"
            "a path of at most 100 bytes in a writable directory";
        "native-disaggregation" "GROUP" default "<off>"
            "Use the engine's own KV transfer (vLLM NixlConnector, SGLang or TensorRT-LLM) between the prefill and decode workers of this group"
            "a name of 1 to 64 letters, digits and hyphens";
        "native-lease-secs" "N" default "30"
            "Time allowed from requesting a native prefill until its blocks are read; never more than vLLM's kv_lease_duration"
            "an integer from 1 to 3600";
        "native-bootstrap-address" "HOST:PORT" default "<none>"
            "Address at which decode servers reach this SGLang prefill server's --disaggregation-bootstrap-port"
            "an address such as 10.0.0.5:8998";
        "engine-min-prefill-rate" "N" default "50"
            "Lowest expected prefill throughput in tokens per second; pending prompts extend the stall timeout at this rate"
            "an integer from 1 to 10000000";
        "kv-connector" "auto|on|off" default "auto"
            "Add Starling's KV connector to the vLLM command after `--`; auto adds it if the engine's environment has the starling Python package"
            "auto, on or off";
    }
    "Embedded engine" {
        "threads" "N" default "0"
            "Compute threads shared by all workers in this process; 0 means one per core"
            "an integer from 0 to 1024";
        "kernel" "KIND" default "auto"
            "SIMD kernels; all produce identical results, and auto picks the fastest supported set"
            "auto, avx512, avx2 or portable";
        "activations" "KIND" default "int16"
            "Activation precision; int8 is faster but may change the top token when logits are close"
            "int8 or int16";
    }
    "Simulated engine" {
        "timing" "NAME|FILE" default "analytical"
            "Step latency model: analytical (an 8B model on one large GPU), dynamo (the polynomial of Dynamo's mock engine) or a TOML file"
            "analytical, dynamo or a TOML file with `speedup` and a table of coefficients";
        "adapters" "NAMES" default "<none>"
            "Comma-separated LoRA adapters of the simulated engine; vLLM and SGLang report their own"
            "1 to 64 names of 1 to 128 visible ASCII characters, without commas";
        "fault" "FAULT" default "none"
            "Fault to inject at startup; see `starling fault`"
            "none, hang, crash, slow=FACTOR (above 1, at most 1000), reject, wrong-events or output=ID,ID (1 to 1024 token IDs)";
    }
    "KV cache, offloading and transfer" {
        "kv-cache-memory-mib" "MIB" default "256"
            "KV cache size per worker in MiB"
            "an integer from 8 to 1048576";
        "kv-events" "on|off" default "on"
            "Publish KV cache events to routers; when off, routers approximate cache contents from the last 2 minutes of routing decisions"
            "on or off";
        "kv-host-size" "BYTES" default "0"
            "Host memory per worker for KV cache offloading; 0 disables the host tier, except with the vLLM connector, where it selects twice the engine's cache, up to 1/16 of memory per rank"
            "a number of bytes (optional suffix KiB, MiB, GiB or TiB), for example 2GiB";
        "kv-disk-dir" "DIR" default "<none>"
            "Local directory for KV cache offloading; blocks persist across restarts"
            "a writable directory";
        "kv-disk-size" "BYTES" default "16GiB"
            "Disk space per worker for KV cache offloading"
            "a number of bytes, at least 1MiB (optional suffix KiB, MiB, GiB or TiB), for example 100GiB";
        "kv-transport" "TRANSPORT" default "auto"
            "Transport for KV transfer between processes; auto measures the available transports and picks the fastest. tcp uses mutual TLS"
            "auto, shm, tcp, or with --allow-unencrypted-kv also ucx or tcp-plaintext";
        "allow-unencrypted-kv" "" default "off"
            "Allow the KV transports that have no encryption: UCX (including RDMA), which auto then considers, and tcp-plaintext"
            "on or off; the flag alone means on";
        "kv-port" "PORT" default "0"
            "TCP port on which a node with workers accepts KV transfers; 0 picks a free port"
            "an integer from 0 to 65535";
        "ucx-lib" "FILE" default "<the system library>"
            "Path to libucp.so.0; the other UCX libraries must be in the same directory"
            "a path to libucp.so.0";
        "ucx-tls" "LIST" default "<all but tcp and cma>"
            "Transports that UCX may use; replaces UCX_TLS. UCX is unauthenticated, so enable tcp only on a trusted network"
            "a list in UCX_TLS syntax, for example rc,sm or tcp";
    }
    "Routing" {
        "policy" "POLICY" default "starling"
            "Routing policy; the default is KV-aware and minimizes estimated latency. Use the same policy on all routers"
            "starling, dynamo, round-robin, random, p2c, least-loaded, session, prefix-hash, or a TOML table";
        "session-header" "HEADER" default "x-session-id"
            "Request header that identifies a session for session affinity"
            "the name of an HTTP header, 1 to 64 characters from a-z 0-9 - _";
        "max-shard-decisions-per-sec" "N" default "4000"
            "Routing decisions per second per model above which the number of router shards doubles"
            "an integer from 1 to 1000000";
    }
    "Router queue" {
        "max-queued-requests" "N" default "1024"
            "Maximum requests per model queued at the router while all workers are busy; 0 disables queueing"
            "an integer from 0 to 1048576";
        "queue-timeout-secs" "SECS" default "60"
            "Maximum queueing time; requests predicted to exceed it are rejected immediately"
            "an integer from 1 to 86400";
        "queue-order" "ORDER" default "cached"
            "Order within a tenant and priority: deadline (earliest first), cached (deadline order, favoring cache hits within the reorder window) or shortest-miss (fewest uncached tokens first)"
            "cached, deadline or shortest-miss";
        "queue-reorder-window-secs" "SECS" default "10"
            "Maximum deadline difference across which the cached order may reorder requests; 0 gives deadline order"
            "an integer from 0 to 3600";
        "queue-prefill-steps" "N" default "3"
            "Prefill backlog per worker, in engine steps, above which requests queue at the router; 0 means unlimited"
            "an integer from 0 to 1024";
        "queue-kv-percent" "PERCENT" default "110"
            "Reserved share of a worker's KV cache above which requests queue at the router; values above 100 overcommit, and 0 means unlimited"
            "an integer from 0 to 1000";
    }
    "Autoscaling" {
        "planner" "MODE" default "advise"
            "Planner mode: advise only reports decisions (see `starling plan`), and act applies them. Use the same mode on all routers"
            "off, advise or act";
        "planner-ttft-ms" "MS" default "500"
            "Target time to first token (TTFT)"
            "an integer from 1 to 3600000";
        "planner-itl-ms" "MS" default "50"
            "Target inter-token latency (ITL)"
            "an integer from 1 to 60000";
        "planner-min-replicas" "N" default "1"
            "Minimum number of prefill-capable and of decode-capable workers per model; 0 scales idle models to zero"
            "an integer from 0 to 1024";
        "planner-max-replicas" "N" default "8"
            "Maximum number of workers per model across all roles"
            "an integer from 1 to 65536";
        "planner-interval-secs" "SECS" default "10"
            "Interval between planner evaluations; the cooldown after a change is three intervals"
            "an integer from 1 to 3600";
        "planner-predictor" "KIND" default "constant"
            "Load predictor: constant repeats the last interval, and trend uses double exponential smoothing"
            "constant or trend";
        "planner-deployments" "LIST" default "<none>"
            "Kubernetes Deployments in the router's namespace that the planner scales; ROLE is both (the default), prefill or decode"
            "a comma-separated list of DEPLOYMENT[:ROLE]=MODEL";
        "planner-models" "LIST" default "<the models in --planner-deployments>"
            "Models that the planner scales even while they have no workers; only these can be scaled to zero"
            "a comma-separated list of model names";
        "planner-idle-timeout-secs" "SECS" default "300"
            "Time without requests after which a model is scaled to zero, if --planner-min-replicas is 0"
            "an integer from 1 to 604800";
        "cold-start-timeout-secs" "SECS" default "300"
            "Maximum time that a gateway holds a request for a model that is scaled to zero"
            "an integer from 1 to 3600";
        "max-cold-start-requests" "N" default "256"
            "Maximum number of requests that a gateway holds for models that are scaled to zero; further ones get 503, or 429 over the tenant share"
            "an integer from 0 to 65536";
        "planner-hook" "FILE" default "<none: the worker count is not changed>"
            "Executable that starts and stops workers; receives the desired state as JSON on standard input"
            "a path to an executable file";
        "planner-hook-timeout-secs" "SECS" default "60"
            "Time after which the planner hook is killed and later retried"
            "an integer from 1 to 3600";
    }
    "HTTP API" {
        "http" "ADDR" default "127.0.0.1:8000" join "<a free port on 127.0.0.1 for gateways, otherwise none>"
            "HTTP listen address; serves /health, /live and /metrics, and the OpenAI API on gateways"
            "an address with a port, for example 0.0.0.0:8000, or none";
        "tls-cert-file" "FILE" default "<none: plain HTTP>"
            "Certificate chain with which --http serves HTTPS; reloaded on change"
            "a path to a PEM file, leaf certificate first";
        "tls-key-file" "FILE" default "<none>"
            "Private key of --tls-cert-file; reloaded on change"
            "a path to an unencrypted PEM file";
        "allowed-origins" "LIST" default "<none>"
            "Web origins that may call the HTTP API (CORS), in addition to loopback origins"
            "comma-separated origins such as https://chat.example.com, or *";
        "allowed-hosts" "LIST" default "<none>"
            "Accepted Host names, in addition to localhost and IP addresses. If unset, only a loopback listener without API keys checks Host"
            "comma-separated host names without ports, or *";
        "api-keys-file" "FILE" default "<none: authentication is disabled>"
            "File of API keys, one per line with its tenant, scopes and rate limit; reloaded on change and on SIGHUP"
            "a path to a file with at least one key of 8 to 512 visible ASCII characters";
        "tool-call-parser" "NAME" default "auto"
            "Tool call parser of this worker's model, or the default on a node without workers; auto detects the format from the chat template, and none disables parsing"
            "auto, none, deepseek_v3, deepseek_v31, deepseek_v32, deepseek_v4, deepseek_v41, gemma4, glm45, glm47, granite, hermes, kimi_k2, kimi_k3, llama3_json, llama4_pythonic, minimax_m2, minimax_m3, mistral, muse_glimmer, nemotron_json, openai, phi4_mini_json or qwen3_coder";
        "reasoning-parser" "NAME" default "auto"
            "Reasoning parser of this worker's model, or the default on a node without workers; auto detects the format from the chat template, and none disables parsing"
            "auto, none, deepseek_r1, deepseek_v3, gemma4, glm45, granite, inkling, kimi_k2, kimi_k3, minimax_m2, minimax_m3, mistral, muse_glimmer, nemotron_v3, openai_gptoss, qwen3 or seed_oss";
        "tokenizer-threads" "N" default "0"
            "Threads that parse, render and tokenize large requests; 0 means one per core, and at least two"
            "an integer from 0 to 1024";
    }
    "Gateway limits" {
        "max-concurrent-requests" "N" default "4096"
            "Maximum completion requests in flight at this gateway"
            "an integer from 1 to 1000000";
        "max-connections" "N" default "8192"
            "Maximum client connections; idle ones are evicted at the limit, which is lowered to fit the open file limit"
            "an integer from 1 to 1000000";
        "request-memory" "BYTES" default "256MiB"
            "Memory for the bodies, prompts and non-streaming responses of all requests in flight"
            "a number of bytes from 1MiB to 1024GiB (optional suffix KiB, MiB or GiB)";
        "stream-buffer-size" "BYTES" default "64MiB"
            "Total memory for output buffered for slow clients"
            "a number of bytes up to 1TiB (optional suffix KiB, MiB, GiB or TiB)";
        "response-store-size" "BYTES" default "256MiB"
            "Memory for conversations stored by /v1/responses; 0 disables storage"
            "a number of bytes up to 1TiB (optional suffix KiB, MiB, GiB or TiB)";
        "response-store-ttl-secs" "SECS" default "86400"
            "Time for which /v1/responses stores a response"
            "an integer from 1 to 2592000";
        "tenant-share-percent" "PERCENT" default "50"
            "Share of requests, connections, memory and tokenizer threads that one of several tenants may use"
            "an integer from 1 to 100";
        "tenant-slots-percent" "PERCENT" default "90"
            "Share of a model's sequence slots that one of several tenants may occupy, rounded up"
            "an integer from 1 to 100";
        "max-http2-streams" "N" default "256"
            "Maximum concurrent streams of one HTTP/2 connection"
            "an integer from 1 to 65536";
        "max-header-size" "BYTES" default "16KiB"
            "Maximum size of a request's headers"
            "a number of bytes from 8KiB to 1MiB (optional suffix KiB, MiB or GiB)";
        "max-body-size" "BYTES" default "8MiB"
            "Maximum size of a request body"
            "a number of bytes from 1KiB to 64MiB (optional suffix KiB, MiB or GiB)";
        "max-json-values" "N" default "65536"
            "Maximum JSON array elements and object members in a request, not counting prompt token ids"
            "an integer from 64 to 10000000";
        "max-messages" "N" default "4096"
            "Maximum messages in a chat request"
            "an integer from 1 to 1000000";
        "max-tools" "N" default "1024"
            "Maximum tools in a chat request"
            "an integer from 0 to 65536";
        "max-prompts" "N" default "128"
            "Maximum prompts in a completion request"
            "an integer from 1 to 4096";
        "max-choices" "N" default "256"
            "Maximum prompts times n in a completion request"
            "an integer from 16 to 65536";
        "template-fuel" "N" default "5000000"
            "Instruction budget (MiniJinja fuel) for rendering a chat template: one unit per instruction or per 64 bytes processed"
            "an integer from 10000 to 10000000000";
    }
    "Gateway timeouts" {
        "request-timeout-secs" "SECS" default "0"
            "Total request timeout, including streaming; 0 disables it"
            "an integer from 0 to 86400";
        "stream-idle-timeout-secs" "SECS" default "600"
            "Maximum wait for the first or next token of any request"
            "an integer from 1 to 86400";
        "per-request-metrics" "" default "off"
            "Add a `metrics` object with queueing and generation times to completion responses"
            "on or off; the flag alone means on";
        "header-timeout-secs" "SECS" default "30"
            "Seconds for a new connection to send its first request's headers"
            "an integer from 1 to 3600";
        "connection-idle-timeout-secs" "SECS" default "75"
            "Seconds from a response to the end of the next request's headers; keep above the load balancer's idle timeout"
            "an integer from 1 to 3600";
        "body-timeout-secs" "SECS" default "30"
            "Seconds for a client to send a request body"
            "an integer from 1 to 3600";
        "write-timeout-secs" "SECS" default "30"
            "Seconds that a client may go without reading pending response data"
            "an integer from 1 to 3600";
        "sse-keep-alive-secs" "SECS" default "15"
            "Idle seconds after which an SSE stream gets a keep-alive comment"
            "an integer from 1 to 3600";
    }
}

/// Former and current setting names. Former names work as flags, variables and file keys but are
/// hidden from `--help`.
const ALIASES: &[(&str, &str)] = &[
    ("drain-secs", "drain-timeout-secs"),
    ("served-name", "served-model-name"),
    ("hub-cache", "download-dir"),
    ("sequences-max", "max-num-seqs"),
    ("batch-tokens-max", "max-num-batched-tokens"),
    ("waiting-max", "max-num-waiting-seqs"),
    ("engine-stall-timeout", "engine-stall-timeout-secs"),
    ("engine-key-file", "engine-api-key-file"),
    ("engine-events", "kv-events-endpoint"),
    ("engine-replay", "kv-events-replay-endpoint"),
    ("kv-mib", "kv-cache-memory-mib"),
    ("kv-host", "kv-host-size"),
    ("kv-disk", "kv-disk-dir"),
    ("shard-decisions", "max-shard-decisions-per-sec"),
    ("queue-max", "max-queued-requests"),
    ("queue-secs", "queue-timeout-secs"),
    ("queue-ahead-secs", "queue-reorder-window-secs"),
    ("planner-min", "planner-min-replicas"),
    ("planner-max", "planner-max-replicas"),
    ("planner-interval", "planner-interval-secs"),
    ("planner-hook-secs", "planner-hook-timeout-secs"),
    ("tool-parser", "tool-call-parser"),
    ("requests-max", "max-concurrent-requests"),
    ("connections-max", "max-connections"),
    ("http2-streams-max", "max-http2-streams"),
    ("header-size-max", "max-header-size"),
    ("body-size-max", "max-body-size"),
    ("json-values-max", "max-json-values"),
    ("messages-max", "max-messages"),
    ("tools-max", "max-tools"),
    ("prompts-max", "max-prompts"),
    ("choices-max", "max-choices"),
];

/// Converts a setting name or alias to its environment variable.
pub(super) fn env_var_name(name: &str) -> String {
    format!("STARLING_{}", name.to_uppercase().replace('-', "_"))
}

/// Looks up a setting by name or alias.
pub fn setting(name: &str) -> Option<&'static Setting> {
    SETTINGS
        .iter()
        .find(|setting| setting.names().any(|candidate| candidate == name))
}

/// Returns the setting that `text` most likely misspells, if any.
pub fn suggest(text: &str) -> Option<&'static str> {
    let normalized = text.to_lowercase().replace('_', "-");
    let candidates = similar(&normalized, SETTINGS.iter().flat_map(Setting::names));
    setting(candidates.first()?).map(|found| found.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_unique_and_documented() {
        let mut names: Vec<_> = SETTINGS.iter().map(|s| s.name).collect();
        assert!(
            SETTINGS
                .iter()
                .all(|s| !s.help.is_empty() && !s.rule.is_empty())
        );
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), SETTINGS.len());
    }

    #[test]
    fn suggests_only_close_matches() {
        assert_eq!(suggest("worker"), Some("workers"));
        assert_eq!(suggest("kv_mib"), Some("kv-cache-memory-mib"));
        assert_eq!(suggest("sevred-name"), Some("served-model-name"));
        assert_eq!(suggest("temperature"), None);
    }

    #[test]
    fn every_alias_resolves_to_its_setting() {
        for &(alias, name) in ALIASES {
            assert_eq!(setting(alias).map(|found| found.name), Some(name));
            assert!(
                SETTINGS.iter().all(|other| other.name != alias),
                "{alias} shadows a setting"
            );
        }
    }

    #[test]
    fn env_var_is_derived_from_name() {
        assert_eq!(
            setting("key-file").map(Setting::env_var),
            Some("STARLING_KEY_FILE".to_owned())
        );
    }
}
