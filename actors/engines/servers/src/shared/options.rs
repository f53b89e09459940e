//! Remote backend options: server addresses, credentials and timeouts.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use starling_engine::LoadError;
use starling_protocol::codec::BuildProbes;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::pass_through::ProcessingMode;
use tokio::sync::watch;

use crate::shared::api::ServerKind;
use crate::shared::api::capabilities::KvEventSource;
use crate::shared::api::disagg::DisaggProtocol;
use crate::shared::http::addresses::{BootstrapAddress, DataParallelRank, ZmqEndpoint};
use crate::shared::http::listener_verifier::ListenerVerifier;
use crate::shared::http::{
    ConnectionOptions, CredentialsError, HttpClient, ServerUrl, read_api_key, read_ca_file,
};

/// Why [`ServerOptions`] cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionsError {
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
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
    IpcWithRanks(ServerKind, ZmqEndpoint),
    #[error("engine {0} has no KV connector; omit --kv-connector-socket")]
    ConnectorUnsupported(ServerKind),
    #[error(
        "cannot listen on --kv-connector-socket {0}: {1}; choose an unused path of at most 100 bytes in an existing directory"
    )]
    ConnectorSocket(PathBuf, std::io::Error),
}

impl From<OptionsError> for LoadError {
    fn from(error: OptionsError) -> Self {
        Self::Connection(error.to_string())
    }
}

/// Options that the kind of server, or the worker's role, rules out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedOption {
    /// The server has no publisher to subscribe to.
    #[error(
        "kv-events-endpoint is not supported: engine {0} does not publish KV events over ZeroMQ"
    )]
    KvEvents(ServerKind),
    /// The server cannot transfer blocks itself.
    #[error("engine {0} has no disaggregation of its own; omit --native-disaggregation")]
    NativeDisagg(ServerKind),
    /// Both ways to transfer blocks are set.
    #[error("--native-disaggregation and --kv-connector-socket are mutually exclusive; omit one")]
    TwoTransfers,
    /// The server runs one phase, and the worker both.
    #[error("a disaggregated {0} server runs one phase; set --worker-role to that phase")]
    BothPhases(ServerKind),
    /// Decode servers could not reach this prefill server.
    #[error("a prefill worker of engine {0} requires --native-bootstrap-address HOST:PORT")]
    MissingBootstrap(ServerKind),
    /// The server has no bootstrap service.
    #[error("this {0} worker runs no bootstrap service; omit --native-bootstrap-address")]
    UnusedBootstrap(ServerKind),
}

/// Settings for a server that transfers KV blocks to and from other servers itself.
#[derive(Debug, Clone)]
pub struct NativeDisaggOptions {
    /// Names the servers that can exchange blocks.
    pub group: String,
    /// How long a prefill server holds blocks for a decode server.
    pub lease: Duration,
    /// Set for prefill servers that push their blocks.
    pub bootstrap: Option<BootstrapAddress>,
}

/// Asks the hub whether the model's branch or tag names another commit than at the node's start.
type RevisionCheck = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// Connection settings for a remote engine.
#[derive(derive_more::Debug, Clone)]
pub struct ServerOptions {
    /// The kind of server.
    pub kind: ServerKind,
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
    /// How long the server may be paused, asleep or updating before it counts as down.
    pub pause_timeout: Duration,
    /// Whether this process started the server, so that only its descendants may listen for it.
    pub is_managed: bool,
    /// The model's settings and parsers on the command line of a managed server, or else null.
    pub launch_settings: serde_json::Value,
    /// Which component renders prompts and parses output.
    pub processing: ProcessingMode,
    /// Runs the gateway's codec, for comparison with the server's. `None` if the user has chosen it.
    pub build_probes: Option<BuildProbes>,
    /// `None` unless the model is from the hub.
    #[debug(skip)]
    pub has_revision_moved: Option<RevisionCheck>,
    /// Receives the reason once a new server needs other files or settings than the node has loaded.
    pub replaced: watch::Sender<Option<String>>,
}

impl ServerOptions {
    /// Checks the options that depend on the kind of server.
    ///
    /// # Errors
    /// Returns the first option that the server, or a worker of this `role`, cannot use.
    pub fn validate(&self, role: WorkerRole) -> Result<(), UnsupportedOption> {
        let kind = self.kind;
        if self.events.is_some() && !kind.publishes_kv_events() {
            return Err(UnsupportedOption::KvEvents(kind));
        }

        let Some(options) = &self.native_disagg else {
            return Ok(());
        };
        let has_bootstrap = match &kind.capabilities.native_disagg {
            Some(DisaggProtocol::Pull(pull)) => pull.bootstrap_of(&options.group).is_some(),
            _ => true,
        };
        let needs_bootstrap = has_bootstrap && role == WorkerRole::Prefill;
        if self.connector_socket.is_some() {
            Err(UnsupportedOption::TwoTransfers)
        } else if kind.capabilities.native_disagg.is_none() {
            Err(UnsupportedOption::NativeDisagg(kind))
        } else if self.runs_one_phase() && role == WorkerRole::Both {
            Err(UnsupportedOption::BothPhases(kind))
        } else if needs_bootstrap && options.bootstrap.is_none() {
            Err(UnsupportedOption::MissingBootstrap(kind))
        } else if !needs_bootstrap && options.bootstrap.is_some() {
            Err(UnsupportedOption::UnusedBootstrap(kind))
        } else {
            Ok(())
        }
    }

    /// Returns whether the worker learns what the server caches.
    pub fn has_kv_events(&self) -> bool {
        let source = &self.kind.capabilities.kv_events;
        self.events.is_some() || matches!(source, Some(KvEventSource::Polled(_)))
    }

    /// Returns whether the server runs only prefills or only decodes, and no whole request.
    pub fn runs_one_phase(&self) -> bool {
        let protocol = &self.kind.capabilities.native_disagg;
        self.native_disagg.is_some() && matches!(protocol, Some(DisaggProtocol::Push(_)))
    }

    /// Checks that the API key and the CA certificates can be read.
    ///
    /// # Errors
    /// Returns [`LoadError::Connection`], which names the file.
    pub fn check_credentials(&self) -> Result<(), LoadError> {
        self.http_client()?;
        Ok(())
    }

    /// Reads the credentials and creates a client for the server.
    pub(crate) fn http_client(&self) -> Result<HttpClient, OptionsError> {
        let managed_port = self.url.port().filter(|_| self.is_managed);
        Ok(HttpClient::new(ConnectionOptions {
            base_url: self.url.clone(),
            key: self.key_file.as_deref().map(read_api_key).transpose()?,
            roots: self.ca_file.as_deref().map(read_ca_file).transpose()?,
            verifier: managed_port.map(ListenerVerifier::new),
            rank: self.rank.map(|rank| rank.index),
        })?)
    }
}
