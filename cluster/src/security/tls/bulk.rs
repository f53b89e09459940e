//! The cluster's TLS for bulk data, such as KV blocks, on connections that the caller opens.
//!
//! Certificates and their verification are those of every other connection. The ALPN protocol is
//! its own, so that a connection cannot be redirected between a bulk port and the cluster's port.

use std::io;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use starling_ids::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use super::certificates::local_name;
use super::verifier::{CertResolver, RingVerifier};
use super::{ClusterTls, TlsError, client_config, server_config};

const BULK_ALPN: &[u8] = b"starling-bulk/1";

/// Resolves to the stream, and to a future that resolves once the peer's key is removed from the
/// ring. The caller must then close the stream. It also applies the handshake's timeout.
pub type BulkHandshake<S> = BoxFuture<'static, io::Result<(TlsStream<S>, BoxFuture<'static, ()>)>>;

pub(super) struct BulkConfigs {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl BulkConfigs {
    pub(super) fn build(
        verifier: &Arc<RingVerifier>,
        resolver: &Arc<CertResolver>,
    ) -> Result<Self, TlsError> {
        // Encryption limits the speed of a transfer, and AES-128-GCM is the fastest suite on server
        // CPUs. rustls would otherwise choose AES-256-GCM.
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![TLS13_AES_128_GCM_SHA256],
            ..default_provider()
        });

        let mut server = server_config(&provider, verifier, resolver)?;
        server.alpn_protocols = vec![BULK_ALPN.to_vec()];
        // These connections last long, so resuming them would save little.
        server.send_tls13_tickets = 0;
        Ok(Self {
            client: Arc::new(client_config(&provider, verifier, resolver, BULK_ALPN)?),
            server: Arc::new(server),
        })
    }
}

impl ClusterTls {
    /// Performs the client's handshake on `stream`, whose other end must be `node`.
    pub fn connect_bulk<S>(&self, stream: S, node: &NodeId) -> BulkHandshake<S>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let tls = self.clone();
        let name = local_name(node);
        async move {
            let name = ServerName::try_from(name).map_err(io::Error::other)?;
            let config = tls.configs().map_err(io::Error::other)?.bulk.client.clone();
            let stream = TlsConnector::from(config).connect(name, stream).await?;
            tls.finish_bulk(TlsStream::from(stream))
        }
        .boxed()
    }

    /// Performs the server's handshake on `stream`, with any node of the cluster.
    pub fn accept_bulk<S>(&self, stream: S) -> BulkHandshake<S>
    where
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let tls = self.clone();
        async move {
            let config = tls.configs().map_err(io::Error::other)?.bulk.server.clone();
            let stream = TlsAcceptor::from(config).accept(stream).await?;
            tls.finish_bulk(TlsStream::from(stream))
        }
        .boxed()
    }

    fn finish_bulk<S>(
        &self,
        stream: TlsStream<S>,
    ) -> io::Result<(TlsStream<S>, BoxFuture<'static, ()>)> {
        // The handshake can succeed without a negotiated protocol.
        let (_, session) = stream.get_ref();
        if session.alpn_protocol() != Some(BULK_ALPN) {
            return Err(io::Error::other(TlsError::Protocol));
        }

        let configs = self.configs().map_err(io::Error::other)?;
        let leaf = session.peer_certificates().and_then(|chain| chain.first());
        let key = leaf.and_then(|leaf| configs.verifier.issuer_key_id(leaf));
        Ok((stream, self.wait_for_removal(key).boxed()))
    }
}

#[cfg(test)]
mod tests {
    use rustls::CipherSuite;

    use super::*;
    use crate::security::ClusterKey;

    #[tokio::test]
    async fn bulk_connections_use_aes_128() {
        let node = NodeId::new("a").unwrap();
        let tls = ClusterTls::new(&ClusterKey::generate(), &node).unwrap();
        let (near, far) = tokio::io::duplex(64 << 10);

        let (connected, accepted) =
            tokio::join!(tls.connect_bulk(near, &node), tls.accept_bulk(far));
        assert!(accepted.is_ok());
        let (stream, _) = connected.unwrap();
        let suite = stream.get_ref().1.negotiated_cipher_suite().unwrap();
        assert_eq!(suite.suite(), CipherSuite::TLS13_AES_128_GCM_SHA256);
    }
}
