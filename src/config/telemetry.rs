//! Selects the trace endpoint from its setting and the standard `OTEL_*` variables.

use reqwest::Url;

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

impl TraceEndpoint {
    /// Checks the scheme, and adds the default OTLP/HTTP path to a URL that has none.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut url = Url::parse(text.trim()).ok()?;
        if url.path() == "/" {
            url.set_path("/v1/traces");
        }
        matches!(url.scheme(), "http" | "https").then(|| Self::Url(url.into()))
    }
}

pub(super) fn select_endpoint(
    url: Option<TraceEndpoint>,
    env: impl Fn(&str) -> Option<String>,
) -> Option<TraceEndpoint> {
    let equals = |name, value| env(name).is_some_and(|text| text.eq_ignore_ascii_case(value));
    if equals("OTEL_SDK_DISABLED", "true") || equals("OTEL_TRACES_EXPORTER", "none") {
        return None;
    }

    let is_set = |name| env(name).is_some_and(|text| !text.is_empty());
    let from_environment = ENDPOINT_VARIABLES.into_iter().any(is_set);
    url.or(from_environment.then_some(TraceEndpoint::Environment))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_gets_the_default_path_and_must_be_http() {
        let resolve = |text: &str| match TraceEndpoint::parse(text)? {
            TraceEndpoint::Url(url) => Some(url),
            TraceEndpoint::Environment => None,
        };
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
            select_endpoint(url.map(|url| TraceEndpoint::Url(url.to_owned())), env)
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
