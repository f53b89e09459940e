//! Access log and trace export settings, including the standard `OTEL_*` variables.

use reqwest::Url;

use super::parse::SettingsParser;
use super::{ConfigError, env_var};

const ENDPOINT_SETTING: &str = "otlp-traces-endpoint";
const ENDPOINT_VARIABLES: [&str; 2] = [
    "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
    "OTEL_EXPORTER_OTLP_ENDPOINT",
];

/// Where spans are exported.
#[derive(derive_more::Debug, Clone, PartialEq, Eq)]
pub enum TraceEndpoint {
    /// The URL from `--otlp-traces-endpoint`, which may contain credentials.
    Url(#[debug(skip)] String),
    /// The URL in the `OTEL_EXPORTER_OTLP_*` variables.
    Environment,
}

/// What a node reports about individual requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TelemetryOptions {
    /// Whether the gateway logs one line per API request.
    pub access_log: bool,
    /// `None` disables tracing.
    pub trace_endpoint: Option<TraceEndpoint>,
}

impl TelemetryOptions {
    pub(super) fn parse(parser: &SettingsParser<'_>) -> Result<Self, ConfigError> {
        let url = parser.parse_optional(ENDPOINT_SETTING)?;
        let url = url.map(|url| traces_url(url).ok_or_else(|| parser.invalid(ENDPOINT_SETTING)));
        Ok(Self {
            access_log: parser.switch("access-log")?,
            trace_endpoint: select_endpoint(url.transpose()?, env_var),
        })
    }
}

/// Checks the scheme, and adds the default OTLP/HTTP path to a URL that has none.
fn traces_url(mut url: Url) -> Option<String> {
    if url.path() == "/" {
        url.set_path("/v1/traces");
    }
    matches!(url.scheme(), "http" | "https").then(|| url.into())
}

fn select_endpoint(
    url: Option<String>,
    env: impl Fn(&str) -> Option<String>,
) -> Option<TraceEndpoint> {
    let equals = |name, value| env(name).is_some_and(|text| text.eq_ignore_ascii_case(value));
    if equals("OTEL_SDK_DISABLED", "true") || equals("OTEL_TRACES_EXPORTER", "none") {
        return None;
    }
    let is_set = |name| env(name).is_some_and(|text| !text.is_empty());
    let from_environment = ENDPOINT_VARIABLES.into_iter().any(is_set);
    url.map(TraceEndpoint::Url)
        .or(from_environment.then_some(TraceEndpoint::Environment))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_gets_the_default_path_and_must_be_http() {
        let resolve = |text: &str| traces_url(text.parse().unwrap());
        assert_eq!(
            resolve("http://otel:4318").unwrap(),
            "http://otel:4318/v1/traces"
        );
        assert_eq!(
            resolve("https://otel/custom").unwrap(),
            "https://otel/custom"
        );
        assert_eq!(resolve("grpc://otel:4317"), None);
        assert_eq!(resolve("otel:4318"), None);
    }

    #[test]
    fn standard_variables_enable_and_disable_tracing() {
        let select = |url: Option<&str>, variable: &str, value: &str| {
            let env = |name: &str| (name == variable).then(|| value.to_owned());
            select_endpoint(url.map(str::to_owned), env)
        };
        for variable in ENDPOINT_VARIABLES {
            assert_eq!(select(None, variable, ""), None);
            assert_eq!(
                select(None, variable, "http://a"),
                Some(TraceEndpoint::Environment)
            );
            assert_eq!(
                select(Some("http://b"), variable, "http://a"),
                Some(TraceEndpoint::Url("http://b".to_owned()))
            );
        }
        assert_eq!(select(Some("http://b"), "OTEL_SDK_DISABLED", "TRUE"), None);
        assert_eq!(
            select(Some("http://b"), "OTEL_TRACES_EXPORTER", "none"),
            None
        );
    }
}
