//! TLS termination, with a certificate that is reloaded when its files change.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use starling_platform::fs::decode_text;
use thiserror::Error;
use tokio_rustls::TlsAcceptor;

use crate::config::TlsFiles;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The certificate or its key is unusable.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{setting} {path}: {reason}")]
pub struct TlsError {
    setting: &'static str,
    path: PathBuf,
    reason: String,
}

/// The contents of [`TlsFiles`].
#[derive(Clone, PartialEq, Eq)]
struct PemPair {
    chain: Vec<u8>,
    key: Vec<u8>,
}

impl TlsFiles {
    /// Checks that the files hold a certificate chain and its private key.
    ///
    /// # Errors
    /// Fails if a file is unreadable or malformed, or if the key does not match.
    pub async fn validate(&self) -> Result<(), TlsError> {
        self.parse(&self.read().await?).map(drop)
    }

    fn cert_error(&self, reason: impl ToString) -> TlsError {
        TlsError {
            setting: "tls-cert-file",
            path: self.cert_file.clone(),
            reason: reason.to_string(),
        }
    }

    fn key_error(&self, reason: impl ToString) -> TlsError {
        TlsError {
            setting: "tls-key-file",
            path: self.key_file.clone(),
            reason: reason.to_string(),
        }
    }

    async fn read(&self) -> Result<PemPair, TlsError> {
        let chain = read_regular_file(&self.cert_file).await;
        let key = read_regular_file(&self.key_file).await;
        Ok(PemPair {
            chain: chain.map_err(|error| self.cert_error(error))?,
            key: key.map_err(|error| self.key_error(error))?,
        })
    }

    fn parse(&self, pem: &PemPair) -> Result<CertifiedKey, TlsError> {
        // PEM errors are not shown, because they can quote the key.
        let chain = CertificateDer::pem_slice_iter(decode_text(&pem.chain).as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .ok()
            .filter(|chain| !chain.is_empty())
            .ok_or_else(|| self.cert_error("must hold a PEM certificate chain"))?;
        let key = PrivateKeyDer::from_pem_slice(decode_text(&pem.key).as_bytes())
            .map_err(|_| self.key_error("must hold an unencrypted PEM private key"))?;
        CertifiedKey::from_der(chain, key, &default_provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                self.key_error("does not match the first certificate in tls-cert-file")
            }
            rustls::Error::InvalidCertificate(_) => self.cert_error(error),
            _ => self.key_error(error),
        })
    }
}

/// Refuses a pipe, whose second read could block forever.
async fn read_regular_file(path: &Path) -> std::io::Result<Vec<u8>> {
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(std::io::Error::other("is not a regular file"));
    }
    tokio::fs::read(path).await
}

#[derive(Debug)]
struct CurrentCertificate(ArcSwap<CertifiedKey>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.load_full())
    }
}

/// The TLS state of one listener.
pub(crate) struct ServerTls {
    files: TlsFiles,
    initial: PemPair,
    certificate: Arc<CurrentCertificate>,
    acceptor: TlsAcceptor,
}

impl ServerTls {
    pub(crate) async fn load(files: &TlsFiles) -> Result<Self, TlsError> {
        let initial = files.read().await?;
        let certificate = ArcSwap::from_pointee(files.parse(&initial)?);
        let certificate = Arc::new(CurrentCertificate(certificate));
        let mut config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| files.cert_error(error))?
            .with_no_client_auth()
            .with_cert_resolver(certificate.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self {
            files: files.clone(),
            initial,
            certificate,
            acceptor: Arc::new(config).into(),
        })
    }

    pub(crate) fn acceptor(&self) -> TlsAcceptor {
        self.acceptor.clone()
    }

    /// Applies changed files to new connections, and never completes. Polling the contents by path
    /// also catches the symlink swap of a Kubernetes volume. An unusable pair is logged once.
    pub(crate) async fn reload_on_change(&self) {
        let mut handled = Ok(self.initial.clone());
        let mut previous = handled.clone();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let current = self.files.read().await;
            // Debounce over two polls, in case only one of the files has been replaced so far.
            if current == previous && current != handled {
                handled.clone_from(&current);
                self.apply(current.clone());
            }
            previous = current;
        }
    }

    fn apply(&self, pem: Result<PemPair, TlsError>) {
        match pem.and_then(|pem| self.files.parse(&pem)) {
            Ok(certificate) => {
                self.certificate.0.store(Arc::new(certificate));
                tracing::info!(file = %self.files.cert_file.display(), "reloaded TLS certificate");
            }
            Err(error) => {
                tracing::error!(%error, "failed to reload TLS certificate; keeping the previous one");
            }
        }
    }
}
