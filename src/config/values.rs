//! The types of setting values that no other crate defines.

use std::net::SocketAddr;

use itertools::Itertools;
use starling_backend_remote::{SERVERS, ServerKind, ServerUrl};
use starling_ids::ModelId;
use starling_protocol::aliases::{MAX_ALIASES_BYTES, ModelAliases};

/// The backend that runs the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    /// The in-process CPU backend.
    Embedded,
    /// A mock engine that produces synthetic output with modeled step latency.
    Simulated,
    /// An external inference server, such as vLLM.
    Remote(ServerKind),
    /// An external inference server whose kind is detected at startup.
    Auto,
}

impl EngineKind {
    /// Returns the values of `--engine`.
    pub fn choices() -> impl Iterator<Item = Self> {
        let servers = SERVERS.iter().copied().map(Self::Remote);
        [Self::Embedded, Self::Simulated].into_iter().chain(servers)
    }

    /// Returns the name used in `--engine` and in status reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Embedded => "embedded",
            Self::Simulated => "simulated",
            Self::Remote(kind) => kind.name(),
            Self::Auto => "auto",
        }
    }

    /// Returns the kind of server, unless it must be detected or the engine runs in this process.
    pub(crate) fn server_kind(self) -> Option<ServerKind> {
        match self {
            Self::Remote(kind) => Some(kind),
            Self::Embedded | Self::Simulated | Self::Auto => None,
        }
    }
}

/// One item of `--engine-url`.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum ServerSource {
    /// One server.
    #[display("{_0}")]
    Url(ServerUrl),
    /// One server at each address of the URL's host name.
    #[display("dns+{_0}")]
    Dns(ServerUrl),
}

impl ServerSource {
    /// Returns the URL without `dns+`.
    pub fn url(&self) -> &ServerUrl {
        let (Self::Url(url) | Self::Dns(url)) = self;
        url
    }

    /// Parses comma-separated items, and drops repeated ones. A single URL's path may have a comma.
    pub(crate) fn parse_list(text: &str) -> Option<Vec<Self>> {
        let items = text.split(',').map(str::trim).filter(|it| !it.is_empty());
        let sources: Option<Vec<_>> = items.map(Self::parse).collect();

        let is_single = text.matches("://").count() == 1
            && !text.split('/').take(3).any(|part| part.contains(','));
        let single = || Some(vec![Self::parse(text.trim()).filter(|_| is_single)?]);
        let sources = sources.or_else(single)?.into_iter();
        Some(sources.unique_by(Self::to_string).collect())
    }

    fn parse(text: &str) -> Option<Self> {
        let Some(rest) = text.strip_prefix("dns+") else {
            return text.parse().ok().map(Self::Url);
        };
        let url: ServerUrl = rest.parse().ok()?;
        url.host_name().map(|_| Self::Dns(url))
    }
}

/// The value of `--served-model-name`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedNames {
    /// The name that identifies the model in the cluster and in metrics.
    pub name: ModelId,
    /// The other names.
    pub aliases: ModelAliases,
}

impl ServedNames {
    pub(super) fn rule() -> String {
        format!(
            "comma-separated names of {}; only an alias may contain `*`, at its end, and the aliases \
             may have {MAX_ALIASES_BYTES} bytes in total",
            ModelId::rule()
        )
    }

    pub(super) fn parse(text: &str) -> Option<Self> {
        let mut names = text.split(',');
        let name = names.next().filter(|name| !name.contains('*'))?;
        let mut aliases = ModelAliases::default();
        names
            .try_for_each(|alias| aliases.insert(alias.trim()))
            .ok()?;
        Some(Self {
            name: ModelId::new(name).ok()?,
            aliases,
        })
    }
}

/// The value of `--http`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HttpListener {
    /// The node serves no HTTP.
    Disabled,
    /// The node listens on this address.
    At(SocketAddr),
}

/// The components that a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct NodeRoles {
    /// Runs inference engines.
    pub worker: bool,
    /// Routes requests to workers and indexes their KV caches.
    pub router: bool,
    /// Serves the OpenAI API.
    pub gateway: bool,
}

impl NodeRoles {
    /// Returns the names of the enabled roles, sorted.
    pub fn names(self) -> Vec<String> {
        let all = [
            (self.gateway, "gateway"),
            (self.router, "router"),
            (self.worker, "worker"),
        ];
        all.into_iter()
            .filter(|(enabled, _)| *enabled)
            .map(|(_, name)| name.to_owned())
            .collect()
    }
}

/// Log output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_urls_are_normalized_and_listed_once() {
        let parse = |text| ServerSource::parse_list(text).map(|it| it.iter().join(" "));
        for (text, expected) in [
            ("http://A:80/, http://a,", "http://a:80"),
            ("http://a,dns+https://a", "http://a:80 dns+https://a:443"),
            ("unix:///a,b", "unix:///a,b"),
            ("http://a:1/b,c", "http://a:1/b,c"),
        ] {
            assert_eq!(parse(text).as_deref(), Some(expected));
        }
        for text in [
            "http://a,b",
            "http://a:1/b,ftp://c",
            "dns+http://192.0.2.1:1",
            "dns+unix:///a",
            "dns+a:1",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn first_served_name_is_the_model_and_the_others_are_aliases() {
        let names = ServedNames::parse("my model,b, claude-*").unwrap();
        assert_eq!(names.name.as_str(), "my model");
        assert_eq!(Vec::from_iter(names.aliases.iter()), ["b", "claude-*"]);
        for text in ["", "claude-*", "a,,b", "a,*b"] {
            assert_eq!(ServedNames::parse(text), None, "{text}");
        }
    }
}
