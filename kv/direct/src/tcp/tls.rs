//! Mutual TLS 1.3 for data connections, with raw public keys (RFC 7250).
//!
//! Each host generates two Ed25519 key pairs when it starts. Its offers, which travel
//! only over authenticated node-to-node connections, carry the server's public key and the client's
//! private key. Each side of a connection accepts exactly one key. The server's private key never
//! leaves the process, so a holder of an offer cannot impersonate the host or decrypt other
//! peers' transfers. No key derives from the cluster key, so key rotation does not affect transfers.

use std::sync::Arc;

use aws_lc_rs::signature::Ed25519KeyPair;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::aws_lc_rs::sign::any_eddsa_type;
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::AlwaysResolvesServerRawPublicKeys;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error,
    PeerIncompatible, ServerConfig, SignatureScheme,
};
use serde::{Deserialize, Serialize};

/// The keys with which a peer connects to a host. `Debug` omits them.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[debug("TlsCredentials")]
pub(crate) struct TlsCredentials {
    /// DER-encoded `SubjectPublicKeyInfo`.
    #[serde(with = "serde_bytes")]
    pub(crate) server_public_key: Vec<u8>,
    /// DER-encoded PKCS #8.
    #[serde(with = "serde_bytes")]
    pub(crate) client_private_key: Vec<u8>,
}

impl TlsCredentials {
    /// Generates a host's keys. Returns the credentials for peers and the matching server
    /// configuration.
    pub(crate) fn generate() -> Result<(Self, Arc<ServerConfig>), Error> {
        let client_private_key = generate_private_key()?;
        let client = load_key(&client_private_key)?;
        let server = load_key(&generate_private_key()?)?;
        let credentials = Self {
            server_public_key: server.end_entity_cert()?.to_vec(),
            client_private_key,
        };
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(PinnedKey::new(client.end_entity_cert()?))
            .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(server)));
        config.send_tls13_tickets = 0;
        Ok((credentials, Arc::new(config)))
    }

    pub(crate) fn client_config(&self) -> Result<Arc<ClientConfig>, Error> {
        let client = load_key(&self.client_private_key)?;
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(PinnedKey::new(&self.server_public_key))
            .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(client)));
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

/// Offers only AES-128-GCM, the fastest suite on server CPUs.
fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: vec![TLS13_AES_128_GCM_SHA256],
        ..default_provider()
    })
}

fn generate_private_key() -> Result<Vec<u8>, Error> {
    let document = Ed25519KeyPair::generate().and_then(|pair| pair.to_pkcs8v1());
    document
        .map(|document| document.as_ref().to_vec())
        .map_err(|_| Error::FailedToGetRandomBytes)
}

/// Loads a private key, with its public key in place of a certificate.
fn load_key(pkcs8: &[u8]) -> Result<Arc<CertifiedKey>, Error> {
    let key = any_eddsa_type(&pkcs8.into())?;
    let public_key = key.public_key().ok_or(Error::NoCertificatesPresented)?;
    let chain = vec![CertificateDer::from(public_key.to_vec())];
    Ok(Arc::new(CertifiedKey::new(chain, key)))
}

/// Accepts only the peer that proves possession of one key.
#[derive(Debug)]
struct PinnedKey {
    public_key: Vec<u8>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PinnedKey {
    fn new(public_key: &[u8]) -> Arc<Self> {
        Arc::new(Self {
            public_key: public_key.to_vec(),
            algorithms: default_provider().signature_verification_algorithms,
        })
    }

    fn verify_key(&self, presented: &[u8]) -> Result<(), Error> {
        if presented == self.public_key {
            Ok(())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }
}

/// The methods that rustls's client and server verifier traits have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            _: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let key = self.public_key.as_slice().into();
            verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for PinnedKey {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_key(presented)?;
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for PinnedKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify_key(presented)?;
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}
