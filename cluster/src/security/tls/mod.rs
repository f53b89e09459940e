//! Mutual TLS 1.3 between cluster nodes, with one certificate authority (CA) per cluster key.
//!
//! Any process with a key can issue a certificate for any node, so keys are the security boundary
//! and node names only prevent misdirected connections. Clients verify the expected name during the
//! handshake. Servers use [`ClusterTls::is_node`] to check the name that a client claims after the
//! handshake. Node names are never sent in plaintext.
//!
//! Reconnects use TLS session resumption with a fresh key exchange, which skips the signatures and
//! retains the original certificates. Session state is kept in memory, keyed by node name on the
//! client. It is discarded whenever the key ring (the set of accepted cluster keys) changes, so a
//! session under a removed key cannot resume.
//!
//! Ring changes affect only new handshakes. Code that holds a connection must close it when
//! [`ClusterTls::wait_for_revocation`] resolves. No process-wide crypto provider is installed.

pub(crate) mod bulk;
pub(crate) mod certificates;
pub(crate) mod hedged_connect;
pub(crate) mod revocable_stream;
pub(crate) mod verifier;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bulk::BulkConfigs;
use certificates::{ANY_NODE, CertificateAuthority, local_name};
use hedged_connect::connect_hedged;
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ServerSessionMemoryCache;
use rustls::version::TLS13;
use rustls::{AlertDescription, ClientConfig, ServerConfig};
use socket2::{SockRef, TcpKeepalive};
use starling_ids::NodeId;
use starling_platform::net::TcpStream;
use thiserror::Error;
use tokio::io::BufReader;
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use verifier::{CertResolver, RingVerifier};

use super::{KeyId, KeyRing, LiveKeyRing};
use crate::limits;

/// An encrypted connection between two processes of the cluster.
pub type Connection = TlsStream<BufReader<TcpStream>>;

/// rustls reads 4 KiB at a time, which without a buffer would cost one system call per read.
const READ_BUFFER_BYTES: usize = 64 << 10;
const SESSION_CACHE_SIZE: usize = 1024;

/// Application protocol of a connection. Both protocols share one port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Alpn {
    /// A connection that multiplexes request and data streams: `starling-link/1`.
    Link,
    /// A connection for control messages to actors: `starling-session/1`.
    Session,
}

impl Alpn {
    const ALL: [Self; 2] = [Self::Link, Self::Session];

    /// Returns the ALPN identifier.
    pub const fn name(self) -> &'static [u8] {
        match self {
            Self::Link => b"starling-link/1",
            Self::Session => b"starling-session/1",
        }
    }
}

/// Failure to establish a TLS connection.
#[derive(Debug, Error)]
pub enum TlsError {
    /// Building the local certificates or configuration failed.
    #[error("failed to create TLS certificate: {0}")]
    Setup(Box<dyn std::error::Error + Send + Sync>),
    /// The TCP connection failed.
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, io::Error),
    /// The two key rings have no key in common.
    #[error(
        "peer accepts none of this node's cluster keys ({0}); the keys were removed or the peer is in another cluster"
    )]
    NoSharedKey(String),
    /// The handshake failed, usually because a different node is listening at the address.
    #[error("TLS handshake failed (is a different node or service at this address?): {0}")]
    Handshake(io::Error),
    /// The named phase timed out.
    #[error("{0} timed out after {1:?}")]
    Timeout(&'static str, Duration),
    /// ALPN negotiation failed.
    #[error("peer negotiated no supported ALPN protocol")]
    Protocol,
}

impl TlsError {
    pub(super) fn setup(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Setup(error.into())
    }
}

/// TLS connector and acceptor for one node. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("ClusterTls({})", self.0.node)]
pub struct ClusterTls(Arc<Shared>);

struct Shared {
    node: NodeId,
    keys: LiveKeyRing,
    configs: ArcSwap<TlsConfigs>,
    rebuild_lock: Mutex<()>,
}

/// The rustls configurations derived from one ring.
struct TlsConfigs {
    ring: Arc<KeyRing>,
    verifier: Arc<RingVerifier>,
    clients: [Arc<ClientConfig>; 2],
    server: Arc<ServerConfig>,
    bulk: BulkConfigs,
}

impl ClusterTls {
    /// Issues certificates for `node`. They are reissued whenever the key ring changes.
    pub fn new(keys: impl Into<LiveKeyRing>, node: &NodeId) -> Result<Self, TlsError> {
        let keys = keys.into();
        let configs = TlsConfigs::build(keys.ring(), node)?;
        let configs = ArcSwap::from_pointee(configs);
        Ok(Self(Arc::new(Shared {
            node: node.clone(),
            keys,
            configs,
            rebuild_lock: Mutex::new(()),
        })))
    }

    /// Returns the cached configurations, rebuilding them if the ring changed.
    fn configs(&self) -> Result<Arc<TlsConfigs>, TlsError> {
        let cached = self.0.configs.load_full();
        let ring = self.0.keys.ring();
        if Arc::ptr_eq(&cached.ring, &ring) {
            return Ok(cached);
        }
        let _guard = self.0.rebuild_lock.lock();
        let cached = self.0.configs.load_full();
        let ring = self.0.keys.ring();
        if Arc::ptr_eq(&cached.ring, &ring) {
            return Ok(cached);
        }
        let next = Arc::new(TlsConfigs::build(ring, &self.0.node)?);
        self.0.configs.store(next.clone());
        Ok(next)
    }

    /// Returns the key ring from which certificates are derived.
    pub fn keys(&self) -> &LiveKeyRing {
        &self.0.keys
    }

    /// Returns the key that authenticated the peer, or `None` if that key has been removed.
    pub fn peer_key_id(&self, connection: &Connection) -> Option<KeyId> {
        self.configs()
            .ok()?
            .verifier
            .issuer_key_id(peer_leaf(connection)?)
    }

    /// Returns whether the peer's certificate was issued for `node`.
    pub fn is_node(&self, connection: &Connection, node: &NodeId) -> bool {
        let (Some(leaf), Ok(configs)) = (peer_leaf(connection), self.configs()) else {
            return false;
        };
        configs.verifier.is_node(leaf, &local_name(node))
    }

    /// Resolves once the peer's key is removed from the ring. Does not borrow the connection.
    pub fn wait_for_revocation(
        &self,
        connection: &Connection,
    ) -> impl Future<Output = ()> + Send + 'static {
        self.wait_for_removal(self.peer_key_id(connection))
    }

    /// `None` stands for a key that has been removed already.
    fn wait_for_removal(&self, key: Option<KeyId>) -> impl Future<Output = ()> + Send + use<> {
        let keys = self.0.keys.clone();
        async move {
            if let Some(key) = key {
                keys.wait_for_removal(key).await;
            }
        }
    }

    /// Connects to `address`. The peer must be `node` if given; otherwise any cluster node is
    /// accepted.
    pub async fn connect(
        &self,
        address: SocketAddr,
        node: Option<&NodeId>,
        alpn: Alpn,
        connect_timeout: Duration,
    ) -> Result<Connection, TlsError> {
        let stream = match timeout(connect_timeout, connect_hedged(address)).await {
            Ok(connected) => connected.map_err(|error| TlsError::Connect(address, error))?,
            Err(_) => return Err(TlsError::Timeout("TCP connection", connect_timeout)),
        };
        stream
            .configure(configure_socket)
            .map_err(|error| TlsError::Connect(address, error))?;

        let name = node.map_or_else(|| ANY_NODE.to_owned(), local_name);
        let name = ServerName::try_from(name).map_err(TlsError::setup)?;
        let configs = self.configs()?;
        let connector = TlsConnector::from(configs.clients[alpn as usize].clone());

        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let handshake = Box::pin(connector.connect(name, stream));
        let stream = with_handshake_timeout(handshake)
            .await
            .map_err(|error| configs.classify_error(error))?;

        // The handshake can succeed without a negotiated protocol.
        if stream.get_ref().1.alpn_protocol() != Some(alpn.name()) {
            return Err(TlsError::Protocol);
        }

        Ok(stream.into())
    }

    /// Performs the server handshake on an accepted TCP connection.
    pub async fn accept(&self, stream: TcpStream) -> Result<(Connection, Alpn), TlsError> {
        stream
            .configure(configure_socket)
            .map_err(TlsError::Handshake)?;
        let acceptor = TlsAcceptor::from(self.configs()?.server.clone());
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let handshake = Box::pin(acceptor.accept(stream));
        let stream = with_handshake_timeout(handshake).await?;
        let negotiated = stream.get_ref().1.alpn_protocol();
        let alpn = Alpn::ALL
            .into_iter()
            .find(|alpn| Some(alpn.name()) == negotiated)
            .ok_or(TlsError::Protocol)?;
        Ok((stream.into(), alpn))
    }
}

impl TlsConfigs {
    /// Builds the configurations with empty session caches, so that no TLS session resumes across a
    /// key ring change.
    fn build(ring: Arc<KeyRing>, node: &NodeId) -> Result<Self, TlsError> {
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let authorities = ring
            .keys()
            .iter()
            .map(CertificateAuthority::from_key)
            .collect::<Result<Vec<_>, _>>()?;
        let verifier = Arc::new(RingVerifier::new(&authorities, &provider)?);

        let mut leaves = Vec::new();
        for authority in &authorities {
            let leaf = authority.issue_leaf(node, &provider)?;
            leaves.push((authority.subject.clone(), Arc::new(leaf)));
        }
        let resolver = Arc::new(CertResolver(leaves));

        let client =
            |alpn: Alpn| client_config(&provider, &verifier, &resolver, alpn.name()).map(Arc::new);
        let clients = [client(Alpn::Link)?, client(Alpn::Session)?];

        let mut server = server_config(&provider, &verifier, &resolver)?;
        server.alpn_protocols = Alpn::ALL.map(|alpn| alpn.name().to_vec()).to_vec();
        server.send_tls13_tickets = 2;
        server.session_storage = ServerSessionMemoryCache::new(SESSION_CACHE_SIZE);

        Ok(Self {
            bulk: BulkConfigs::build(&verifier, &resolver)?,
            ring,
            verifier,
            clients,
            server: Arc::new(server),
        })
    }

    /// Maps an `AccessDenied` alert, which a peer sends when it shares no key with this node, to
    /// [`TlsError::NoSharedKey`].
    fn classify_error(&self, error: TlsError) -> TlsError {
        if let TlsError::Handshake(io) = &error
            && let Some(inner) = io.get_ref()
            && let Some(rustls::Error::AlertReceived(AlertDescription::AccessDenied)) =
                inner.downcast_ref()
        {
            return TlsError::NoSharedKey(self.ring.to_string());
        }
        error
    }
}

fn client_config(
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<RingVerifier>,
    resolver: &Arc<CertResolver>,
    alpn: &[u8],
) -> Result<ClientConfig, TlsError> {
    let mut config = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::setup)?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_cert_resolver(resolver.clone());
    config.alpn_protocols = vec![alpn.to_vec()];
    // SNI would expose the target node's name in plaintext.
    config.enable_sni = false;
    config.resumption = Resumption::in_memory_sessions(SESSION_CACHE_SIZE);
    Ok(config)
}

fn server_config(
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<RingVerifier>,
    resolver: &Arc<CertResolver>,
) -> Result<ServerConfig, TlsError> {
    Ok(ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])
        .map_err(TlsError::setup)?
        .with_client_cert_verifier(verifier.clone())
        .with_cert_resolver(resolver.clone()))
}

fn peer_leaf(connection: &Connection) -> Option<&CertificateDer<'static>> {
    connection.get_ref().1.peer_certificates()?.first()
}

async fn with_handshake_timeout<T>(
    handshake: impl Future<Output = io::Result<T>>,
) -> Result<T, TlsError> {
    timeout(limits::HANDSHAKE_TIMEOUT, handshake)
        .await
        .map_err(|_| TlsError::Timeout("TLS handshake", limits::HANDSHAKE_TIMEOUT))?
        .map_err(TlsError::Handshake)
}

/// Disables Nagle's algorithm and enables dead-peer detection in the kernel.
fn configure_socket(socket: SockRef<'_>) -> io::Result<()> {
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(Duration::from_secs(10))
        .with_interval(Duration::from_secs(5));
    socket.set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(limits::TCP_USER_TIMEOUT))?;
    Ok(())
}

#[cfg(test)]
mod tests;
