//! Resource limits of a gateway. `docs/reference/limits.md` describes how they interact.

pub(crate) mod tenant_capacity;

use std::time::Duration;

/// Bounds the text in a body that is sized for media. Tokenizing takes about 50 times as much memory.
pub(crate) const MAX_TEXT_BYTES: usize = 8 << 20;

/// Bounds on the connections, memory and CPU time that clients can consume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Maximum completion requests in flight.
    pub max_requests: usize,
    /// Maximum requests held for models that are scaled to zero.
    pub max_cold_start_requests: usize,
    /// Maximum wait for a worker, counted from the request's arrival.
    pub queue_timeout: Duration,
    /// Maximum connections with a completion request in flight. Idle connections are evicted above
    /// this number.
    pub max_connections: usize,
    /// Maximum concurrent streams per HTTP/2 connection.
    pub max_http2_streams: u32,
    /// Maximum size of a request's headers in bytes. Also the size of an HTTP/1 connection's read
    /// buffer.
    pub max_header_size: usize,
    /// Maximum size of a request body in bytes.
    pub max_body_size: usize,
    /// Bytes that all requests in flight may hold in bodies, prompts and buffered responses.
    pub request_memory: usize,
    /// Bytes of responses stored for the Responses API; 0 disables the store.
    pub response_store_size: usize,
    /// Time for which a response is stored.
    pub response_store_ttl: Duration,
    /// Caps one tenant's requests, connections and memory at this percentage of what other tenants
    /// are not using. Ignored with a single tenant.
    pub tenant_share_percent: usize,
    /// Percentage of a model's total `max_num_seqs` that one tenant may occupy. Ignored with a
    /// single tenant.
    pub tenant_slots_percent: u8,
    /// Threads that render and tokenize requests and parse large ones; 0 means one per core, and at least
    /// two.
    pub tokenizer_threads: usize,
    /// Instruction budget (MiniJinja fuel) per chat template rendering: one unit per instruction or
    /// per 64 bytes processed.
    pub template_fuel: u64,
    /// Time from accepting a connection to the end of its first request's headers.
    pub header_timeout: Duration,
    /// Time from the end of a response to the end of the next request's headers.
    pub connection_idle_timeout: Duration,
    /// Time to receive a request body. Each MiB received adds a second.
    pub body_timeout: Duration,
    /// Time that a client may go without accepting any pending response data.
    pub write_timeout: Duration,
    /// Idle time after which an SSE stream gets a keep-alive.
    pub sse_keep_alive: Duration,
    /// Bounds on the contents of a request body.
    pub request: RequestLimits,
}

/// Bounds on the contents of one request body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestLimits {
    /// Maximum JSON array elements and object members, not counting the token IDs of `prompt`.
    pub max_json_values: usize,
    /// Maximum entries in `messages`.
    pub max_messages: usize,
    /// Maximum entries in `tools`.
    pub max_tools: usize,
    /// Maximum prompts per completion request.
    pub max_prompts: usize,
    /// Maximum total choices (prompts × `n`) per completion request.
    pub max_choices: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_requests: 4096,
            max_cold_start_requests: 256,
            queue_timeout: Duration::from_secs(300),
            max_connections: 8192,
            max_http2_streams: 256,
            max_header_size: 16 << 10,
            max_body_size: 64 << 20,
            request_memory: 1 << 30,
            response_store_size: 256 << 20,
            response_store_ttl: Duration::from_secs(24 * 3_600),
            tenant_share_percent: 50,
            tenant_slots_percent: 90,
            tokenizer_threads: 0,
            template_fuel: 5_000_000,
            header_timeout: Duration::from_secs(30),
            // Longer than the 60 s of common load balancers, so that the load balancer closes
            // first.
            connection_idle_timeout: Duration::from_secs(75),
            body_timeout: Duration::from_secs(30),
            write_timeout: Duration::from_secs(30),
            sse_keep_alive: Duration::from_secs(15),
            request: RequestLimits::default(),
        }
    }
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self {
            max_json_values: 65_536,
            max_messages: 4096,
            max_tools: 1024,
            max_prompts: 128,
            max_choices: 256,
        }
    }
}

/// The most urgent priority value.
pub const MIN_PRIORITY: i32 = -100;

/// The least urgent priority value.
pub const MAX_PRIORITY: i32 = 100;
