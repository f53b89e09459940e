//! How the CLI verifies an HTTPS gateway.

use std::path::Path;
use std::sync::Arc;

use reqwest::{Certificate, ClientBuilder};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, Error, SignatureScheme};
use starling_platform::fs::decode_text;

use crate::cli::error::CliError;

/// Trusts only the CA certificates in a PEM file.
pub(crate) fn trust_ca(http: ClientBuilder, path: &Path) -> Result<ClientBuilder, CliError> {
    let roots = read_pem(path)
        .and_then(|pem| Certificate::from_pem_bundle(&pem).map_err(|error| error.to_string()))
        .map_err(|reason| CliError::Usage(format!("--ca-file {}: {reason}", path.display())))?;
    Ok(http.tls_certs_only(roots))
}

fn read_pem(path: &Path) -> Result<Vec<u8>, String> {
    let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
    Ok(decode_text(&bytes).as_bytes().to_vec())
}

/// Trusts only the first certificate in a PEM file. The CLI reaches the local node by its IP
/// address, which the node's certificate rarely names.
pub(crate) fn pin_certificate(http: ClientBuilder, path: &Path) -> Result<ClientBuilder, CliError> {
    let certificate = read_pem(path)
        .and_then(|pem| CertificateDer::from_pem_slice(&pem).map_err(|error| error.to_string()))
        .map_err(|error| {
            let path = path.display();
            CliError::Failed(format!(
                "cannot read the gateway's certificate {path}: {error}; pass --url"
            ))
        })?;
    let provider = default_provider();
    let verifier = PinnedCertificate {
        certificate,
        algorithms: provider.signature_verification_algorithms,
    };
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .map_err(CliError::failed)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    Ok(http.tls_backend_preconfigured(config))
}

#[derive(Debug)]
struct PinnedCertificate {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for PinnedCertificate {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if *leaf == self.certificate {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
