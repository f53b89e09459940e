//! Remote backend options: server addresses, credentials and timeouts.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use starling_engine::stall::StallConfig;
use starling_protocol::pass_through::ProcessingMode;

use crate::http::{ConnectionOptions, HttpClient, ServerUrl, read_api_key, read_ca_file};
use crate::listener_verifier::ListenerVerifier;
use crate::protocol::EngineProtocol;

/// An invalid ZeroMQ endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected an address such as tcp://127.0.0.1:5557 or ipc:///run/kv-events")]
pub struct EndpointError;

/// Why [`ServerOptions`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionsError {
    #[error("{0}: {1}: {2}")]
    Unreadable(&'static str, PathBuf, std::io::Error),
    #[error("engine-api-key-file: {0}: expected one key of 1 to 4096 visible ASCII characters")]
    ApiKey(PathBuf),
    #[error("engine-ca-file: {0}: expected CA certificates in PEM format")]
    Certificates(PathBuf),
    #[error("failed to create the HTTP client: {0}")]
    Client(#[from] reqwest::Error),
    #[error(
        "--kv-events-endpoint and --kv-events-replay-endpoint collide at {0}: data-parallel \
         rank N adds N to both ports, so choose ports at least {1} apart"
    )]
    PortCollision(ZmqEndpoint, usize),
    #[error("{0} leaves no port for data-parallel rank {1}; use a lower port")]
    PortOverflow(ZmqEndpoint, u32),
    #[error(
        "{0} cannot use {1} with data parallelism; pass tcp:// addresses to \
         --kv-events-endpoint and --kv-events-replay-endpoint"
    )]
    IpcWithRanks(EngineProtocol, ZmqEndpoint),
    #[error("--kv-connector-socket requires vLLM or SGLang, but the engine is {0}")]
    ConnectorProtocol(EngineProtocol),
    #[error(
        "cannot listen on --kv-connector-socket {0}: {1}; choose an unused path of at most 100 bytes in an existing directory"
    )]
    ConnectorSocket(PathBuf, std::io::Error),
}

/// The address of a ZeroMQ socket.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub enum ZmqEndpoint {
    /// `tcp://HOST:PORT`.
    #[display("tcp://{host}:{port}")]
    Tcp {
        /// Host name or IP address, in brackets for IPv6.
        host: String,
        /// Nonzero port.
        port: u16,
    },
    /// `ipc://PATH`, a Unix socket in the file system.
    #[display("ipc://{_0}")]
    Ipc(String),
}

impl FromStr for ZmqEndpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        if let Some(path) = text.trim().strip_prefix("ipc://") {
            // ZeroMQ reads `*` as a wildcard and `@` as the abstract namespace.
            if path.is_empty() || path.starts_with(['*', '@']) {
                return Err(EndpointError);
            }
            return Ok(Self::Ipc(path.to_owned()));
        }
        let address = text.trim().strip_prefix("tcp://").ok_or(EndpointError)?;
        let (host, port) = address.rsplit_once(':').ok_or(EndpointError)?;
        let port = port.parse().map_err(|_| EndpointError)?;
        if port == 0 || host.is_empty() || host == "*" || host.contains(['/', '@', ' ']) {
            return Err(EndpointError);
        }
        let host = host.to_owned();
        Ok(Self::Tcp { host, port })
    }
}

/// One of several data-parallel ranks behind a server's HTTP API.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DataParallelRank {
    /// Position among this server's ranks, by which requests select the rank.
    pub index: u16,
    /// Rank in the whole deployment, by which metrics are labeled.
    pub id: u32,
}

/// An invalid [`BootstrapAddress`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected HOST:PORT")]
pub struct AddressError;

/// The `HOST:PORT` at which decode servers reach an SGLang prefill server's bootstrap service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapAddress {
    pub(crate) host: String,
    pub(crate) port: u16,
}

impl FromStr for BootstrapAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match format!("tcp://{text}").parse() {
            Ok(ZmqEndpoint::Tcp { host, port }) => Ok(Self { host, port }),
            _ => Err(AddressError),
        }
    }
}

/// Settings for a server that transfers KV blocks to and from other servers itself.
#[derive(Debug, Clone)]
pub struct NativeDisaggOptions {
    /// Names the servers that can exchange blocks.
    pub group: String,
    /// How long a prefill server holds blocks for a decode server.
    pub lease: Duration,
    /// Set for SGLang prefill servers.
    pub bootstrap: Option<BootstrapAddress>,
}

/// Connection settings for a remote engine.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The server's API protocol.
    pub protocol: EngineProtocol,
    /// Base URL of the HTTP API.
    pub url: ServerUrl,
    /// The rank to which requests are pinned. Set per worker when the model is loaded.
    pub rank: Option<DataParallelRank>,
    /// Enables the server's own disaggregation.
    pub native_disagg: Option<NativeDisaggOptions>,
    /// KV event publisher. `None` disables the subscription.
    pub events: Option<ZmqEndpoint>,
    /// Replay socket for recovering missed KV events.
    pub replay: Option<ZmqEndpoint>,
    /// Unix socket on which to accept the KV connector. `None` disables KV transfer.
    pub connector_socket: Option<PathBuf>,
    /// File with the API key, sent as `Authorization: Bearer KEY`. Read once and never logged.
    pub key_file: Option<PathBuf>,
    /// PEM file with the CA certificates to trust for HTTPS, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// Stall detection thresholds.
    pub stall: StallConfig,
    /// How long the server may be paused, asleep or updating before it counts as down.
    pub pause_timeout: Duration,
    /// Whether this process started the server, so that only its descendants may listen for it.
    pub is_managed: bool,
    /// The [`crate::MODEL_SETTINGS`] on the command line of a managed server, or else null.
    pub launch_settings: serde_json::Value,
    /// Which component renders prompts and parses output.
    pub processing: ProcessingMode,
}

impl ServerOptions {
    /// Reads the credentials and creates a client for the server.
    pub(crate) fn http_client(&self) -> Result<HttpClient, OptionsError> {
        let managed_port = self.url.port().filter(|_| self.is_managed);
        let client = HttpClient::new(ConnectionOptions {
            base_url: self.url.clone(),
            key: self.key_file.as_deref().map(read_api_key).transpose()?,
            roots: self.ca_file.as_deref().map(read_ca_file).transpose()?,
            verifier: managed_port.map(ListenerVerifier::new),
        })?;
        Ok(client.with_rank(self.rank.map(|rank| rank.index)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_requires_a_tcp_port_or_an_ipc_path() {
        let parse = |text: &str| {
            text.parse::<ZmqEndpoint>()
                .map(|endpoint| endpoint.to_string())
        };
        assert_eq!(
            parse("tcp://127.0.0.1:5557").unwrap(),
            "tcp://127.0.0.1:5557"
        );
        assert_eq!(parse("tcp://[::1]:5557").unwrap(), "tcp://[::1]:5557");
        assert_eq!(parse("ipc:///run/kv").unwrap(), "ipc:///run/kv");
        for invalid in [
            "tcp://*:5557",
            "ipc://",
            "ipc://*",
            "127.0.0.1:5557",
            "tcp://host",
            "tcp://host:0",
            "tcp://:1",
        ] {
            assert_eq!(parse(invalid), Err(EndpointError), "{invalid}");
        }
    }
}
