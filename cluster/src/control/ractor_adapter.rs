//! Adapts a byte stream to the `ractor_cluster` transport interface.

use std::sync::Arc;

use ractor_cluster::{BoxRead, BoxWrite, ClusterBidiStream, IncomingEncryptionMode};
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::server::ResolvesServerCertUsingSni;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};

/// `ractor_cluster` issues two reads per message, so reads are buffered.
const READ_BUFFER_BYTES: usize = 64 << 10;

/// A bidirectional byte stream, such as a TLS connection.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Duplex for T {}

/// The connection underlying a session.
pub type SessionStream = Box<dyn Duplex>;

pub(super) struct SessionTransport {
    pub(super) stream: SessionStream,
    pub(super) peer: String,
}

impl ClusterBidiStream for SessionTransport {
    fn split(self: Box<Self>) -> (BoxRead, BoxWrite) {
        let (read, write) = tokio::io::split(self.stream);
        let read = BufReader::with_capacity(READ_BUFFER_BYTES, read);
        (Box::new(read), Box::new(write))
    }

    fn peer_label(&self) -> Option<String> {
        Some(self.peer.clone())
    }
}

/// Returns a listener mode that requires TLS but has no certificate. The cookie is not secret, so a
/// plain listener would give every local user a control session.
pub(super) fn reject_all_connections() -> Result<IncomingEncryptionMode, rustls::Error> {
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));
    Ok(IncomingEncryptionMode::Tls(Arc::new(config).into()))
}
