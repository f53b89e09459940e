//! Cluster keys, gossip encryption, and mutual TLS for connections between nodes.
//!
//! A node without an accepted key can neither read nor modify cluster state. Keys are never logged
//! and leave the process only in the key file or over TLS.

mod gossip_encryption;
mod hkdf;
mod keys;
mod tls;

#[cfg(test)]
mod fuzz_tests;

pub use gossip_encryption::{
    DropReason, GossipKey, GossipOpener, GossipSealer, MAX_DATAGRAM_BYTES,
    OVERHEAD as SEAL_OVERHEAD, SenderId,
};
pub(crate) use keys::cluster_key::SecretText;
pub use keys::cluster_key::{ClusterKey, KeyId, KeyIdError};
pub use keys::file::KeyFileError;
pub use keys::live_ring::{KeyRingUpdate, LiveKeyRing};
pub use keys::ring::{KeyRing, KeyRingError, MAX_KEYS, ParseKeyRingError};
pub use tls::bulk::BulkHandshake;
pub use tls::revocable_stream::RevocableStream;
pub use tls::{Alpn, ClusterTls, Connection, TlsError};
