//! Gateway configuration.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use hyper::header::HeaderName;
use serde::{Deserialize, Serialize};

use crate::Limits;
use crate::auth::allowlist::{AllowedHost, AllowedOrigin};
use crate::auth::api_keys;
use crate::auth::api_keys::ApiKeys;
use crate::limits::{ConfigError, check_range};
use crate::parser_choice::ParserChoice;
use crate::postprocess::reasoning_parser::ReasoningFormat;
use crate::postprocess::tool_parsers::ToolFormat;

/// Settings of one gateway. [`GatewayConfig::validate`] checks the bounds.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// Listen address. Port 0 selects a free port.
    pub http: SocketAddr,
    /// Serves HTTPS instead of HTTP. The files are reloaded when they change.
    pub tls: Option<TlsFiles>,
    /// Bounds on what clients can consume.
    pub limits: Limits,
    /// Total timeout of a request in milliseconds; 0 for none. At most 86,400,000.
    pub request_timeout_ms: u64,
    /// Milliseconds that a request may wait for its first or next token. 100 to 86,400,000.
    pub stream_idle_timeout_ms: u64,
    /// Whether completion responses include a `metrics` object with their timing.
    pub per_request_metrics: bool,
    /// Whether to log one line per API request.
    pub access_log: bool,
    /// Bytes of output buffered for slow readers, over all streams.
    pub max_stream_buffer_bytes: usize,
    /// Grace period for in-flight requests at shutdown, in milliseconds. At most 86,400,000.
    pub drain_timeout_ms: u64,
    /// Accepted bearer tokens. An empty set disables authentication. Never serialized.
    #[serde(skip_serializing)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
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
            request_timeout_ms: 0,
            stream_idle_timeout_ms: 600_000,
            per_request_metrics: false,
            access_log: false,
            max_stream_buffer_bytes: 64 << 20,
            drain_timeout_ms: 600_000,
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

impl GatewayConfig {
    pub(crate) fn stream_idle_timeout(&self) -> Duration {
        Duration::from_millis(self.stream_idle_timeout_ms)
    }

    /// Checks every bound.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.limits.validate()?;
        let idle_timeout_ms = self.stream_idle_timeout_ms;
        check_range("request_timeout_ms", self.request_timeout_ms, 0, 86_400_000)?;
        check_range("stream_idle_timeout_ms", idle_timeout_ms, 100, 86_400_000)?;
        check_range("drain_timeout_ms", self.drain_timeout_ms, 0, 86_400_000)?;
        if HeaderName::from_lowercase(self.session_header.as_bytes()).is_err() {
            return Err(ConfigError {
                field: "session_header",
                rule: "must be a lowercase header name".to_owned(),
            });
        }
        api_keys::validate(&self.api_keys.load())
    }

    /// The total timeout of a request, if one is set.
    pub fn request_timeout(&self) -> Option<Duration> {
        (self.request_timeout_ms > 0).then(|| Duration::from_millis(self.request_timeout_ms))
    }

    /// The grace period for in-flight requests at shutdown.
    pub fn drain_timeout(&self) -> Duration {
        Duration::from_millis(self.drain_timeout_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validation_error_names_the_setting() {
        assert_eq!(GatewayConfig::default().validate(), Ok(()));
        let error = GatewayConfig {
            limits: Limits {
                max_requests: 0,
                ..Limits::default()
            },
            ..GatewayConfig::default()
        }
        .validate()
        .expect_err("max_requests of 0 should be rejected");
        assert_eq!(
            error.to_string(),
            "gateway.max_requests: must be between 1 and 1000000, not 0"
        );
        let keyed = GatewayConfig {
            api_keys: vec!["secret-key".into()].into(),
            ..GatewayConfig::default()
        };
        assert!(keyed.validate().is_ok() && !format!("{keyed:?}").contains("secret"));
    }
}
