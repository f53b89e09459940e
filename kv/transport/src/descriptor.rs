//! Region descriptors: the addresses and credentials a peer needs to access a region, a memory area
//! registered for KV transfers.
//!
//! A descriptor (about 1 KiB) contains the connect token, TLS keys and UCX keys, so it must be sent
//! only over encrypted, authenticated connections.

use std::net::SocketAddr;
use std::sync::Arc;

use rustls::ClientConfig;
use serde::{Deserialize, Serialize};

use crate::batch::RegionId;
use crate::error::{ConnectError, TransferError};
use crate::grant::GrantToken;
use crate::kind::TransportKind;
use crate::tls::TlsCredentials;

/// Data plane protocol version. Peers must match exactly.
pub const PROTOCOL_VERSION: u16 = 3;

/// Random 128-bit ID of a *host*: one running instance of the KV transfer data plane, not a
/// machine. Regenerated on every start.
#[derive(derive_more::Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[debug("HostId({_0:032x})")]
pub struct HostId(pub u128);

/// A transport and address at which a region is available.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransportOffer {
    /// The offered transport.
    pub kind: TransportKind,
    /// A socket address for `tcp`, a socket name for `shm`, a control address and remote keys for
    /// `ucx`, and empty for `mem`.
    pub address: String,
}

/// Connection details for one region of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionDescriptor {
    /// The [`PROTOCOL_VERSION`] of the host that owns the region.
    pub version: u16,
    /// The host that owns the region.
    pub host: HostId,
    /// Kernel boot ID, used to detect peers on the same machine. `None` if it is unreadable.
    pub boot_id: Option<String>,
    /// The region's ID on its host.
    pub region: RegionId,
    /// Region size in bytes.
    pub len: u64,
    /// Digest of the block layout ([`starling_kv::layout::KvLayout::digest`]).
    pub layout_digest: u64,
    /// Authorizes data connections. By itself, it gives access only to the scratch region used to
    /// benchmark transports.
    pub connect_token: GrantToken,
    /// Available transports, in order of preference.
    pub offers: Vec<TransportOffer>,
    /// Keys for connections to the host's TCP listener, if it has one.
    #[serde(default)]
    pub tls: Option<TlsCredentials>,
}

impl RegionDescriptor {
    /// Returns the address offered for `kind`.
    pub fn address(&self, kind: TransportKind) -> Option<&str> {
        self.offers
            .iter()
            .find(|offer| offer.kind == kind)
            .map(|offer| offer.address.as_str())
    }

    /// Fails if the descriptor has no keys, so that a connection never falls back to plaintext.
    pub(crate) fn tls_config(&self) -> Result<Arc<ClientConfig>, TransferError> {
        let credentials = self.tls.as_ref().ok_or(ConnectError::NoTlsKeys)?;
        credentials.client_config()
    }

    /// Whether the region is on the machine with this kernel boot ID.
    pub(crate) fn is_on_machine(&self, boot_id: Option<&str>) -> bool {
        boot_id.is_some() && self.boot_id.as_deref() == boot_id
    }

    pub(crate) fn socket_addr(&self, kind: TransportKind) -> Option<SocketAddr> {
        self.address(kind)?.parse().ok()
    }
}
