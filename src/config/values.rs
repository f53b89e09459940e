//! The types of setting values that no other crate defines.

use std::net::SocketAddr;
use std::path::PathBuf;

use starling_backend_remote::EngineProtocol;
use starling_hub::HubModel;
use starling_ids::ModelId;
use starling_protocol::aliases::{MAX_ALIASES_BYTES, ModelAliases};
use starling_protocol::disagg::WorkerRole;

/// The backend that runs the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineKind {
    /// The in-process CPU backend.
    Embedded,
    /// A mock engine that produces synthetic output with modeled step latency.
    Simulated,
    /// An external inference server, such as vLLM, reached through the given protocol.
    Remote(EngineProtocol),
    /// An external inference server whose protocol is detected at startup.
    Auto,
}

/// The location of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelSource {
    /// A local GGUF file or model directory.
    Path(PathBuf),
    /// A Hugging Face Hub repository.
    Hub(HubModel),
}

impl ModelSource {
    /// Treats `text` as a path if it exists, ends in `.gguf` or is not a valid Hub model ID.
    pub fn resolve(text: &str) -> Self {
        let path = PathBuf::from(text);
        let is_gguf = path.extension() == Some("gguf".as_ref());
        match text.parse() {
            Ok(model) if !path.exists() && !is_gguf => Self::Hub(model),
            _ => Self::Path(path),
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

/// Whether a vLLM or SGLang server that the node starts loads Starling's KV connector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectorMode {
    /// Load the connector if the engine's interpreter can find it.
    Auto,
    /// Load the connector without looking for it first.
    On,
    /// Do not load the connector.
    Off,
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

/// The kinds of Kubernetes workload that the planner scales.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub enum WorkloadKind {
    /// A replica is a pod.
    Deployment,
    /// A replica is an engine group, whose leader pod runs the worker.
    LeaderWorkerSet,
}

/// A Kubernetes workload whose replicas each run one worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeploymentTarget {
    /// Kind of the workload.
    pub kind: WorkloadKind,
    /// Name of the workload.
    pub name: String,
    /// Role in which its workers start.
    pub role: WorkerRole,
    /// Model that its workers serve.
    pub model: ModelId,
}

impl DeploymentTarget {
    /// Parses `[lws/]NAME[:ROLE]=MODEL`. The model comes last because it may contain `:`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (deployment, model) = text.split_once('=')?;
        let (name, role) = deployment.split_once(':').unwrap_or((deployment, "both"));
        let (kind, name) = match name.strip_prefix("lws/") {
            Some(name) => (WorkloadKind::LeaderWorkerSet, name),
            None => (WorkloadKind::Deployment, name),
        };
        let is_valid = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.');
        if name.is_empty() || !name.bytes().all(is_valid) {
            return None;
        }
        Some(Self {
            kind,
            name: name.to_owned(),
            role: role.parse().ok()?,
            model: ModelId::new(model).ok()?,
        })
    }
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

    #[test]
    fn deployment_target_has_an_optional_role_and_any_model_name() {
        let parse = |text| {
            DeploymentTarget::parse(text)
                .map(|target| format!("{} {} {}", target.name, target.role, target.model))
        };
        assert_eq!(parse("pool=org/m:8b").unwrap(), "pool both org/m:8b");
        assert_eq!(parse("p-1:prefill=m").unwrap(), "p-1 prefill m");
        let set = DeploymentTarget::parse("lws/pool:decode=m").unwrap();
        assert_eq!(
            (set.kind, &*set.name),
            (WorkloadKind::LeaderWorkerSet, "pool")
        );
        for text in ["pool", "=m", "pool=", "pool:encode=m", "../pods=m"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
