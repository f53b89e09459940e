//! Certificate verification and selection for a key ring, the set of cluster keys that a node
//! accepts. Each key has its own certificate authority (CA).
//!
//! Both peers advertise the CAs they accept. Each presents its first leaf certificate that the
//! other accepts, preferring its primary key, so a handshake succeeds if the rings share any key.
//! Otherwise the handshake fails before a certificate is sent.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

use super::certificates::{ANY_NODE, CertificateAuthority, NodeNameHasher};
use crate::security::{KeyId, TlsError};

/// Accepts certificates issued under any key in the ring.
pub(super) struct RingVerifier {
    keys: Vec<KeyVerifier>,
    subjects: Vec<DistinguishedName>,
    algorithms: WebPkiSupportedAlgorithms,
}

struct KeyVerifier {
    id: KeyId,
    key_name: ServerName<'static>,
    name_hasher: NodeNameHasher,
    server_verifier: Arc<WebPkiServerVerifier>,
    client_verifier: Arc<dyn ClientCertVerifier>,
}

impl std::fmt::Debug for RingVerifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.keys.iter().map(|key| key.id.to_string()))
            .finish()
    }
}

impl RingVerifier {
    pub(super) fn new(
        authorities: &[CertificateAuthority],
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let build_verifier = |authority: &CertificateAuthority| {
            let roots = Arc::new(authority.roots.clone());
            let server_verifier =
                WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
                    .build();
            let client_verifier =
                WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build();
            Ok(KeyVerifier {
                id: authority.id,
                key_name: authority.key_name.clone(),
                name_hasher: authority.name_hasher.clone(),
                server_verifier: server_verifier.map_err(TlsError::setup)?,
                client_verifier: client_verifier.map_err(TlsError::setup)?,
            })
        };

        Ok(Self {
            keys: authorities
                .iter()
                .map(build_verifier)
                .collect::<Result<_, TlsError>>()?,
            subjects: authorities
                .iter()
                .map(|authority| authority.subject.clone())
                .collect(),
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Returns the key that issued `leaf`, which must already be verified.
    pub(super) fn issuer_key_id(&self, leaf: &CertificateDer<'_>) -> Option<KeyId> {
        self.find_verifier(leaf).map(|verifier| verifier.id)
    }

    /// Returns whether `leaf`, which must already be verified, was issued for the node whose TLS
    /// server name is `local_name`.
    pub(super) fn is_node(&self, leaf: &CertificateDer<'_>, local_name: &str) -> bool {
        self.find_verifier(leaf)
            .is_some_and(|verifier| verifier.is_node(leaf, local_name).is_ok())
    }

    fn find_verifier(&self, leaf: &CertificateDer<'_>) -> Option<&KeyVerifier> {
        let leaf = ParsedCertificate::try_from(leaf).ok()?;
        self.keys
            .iter()
            .find(|verifier| verify_server_name(&leaf, &verifier.key_name).is_ok())
    }
}

impl KeyVerifier {
    fn is_node(&self, leaf: &CertificateDer<'_>, local_name: &str) -> Result<(), Error> {
        let name = ServerName::try_from(self.name_hasher.hash(local_name));
        let name =
            name.map_err(|_| Error::InvalidCertificate(CertificateError::NotValidForName))?;
        verify_server_name(&ParsedCertificate::try_from(leaf)?, &name)
    }
}

impl ServerCertVerifier for RingVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut last_error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        for verifier in &self.keys {
            // Use `key_name` as the expected server name. This proves that the key ID in the
            // certificate is that of its real issuer, which `issuer_key_id` relies on.
            match verifier.server_verifier.verify_server_cert(
                leaf,
                intermediates,
                &verifier.key_name,
                ocsp,
                now,
            ) {
                Ok(verified) if server_name.to_str() == ANY_NODE => return Ok(verified),
                Ok(verified) => {
                    return verifier
                        .is_node(leaf, &server_name.to_str())
                        .map(|()| verified);
                }
                Err(error) => last_error = error,
            }
        }

        Err(last_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        Some(&self.subjects)
    }
}

impl ClientCertVerifier for RingVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let mut last_error = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        for verifier in &self.keys {
            match verifier
                .client_verifier
                .verify_client_cert(leaf, intermediates, now)
            {
                Ok(verified) => {
                    let leaf = ParsedCertificate::try_from(leaf)?;
                    return verify_server_name(&leaf, &verifier.key_name).map(|()| verified);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// This process's leaf certificates by issuer, primary key first.
#[derive(derive_more::Debug)]
#[debug("CertResolver({})", self.0.len())]
pub(super) struct CertResolver(pub(super) Vec<(DistinguishedName, Arc<CertifiedKey>)>);

impl CertResolver {
    fn first_accepted(&self, accepts: impl Fn(&[u8]) -> bool) -> Option<Arc<CertifiedKey>> {
        self.0
            .iter()
            .find(|(subject, _)| accepts(subject.as_ref()))
            .map(|(_, leaf)| leaf.clone())
    }
}

impl ResolvesServerCert for CertResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let accepted = hello.certificate_authorities()?;
        self.first_accepted(|subject| accepted.iter().any(|name| name.as_ref() == subject))
    }
}

impl ResolvesClientCert for CertResolver {
    fn resolve(
        &self,
        accepted: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        self.first_accepted(|subject| accepted.contains(&subject))
    }

    fn has_certs(&self) -> bool {
        true
    }
}
