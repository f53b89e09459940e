//! The types of setting values that no other crate defines.

use std::net::SocketAddr;

use starling_backend_remote::{SERVERS, ServerKind};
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
    fn first_served_name_is_the_model_and_the_others_are_aliases() {
        let names = ServedNames::parse("my model,b, claude-*").unwrap();
        assert_eq!(names.name.as_str(), "my model");
        assert_eq!(Vec::from_iter(names.aliases.iter()), ["b", "claude-*"]);
        for text in ["", "claude-*", "a,,b", "a,*b"] {
            assert_eq!(ServedNames::parse(text), None, "{text}");
        }
    }
}
