//! Every setting of the gateway, with its unit and bounds.

use crate::limits::ConfigError;
use crate::limits::within;
use std::net::Ipv4Addr;
use std::net::SocketAddr;
use std::str::FromStr;
use std::time::Duration;

use hyper::header::HeaderName;
use serde::Deserialize;
use serde::Serialize;

use crate::Limits;
use crate::auth::api_keys;
use crate::auth::api_keys::ApiKeys;
use crate::postprocess::reasoning_parser::ReasoningFormat;
use crate::postprocess::tool_parsers::ToolFormat;

/// Settings of one gateway. [`GatewayConfig::validate`] checks the bounds.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatewayConfig {
    /// Where to listen. Port 0 takes a free one.
    pub http: SocketAddr,
    /// Bounds on what clients can consume.
    pub limits: Limits,
    /// Total timeout of a request in milliseconds; 0 for none. At most 86,400,000.
    pub request_ms_max: u64,
    /// Milliseconds that a request may wait for its first or next token. 100 to 86,400,000.
    pub stream_idle_ms_max: u64,
    /// Bytes of output buffered for slow readers, over all streams.
    pub stream_buffer_bytes_max: usize,
    /// Milliseconds that running requests get after a shutdown was asked for. At most 86,400,000.
    pub drain_ms_max: u64,
    /// Keys that a client may present as `Authorization: Bearer KEY`. Empty: no key is asked for. Each 8 to 512
    /// visible ASCII characters. Never written out again.
    #[serde(skip_serializing)]
    pub api_keys: ApiKeys,
    /// Header whose value keeps requests together, in lower case.
    pub session_header: String,
    /// What reads tool calls out of answers.
    pub tool_parser: ParserChoice<ToolFormat>,
    /// What parts thoughts from answers.
    pub reasoning_parser: ParserChoice<ReasoningFormat>,
}

/// Which parser reads a part of the answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ParserChoice<F> {
    /// The one that fits the model's chat template.
    #[default]
    Auto,
    /// No one: the part stays in the text.
    None,
    /// This one, whatever the model.
    #[serde(untagged)]
    Fixed(F),
}

impl<F> ParserChoice<F> {
    /// The parser for a model whose template calls for `auto`.
    #[must_use]
    pub fn resolve(self, auto: Option<F>) -> Option<F> {
        match self {
            Self::Auto => auto,
            Self::None => None,
            Self::Fixed(format) => Some(format),
        }
    }
}

impl<F: FromStr> FromStr for ParserChoice<F> {
    type Err = F::Err;

    fn from_str(text: &str) -> Result<Self, F::Err> {
        match text {
            "auto" => Ok(Self::Auto),
            "none" => Ok(Self::None),
            name => name.parse().map(Self::Fixed),
        }
    }
}


impl Default for GatewayConfig {
    fn default() -> Self {
        Self {
            http: SocketAddr::from((Ipv4Addr::LOCALHOST, 8000)),
            limits: Limits::default(),
            request_ms_max: 0,
            stream_idle_ms_max: 600_000,
            stream_buffer_bytes_max: 64 << 20,
            drain_ms_max: 30_000,
            api_keys: ApiKeys::default(),
            session_header: "x-session-id".to_owned(),
            tool_parser: ParserChoice::Auto,
            reasoning_parser: ParserChoice::Auto,
        }
    }
}

impl std::fmt::Debug for GatewayConfig {
    /// Keys are counted, never shown.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GatewayConfig")
            .field("http", &self.http)
            .field("limits", &self.limits)
            .field("request_ms_max", &self.request_ms_max)
            .field("stream_idle_ms_max", &self.stream_idle_ms_max)
            .field("stream_buffer_bytes_max", &self.stream_buffer_bytes_max)
            .field("drain_ms_max", &self.drain_ms_max)
            .field("api_keys", &self.api_keys.load().len())
            .field("session_header", &self.session_header)
            .field("tool_parser", &self.tool_parser)
            .field("reasoning_parser", &self.reasoning_parser)
            .finish()
    }
}

impl GatewayConfig {
    /// Checks every bound.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.limits.validate()?;
        within("request_ms_max", self.request_ms_max, 0, 86_400_000)?;
        within("stream_idle_ms_max", self.stream_idle_ms_max, 100, 86_400_000)?;
        within("drain_ms_max", self.drain_ms_max, 0, 86_400_000)?;
        if HeaderName::from_lowercase(self.session_header.as_bytes()).is_err() {
            let rule = "the name of a header in lower case".to_owned();
            return Err(ConfigError { field: "session_header", rule });
        }
        api_keys::validate(&self.api_keys.load())
    }

    /// The total timeout of a request, if one is set.
    #[must_use]
    pub fn request_max(&self) -> Option<Duration> {
        (self.request_ms_max > 0).then(|| Duration::from_millis(self.request_ms_max))
    }

    /// Time for running requests after a shutdown was asked for.
    #[must_use]
    pub fn drain_max(&self) -> Duration {
        Duration::from_millis(self.drain_ms_max)
    }
}


#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_out_of_bounds_is_named() {
        assert_eq!(GatewayConfig::default().validate(), Ok(()));
        let error =
            GatewayConfig { limits: Limits { requests_max: 0, ..Limits::default() }, ..GatewayConfig::default() }
                .validate()
                .expect_err("no permits");
        assert_eq!(error.to_string(), "gateway.requests_max: 0 is not within 1 to 1000000");
        let keyed = GatewayConfig { api_keys: vec!["secret-key".into()].into(), ..GatewayConfig::default() };
        assert!(keyed.validate().is_ok() && !format!("{keyed:?}").contains("secret"));
    }
}
