//! Cluster keys, gossip encryption, and mutual TLS for links and sessions.
//!
//! A node without an accepted key can neither read nor modify cluster state. Keys are never logged
//! and leave the process only in the key file or over TLS.

mod keys;
mod gossip_encryption;
mod tls;

#[cfg(test)]
mod fuzz_tests;

pub use tls::revocable_stream::RevocableStream;
pub use keys::cluster_key::ClusterKey;
pub use keys::cluster_key::KeyId;
pub use keys::cluster_key::KeyIdError;
pub(crate) use keys::cluster_key::SecretText;
pub use keys::file::KeyFileError;
pub use keys::live_ring::KeyRingUpdate;
pub use keys::live_ring::LiveKeyRing;
pub use keys::ring::MAX_KEYS;
pub use keys::ring::KeyRing;
pub use keys::ring::ParseKeyRingError;
pub use keys::ring::KeyRingError;
pub use gossip_encryption::MAX_DATAGRAM_BYTES;
pub use gossip_encryption::DropReason;
pub use gossip_encryption::OVERHEAD as SEAL_OVERHEAD;
pub use gossip_encryption::GossipOpener;
pub use gossip_encryption::GossipKey;
pub use gossip_encryption::GossipSealer;
pub use gossip_encryption::SenderId;
pub use tls::buffered_socket::BufferedSocket;
pub use tls::Alpn;
pub use tls::Connection;
pub use tls::ClusterTls;
pub use tls::TlsError;
