//! The cluster's keys and what they protect: sealed gossip datagrams, TLS for links and sessions.
//!
//! Called by membership and links. A node without a key that the others accept learns nothing and changes nothing. A
//! key is never printed or logged, and leaves the process only in its file and inside TLS. Reading order: `key` (one
//! secret), `ring` (those in force), `key_file`, `live` (the ring of a running node), `seal` (gossip), `certificates`,
//! `trust`, `tls`, `fading` (sessions end with their key).

mod certificates;
mod fading;
mod key;
mod key_file;
mod live;
mod reach;
mod ring;
mod seal;
mod socket;
mod tls;
mod trust;

#[cfg(test)]
mod hostile;

pub use fading::Fading;
pub use key::ClusterKey;
pub use key::KeyId;
pub use key::KeyIdError;
pub(crate) use key::SecretText;
pub use key_file::KeyError;
pub use live::Changed;
pub use live::Keys;
pub use ring::KEYS_MAX;
pub use ring::KeyRing;
pub use ring::NotARing;
pub use ring::RingError;
pub use seal::DATAGRAM_MAX;
pub use seal::Dropped;
pub use seal::OVERHEAD as SEAL_OVERHEAD;
pub use seal::Opener;
pub use seal::SealKey;
pub use seal::Sealer;
pub use seal::SenderId;
pub use socket::Socket;
pub use tls::Alpn;
pub use tls::Connection;
pub use tls::Tls;
pub use tls::TlsError;
