//! Formats the startup banner and the machine-readable `ready` line.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use serde_json::json;
use starling_engine::LoadedModel;
use starling_ids::NodeId;
use starling_protocol::pass_through::ProcessingMode;

use crate::config::{Config, EngineKind, ModelSource, NodeRoles};

/// The request that the banner suggests, which must be one that the node's model accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ExampleRequest {
    /// For a model with a chat template.
    Chat,
    /// For any other model that is known to generate text from text.
    Completion,
    /// For an embedding or speech model, and for a node without workers.
    #[default]
    ListModels,
}

impl ExampleRequest {
    pub(super) fn for_model(model: &dyn LoadedModel) -> Self {
        let processing = model.card().processing;
        if processing != ProcessingMode::Pooling && model.bundle().chat_template.is_some() {
            Self::Chat
        } else if processing.has_tokenizer() {
            Self::Completion
        } else {
            Self::ListModels
        }
    }
}

/// Returns the flags with which `starling join` serves the same model as this node, or `None` for
/// a remote engine. A second server needs its own GPU and port, which only the user knows.
pub(super) fn worker_flags(config: &Config, served_name: Option<&str>) -> Option<Vec<String>> {
    if config.remote_engine.is_some() {
        return None;
    }

    let engine = (config.engine != EngineKind::Embedded).then(|| config.engine.name().to_owned());
    let model = config.model.as_ref().map(|model| match model {
        ModelSource::Hub(model) => model.to_string(),
        ModelSource::Path(path) => display_absolute(path),
    });
    let served_name = config.served_model_name.as_ref().and(served_name);

    let flags = [
        ("--engine", engine),
        ("--model", model),
        ("--served-model-name", served_name.map(str::to_owned)),
    ];
    let given = flags
        .into_iter()
        .filter_map(|(flag, value)| Some([flag.to_owned(), value?]));
    Some(given.flatten().collect())
}

/// Formats a path for a command that may run in another directory.
pub(super) fn display_absolute(path: &Path) -> String {
    let absolute = std::path::absolute(path);
    absolute.as_deref().unwrap_or(path).display().to_string()
}

/// Description of a node that has finished starting.
#[derive(Debug, Clone)]
pub struct StartupSummary {
    /// The node's name.
    pub name: NodeId,
    /// Advertised cluster address.
    pub address: SocketAddr,
    /// HTTP listen address, if any.
    pub http: Option<SocketAddr>,
    /// The certificate, if the HTTP listener serves HTTPS.
    pub tls_cert_file: Option<PathBuf>,
    /// Whether requests need an API key.
    pub uses_api_keys: bool,
    /// Enabled components.
    pub roles: NodeRoles,
    /// Served model name, if the node has workers.
    pub model: Option<String>,
    /// Number of workers.
    pub workers: u16,
    /// The request that the banner suggests.
    pub example: ExampleRequest,
    /// The flags that give another worker the same model. `None` for a remote engine.
    pub worker_flags: Option<Vec<String>>,
    /// The data directory, if other commands need `--data-dir` to find this node.
    pub data_dir: Option<String>,
    /// Whether KV blocks may cross the network in plaintext.
    pub allow_unencrypted_kv: bool,
    /// `argv[0]`, used in suggested commands.
    pub executable: String,
    /// Display path of the cluster key file.
    pub key_file: String,
    /// Whether a local `starling join` finds the key without `--key-file`.
    pub key_is_default: bool,
}

impl StartupSummary {
    /// Formats `ready name=… node=… http=… model=… workers=…`, with `-` for absent values.
    ///
    /// A model name that contains spaces or quotes is written as a JSON string.
    pub fn ready_line(&self) -> String {
        let http = self
            .http
            .map_or_else(|| "-".to_owned(), |http| http.to_string());
        let model = self.model.as_deref().unwrap_or("-");
        let quoted = model
            .contains([' ', '"'])
            .then(|| serde_json::Value::from(model).to_string());
        let model = quoted.as_deref().unwrap_or(model);
        format!(
            "ready name={} node={} http={http} model={model} workers={}",
            self.name, self.address, self.workers
        )
    }

    /// Formats the human-readable banner with suggested commands.
    pub fn banner(&self) -> String {
        let version = env!("CARGO_PKG_VERSION");
        let mut lines = vec![format!("starling {version} · node {}", self.name)];
        lines.push(format!("  roles     {}", self.components().join(", ")));
        if let Some(model) = &self.model {
            lines.push(format!("  model     {model}"));
        }
        lines.push(format!(
            "  cluster   {}   key {}",
            self.address, self.key_file
        ));
        if self.allow_unencrypted_kv {
            lines.push("  KV        unencrypted transports are allowed".to_owned());
        }

        if let (Some(http), true) = (self.http, self.roles.gateway) {
            let scheme = self.tls_cert_file.as_ref().map_or("http", |_| "https");
            let base = format!("{scheme}://{}", connect_address(http));
            lines.push(format!(
                "  API       {base}/v1   (OpenAI), metrics at {base}/metrics"
            ));
            lines.push(format!("  dashboard {base}/ui"));
            lines.extend(self.request_examples(&base));
        }
        lines.push(self.join_example());

        lines.join("\n")
    }

    fn components(&self) -> Vec<String> {
        let mut components = Vec::new();
        if self.roles.gateway {
            components.push("gateway".to_owned());
        }
        if self.roles.router {
            components.push("router".to_owned());
        }
        match self.workers {
            0 => {}
            1 => components.push("1 worker".to_owned()),
            n => components.push(format!("{n} workers")),
        }
        components
    }

    fn request_examples(&self, base: &str) -> Vec<String> {
        let mut commands = Vec::new();
        // curl rejects a certificate that does not name the listen address; `chat` pins it.
        if self.tls_cert_file.is_none() {
            commands.push(self.curl_example(base));
        }
        if self.example == ExampleRequest::Chat {
            let mut words = vec!["chat"];
            words.extend(self.data_dir.iter().flat_map(|dir| ["--data-dir", dir]));
            commands.push(format!("  {}", self.command(words)));
        }

        let heading = if self.uses_api_keys {
            "\nTry it, with your API key exported as STARLING_API_KEY:"
        } else {
            "\nTry it:"
        };
        if !commands.is_empty() {
            commands.insert(0, heading.to_owned());
        }
        commands
    }

    fn curl_example(&self, base: &str) -> String {
        let authorization = if self.uses_api_keys {
            r#" -H "authorization: Bearer $STARLING_API_KEY""#
        } else {
            ""
        };
        let (route, mut body) = match self.example {
            ExampleRequest::Chat => (
                "chat/completions",
                json!({"messages": [{"role": "user", "content": "Why is the sky blue?"}]}),
            ),
            ExampleRequest::Completion => ("completions", json!({"prompt": "The sky is"})),
            ExampleRequest::ListModels => return format!("  curl {base}/v1/models{authorization}"),
        };
        body["model"] = json!(self.model);
        body["max_tokens"] = json!(64);

        // Single quotes keep the JSON readable, where `shlex` would escape each double quote.
        let body = body.to_string().replace('\'', "'\\''");
        format!(
            "  curl {base}/v1/{route}{authorization} -H 'content-type: application/json' -d '{body}'"
        )
    }

    fn join_example(&self) -> String {
        let address = self.address.to_string();
        let mut words = vec!["join", &address];
        if !self.key_is_default {
            words.extend(["--key-file", &self.key_file]);
        }

        match &self.worker_flags {
            Some(flags) => {
                words.extend(flags.iter().map(String::as_str));
                format!("\nAdd a worker:\n  {}\n", self.command(words))
            }
            None => format!(
                "\nTo add a worker, put `{} --` before another engine's command.\n",
                self.command(words)
            ),
        }
    }

    /// Formats a subcommand for a POSIX shell.
    fn command(&self, arguments: Vec<&str>) -> String {
        // Only a NUL cannot be quoted, and no argument of a process has one.
        let quote = |word| shlex::try_quote(word).unwrap_or_default();
        let words = std::iter::once(self.executable.as_str()).chain(arguments);
        words.map(quote).join(" ")
    }
}

/// Replaces an unspecified listen address with loopback.
fn connect_address(mut address: SocketAddr) -> SocketAddr {
    match &mut address {
        SocketAddr::V4(v4) if v4.ip().is_unspecified() => v4.set_ip(Ipv4Addr::LOCALHOST),
        SocketAddr::V6(v6) if v6.ip().is_unspecified() => v6.set_ip(Ipv6Addr::LOCALHOST),
        _ => {}
    }
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(model: Option<&str>) -> StartupSummary {
        StartupSummary {
            name: NodeId::new("one").unwrap(),
            address: "127.0.0.1:7400".parse().unwrap(),
            http: Some("0.0.0.0:8000".parse().unwrap()),
            tls_cert_file: None,
            uses_api_keys: false,
            roles: NodeRoles {
                worker: true,
                router: true,
                gateway: true,
            },
            model: model.map(str::to_owned),
            workers: 2,
            example: ExampleRequest::Chat,
            worker_flags: Some(Vec::new()),
            data_dir: None,
            allow_unencrypted_kv: false,
            executable: "target/release/starling".into(),
            key_file: "/k".into(),
            key_is_default: false,
        }
    }

    #[test]
    fn ready_line_format_is_stable() {
        let line = summary(Some("SmolLM2")).ready_line();
        assert_eq!(
            line,
            "ready name=one node=127.0.0.1:7400 http=0.0.0.0:8000 model=SmolLM2 workers=2"
        );
        assert!(
            summary(Some("a \"b"))
                .ready_line()
                .contains("model=\"a \\\"b\" workers")
        );
        assert!(summary(None).ready_line().contains("model=- "));
    }

    #[test]
    fn curl_example_is_shell_escaped() {
        let banner = summary(Some("it's")).banner();
        assert!(
            banner.contains("http://127.0.0.1:8000/v1/chat/completions"),
            "{banner}"
        );
        assert!(banner.contains("it'\\''s"), "{banner}");
        assert!(
            banner.contains("target/release/starling join 127.0.0.1:7400 --key-file /k"),
            "{banner}"
        );
    }

    #[test]
    fn examples_send_an_api_key_only_if_the_cluster_needs_one() {
        let mut summary = summary(None);
        assert!(!summary.banner().contains("STARLING_API_KEY"));

        summary.uses_api_keys = true;
        let banner = summary.banner();
        assert!(banner.contains("exported as STARLING_API_KEY"), "{banner}");
        assert!(banner.contains("Bearer $STARLING_API_KEY\""), "{banner}");
    }

    #[test]
    fn only_a_chat_model_gets_chat_examples() {
        for (example, route) in [
            (ExampleRequest::Completion, "/v1/completions -H"),
            (ExampleRequest::ListModels, "/v1/models\n"),
        ] {
            let mut summary = summary(Some("m"));
            summary.example = example;

            let banner = summary.banner();
            assert!(banner.contains(route), "{banner}");
            assert!(!banner.contains("chat"), "{banner}");
        }
    }

    #[test]
    fn remote_engine_gets_no_join_command_that_would_serve_another_model() {
        let mut summary = summary(Some("m"));
        summary.worker_flags = None;

        let banner = summary.banner();
        assert!(banner.contains("--key-file /k --` before"), "{banner}");
    }

    #[test]
    fn https_example_does_not_depend_on_the_names_in_the_certificate() {
        let mut summary = summary(None);
        summary.tls_cert_file = Some("tls.crt".into());

        let banner = summary.banner();
        assert!(banner.contains("https://127.0.0.1:8000/v1"), "{banner}");
        assert!(banner.contains("starling chat"), "{banner}");
        assert!(!banner.contains("curl"), "{banner}");
    }
}
