//! Gateway configuration.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use starling_batches::Batches;
use starling_records::Recorder;

use crate::Limits;
use crate::admit::auth::allowlist::{AllowedHost, AllowedOrigin};
use crate::admit::auth::api_keys::ApiKeys;
use crate::chat::parse::parser_choice::ParserChoice;
use crate::chat::parse::reasoning_parser::ReasoningFormat;
use crate::chat::parse::tool_parsers::ToolFormat;

/// Settings of one gateway. The node's settings table checks their bounds.
#[derive(derive_more::Debug, Clone)]
pub struct GatewayConfig {
    /// Listen address. Port 0 selects a free port.
    pub http: SocketAddr,
    /// Serves HTTPS instead of HTTP. The files are reloaded when they change.
    pub tls: Option<TlsFiles>,
    /// Bounds on what clients can consume.
    pub limits: Limits,
    /// Total timeout of a request.
    pub request_timeout: Option<Duration>,
    /// Time that a request may wait for its first or next token.
    pub stream_idle_timeout: Duration,
    /// Whether completion responses include a `metrics` object with their timing.
    pub per_request_metrics: bool,
    /// Whether to log one line per API request.
    pub access_log: bool,
    /// Receives the record of each API request.
    #[debug(skip)]
    pub recorder: Option<Arc<Recorder>>,
    /// The cluster's files and batches. This gateway runs the lines of those that its node hosts.
    pub batches: Option<Batches>,
    /// Bytes of output buffered for slow readers, over all streams.
    pub max_stream_buffer_bytes: usize,
    /// Bytes for the tokens of recent prompts, over all models.
    pub tokenization_cache_bytes: usize,
    /// Grace period for in-flight requests at shutdown.
    pub drain_timeout: Duration,
    /// Accepted bearer tokens. A set that is created empty disables authentication.
    #[debug("{}", api_keys.load().len())]
    pub api_keys: ApiKeys,
    /// Web origins that may call the gateway, in addition to loopback origins.
    pub allowed_origins: Vec<AllowedOrigin>,
    /// Accepted `Host` names, in addition to `localhost` and IP addresses. If empty, only a
    /// loopback listener without API keys checks `Host`.
    pub allowed_hosts: Vec<AllowedHost>,
    /// Hosts that media URLs may name although they are loopback, link-local or private.
    pub allowed_media_hosts: Vec<AllowedHost>,
    /// Lowercase name of the session affinity header.
    pub session_header: String,
    /// Tool call parser for models whose workers select none.
    pub tool_parser: ParserChoice<ToolFormat>,
    /// Reasoning parser for models whose workers select none.
    pub reasoning_parser: ParserChoice<ReasoningFormat>,
}

/// The PEM files of an HTTPS listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain, leaf first.
    pub cert_file: PathBuf,
    /// The leaf's unencrypted private key, in PKCS #8, PKCS #1 or SEC1 format.
    pub key_file: PathBuf,
}

impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            http: SocketAddr::from((Ipv4Addr::LOCALHOST, 8000)),
            tls: None,
            limits: Limits::default(),
            request_timeout: None,
            stream_idle_timeout: Duration::from_secs(600),
            per_request_metrics: false,
            access_log: false,
            recorder: None,
            batches: None,
            max_stream_buffer_bytes: 64 << 20,
            tokenization_cache_bytes: 64 << 20,
            drain_timeout: Duration::from_secs(600),
            api_keys: ApiKeys::default(),
            allowed_origins: Vec::new(),
            allowed_hosts: Vec::new(),
            allowed_media_hosts: Vec::new(),
            session_header: "x-session-id".to_owned(),
            tool_parser: ParserChoice::Auto,
            reasoning_parser: ParserChoice::Auto,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_api_keys() {
        let keyed = GatewayConfig {
            api_keys: vec!["secret-key".into()].into(),
            ..GatewayConfig::default()
        };
        assert!(!format!("{keyed:?}").contains("secret"));
    }
}
