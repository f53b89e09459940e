//! The cluster's keys and what they protect: sealed gossip datagrams, TLS for links and sessions.
//!
//! Called by membership and links. A node without a key that the others accept learns nothing and changes nothing. A
//! key is never printed or logged, and leaves the process only in its file and inside TLS. Reading order: `key` (one
//! secret), `ring` (those in force), `key_file`, `live` (the ring of a running node), `seal` (gossip), `certificates`,
//! `trust`, `tls`, `fading` (sessions end with their key).

mod keys;
mod gossip_encryption;
mod tls;

#[cfg(test)]
mod fuzz_tests;

pub use tls::revocable_stream::Fading;
pub use keys::cluster_key::ClusterKey;
pub use keys::cluster_key::KeyId;
pub use keys::cluster_key::KeyIdError;
pub(crate) use keys::cluster_key::SecretText;
pub use keys::file::KeyError;
pub use keys::live_ring::Changed;
pub use keys::live_ring::Keys;
pub use keys::ring::KEYS_MAX;
pub use keys::ring::KeyRing;
pub use keys::ring::NotARing;
pub use keys::ring::RingError;
pub use gossip_encryption::DATAGRAM_MAX;
pub use gossip_encryption::Dropped;
pub use gossip_encryption::OVERHEAD as SEAL_OVERHEAD;
pub use gossip_encryption::Opener;
pub use gossip_encryption::SealKey;
pub use gossip_encryption::Sealer;
pub use gossip_encryption::SenderId;
pub use tls::buffered_socket::Socket;
pub use tls::Alpn;
pub use tls::Connection;
pub use tls::Tls;
pub use tls::TlsError;
