//! Formats the startup banner and the machine-readable `ready` line.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use starling_ids::NodeId;

use crate::config::NodeRoles;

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
    /// Whether the workers forward requests to an inference server.
    pub has_remote_engine: bool,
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
        let key = if self.key_is_default {
            String::new()
        } else {
            format!(" --key-file {}", self.key_file)
        };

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
            lines.push("\nTry it:".to_owned());
            if self.uses_api_keys {
                lines.push("  export STARLING_API_KEY=YOUR_KEY".to_owned());
            }
            // curl rejects a certificate that does not name the listen address; `chat` pins it.
            if self.tls_cert_file.is_none() {
                lines.push(self.curl_example(&base));
            }
            lines.push(format!("  {} chat", self.executable));
        }

        let engine = if self.has_remote_engine {
            " -- ENGINE_COMMAND"
        } else {
            ""
        };
        lines.push(format!(
            "\nAdd a worker:\n  {} join {}{key}{engine}\n",
            self.executable, self.address
        ));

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

    /// Builds a `curl` command with a shell-escaped body.
    fn curl_example(&self, base: &str) -> String {
        let body = serde_json::json!({
            "model": self.model.as_deref().unwrap_or("MODEL"),
            "stream": true,
            "messages": [{"role": "user", "content": "Why is the sky blue?"}],
        });
        let body = shell_quote(&body.to_string());
        let authorization = if self.uses_api_keys {
            r#" -H "authorization: Bearer $STARLING_API_KEY""#
        } else {
            ""
        };

        format!(
            "  curl -N {base}/v1/chat/completions{authorization} -H 'content-type: application/json' -d {body}"
        )
    }
}

fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "'\\''"))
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
            has_remote_engine: false,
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
        assert!(banner.contains("export STARLING_API_KEY="), "{banner}");
        assert!(banner.contains("Bearer $STARLING_API_KEY\""), "{banner}");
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
