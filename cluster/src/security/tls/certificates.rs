//! Derives a certificate authority (CA) from each cluster key and issues leaf certificates.
//!
//! The CA's Ed25519 key is derived deterministically, so each process issues its own in-memory
//! certificates and nothing is distributed or renewed. The validity period is wide enough to make
//! clock skew irrelevant. Certificates identify the key by its public ID and the node by a keyed
//! hash.

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{DistinguishedName, RootCertStore};
use sha2::{Digest, Sha256};
use starling_ids::NodeId;

use crate::security::{ClusterKey, KeyId, TlsError, hkdf};

/// Subject alternative name (SAN) in every leaf, used by clients that accept any node.
pub(super) const ANY_NODE: &str = "node.starling";

/// Returns the server name passed to rustls for `node`. Never sent on the wire.
pub(super) fn local_name(node: &NodeId) -> String {
    let digest = Sha256::digest(node.as_str().as_bytes());
    format!("{}.{ANY_NODE}", hex::encode(&digest[..16]))
}

/// Keyed hash that hides node names from parties without the cluster key.
#[derive(Clone)]
pub(super) struct NodeNameHasher([u8; 32]);

impl NodeNameHasher {
    /// Maps a [`local_name`] to the SAN used in certificates.
    pub(super) fn hash(&self, local_name: &str) -> String {
        let hash: [u8; 16] = hkdf::derive(&[], &self.0, &[local_name.as_bytes()]);
        format!("{}.{ANY_NODE}", hex::encode(hash))
    }
}

pub(super) struct CertificateAuthority {
    pub(super) id: KeyId,
    /// Contains only this CA's certificate.
    pub(super) roots: RootCertStore,
    /// Advertised as an accepted CA during the handshake.
    pub(super) subject: DistinguishedName,
    /// SAN that identifies the cluster key in every issued leaf.
    pub(super) key_name: ServerName<'static>,
    pub(super) name_hasher: NodeNameHasher,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    pub(super) fn from_key(key: &ClusterKey) -> Result<Self, TlsError> {
        let id = key.id();
        let mut authority =
            CertificateParams::new(Vec::<String>::new()).map_err(TlsError::setup)?;
        authority
            .distinguished_name
            .push(DnType::CommonName, format!("starling {id}"));
        authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];

        let seed = key.derive("tls-authority-ed25519");
        let authority_key = KeyPair::try_from(pkcs8(&seed)).map_err(TlsError::setup)?;
        let certificate = authority
            .self_signed(&authority_key)
            .map_err(TlsError::setup)?;

        let mut roots = RootCertStore::empty();
        roots
            .add(certificate.der().clone())
            .map_err(TlsError::setup)?;
        let subject = roots
            .subjects()
            .pop()
            .ok_or_else(|| TlsError::setup("CA certificate has no subject"))?;

        Ok(Self {
            id,
            roots,
            subject,
            key_name: ServerName::try_from(format!("{id}.key.starling"))
                .map_err(TlsError::setup)?,
            name_hasher: NodeNameHasher(key.derive("tls-node-names")),
            issuer: Issuer::new(authority, authority_key),
        })
    }

    /// Generates a key pair and a certificate for `node`.
    pub(super) fn issue_leaf(
        &self,
        node: &NodeId,
        provider: &CryptoProvider,
    ) -> Result<CertifiedKey, TlsError> {
        let names = vec![
            ANY_NODE.to_owned(),
            self.name_hasher.hash(&local_name(node)),
            self.key_name.to_str().into_owned(),
        ];
        let mut leaf = CertificateParams::new(names).map_err(TlsError::setup)?;
        leaf.distinguished_name
            .push(DnType::CommonName, "starling node");
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        leaf.use_authority_key_identifier_extension = true;

        let leaf_key = KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(TlsError::setup)?;
        let leaf = leaf
            .signed_by(&leaf_key, &self.issuer)
            .map_err(TlsError::setup)?;

        let chain: Vec<CertificateDer<'static>> = vec![leaf.der().clone()];
        let key: PrivateKeyDer<'static> = PrivatePkcs8KeyDer::from(leaf_key.serialize_der()).into();
        CertifiedKey::from_der(chain, key, provider).map_err(TlsError::setup)
    }
}

/// An Ed25519 seed as a PKCS#8 version 1 document (RFC 8410, section 7).
fn pkcs8(seed: &[u8; 32]) -> Vec<u8> {
    const PREFIX: [u8; 16] = [
        0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
    ];
    [PREFIX.as_slice(), seed].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_does_not_leak_node_name() {
        let key = ClusterKey::from_bytes([1; 32]);
        let other = ClusterKey::from_bytes([2; 32]);
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let node = NodeId::new("worker-with-a-name").unwrap();
        let leaf = CertificateAuthority::from_key(&key)
            .unwrap()
            .issue_leaf(&node, &provider)
            .unwrap();

        let bytes = leaf.cert[0].as_ref();
        let contains = |needle: &[u8]| bytes.windows(needle.len()).any(|window| window == needle);
        assert!(contains(b"starling node") && contains(ANY_NODE.as_bytes()));
        assert!(!contains(b"worker"));
        assert!(
            !contains(local_name(&node).split('.').next().unwrap().as_bytes()),
            "unkeyed name hash leaked"
        );

        let hashed_name = |key: &ClusterKey| {
            CertificateAuthority::from_key(key)
                .unwrap()
                .name_hasher
                .hash(&local_name(&node))
        };
        assert!(contains(hashed_name(&key).as_bytes()) && hashed_name(&key) != hashed_name(&other));
    }
}
