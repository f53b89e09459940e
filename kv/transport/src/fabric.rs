//! Entry point of the KV transfer data plane: owns a process's registered memory regions, listeners
//! and transports.

use std::fs;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::Arc;

use ucx_sys::Version;

use crate::batch::RegionId;
use crate::descriptor::{HostId, PROTOCOL_VERSION, RegionDescriptor, TransportOffer};
use crate::error::{PeerRejection, TransferError};
use crate::grant::{GrantTable, GrantToken};
use crate::in_process::InProcessTransport;
use crate::kind::TransportKind;
use crate::region::Region;
use crate::server::TcpEndpoint;
use crate::server_state::Host;
use crate::session::Session;
use crate::shm::ShmTransport;
use crate::tcp::TcpTransport;
use crate::tls::TlsCredentials;
use crate::ucx::{UcxConfig, UcxTransport};
use crate::{Transport, selection, server, sockets};

/// Data plane configuration.
#[derive(Debug, Clone)]
pub struct FabricConfig {
    /// ID of this data plane instance: 128 random bits, regenerated on every start.
    pub host: HostId,
    /// Random token that authorizes data connections.
    pub connect_token: GrantToken,
    /// Listen address. `None` disables incoming TCP, and UCX, which needs a TCP control connection.
    pub listen: Option<SocketAddr>,
    /// Address advertised to peers, if different from the listen address.
    pub advertise: Option<IpAddr>,
    /// Transports to enable where available.
    pub transports: Vec<TransportKind>,
    /// Used if `transports` includes UCX.
    pub ucx: UcxConfig,
}

impl FabricConfig {
    /// Enables all transports but plaintext TCP, and listens on an ephemeral loopback port.
    pub fn new(host: HostId, connect_token: GrantToken) -> Self {
        let listen = Some(SocketAddr::from(([127, 0, 0, 1], 0)));
        let transports = vec![
            TransportKind::Mem,
            TransportKind::Shm,
            TransportKind::Ucx,
            TransportKind::Tcp,
        ];
        Self {
            host,
            connect_token,
            listen,
            advertise: None,
            transports,
            ucx: UcxConfig::default(),
        }
    }
}

/// The data plane of one process. Dropping it stops the server threads and disconnects peers.
#[derive(Debug)]
pub struct Fabric {
    host: Arc<Host>,
    boot_id: Option<String>,
    transports: Vec<Box<dyn Transport>>,
    ucx_version: Result<Version, TransferError>,
    tcp_address: Option<SocketAddr>,
    tls: Option<TlsCredentials>,
    listener: Option<std::thread::JoinHandle<()>>,
}

/// Returns the kernel's boot ID, which tells whether two processes are on one machine.
pub fn read_boot_id() -> Option<String> {
    let contents = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(contents.trim().to_owned()).filter(|id| !id.is_empty())
}

impl Fabric {
    /// Starts the transports and listeners. Fails if a listener cannot be bound.
    pub fn start(config: FabricConfig) -> Result<Self, TransferError> {
        let host = Host::start(config.host, config.connect_token)?;
        let boot_id = read_boot_id();
        let is_enabled = |kind| config.transports.contains(&kind);

        let mut transports: Vec<Box<dyn Transport>> = Vec::new();
        if is_enabled(TransportKind::Mem) {
            transports.push(Box::new(InProcessTransport));
        }

        let mut unix_listener = None;
        if is_enabled(TransportKind::Shm) {
            unix_listener = Some(sockets::listen_unix(&sockets::unix_socket_name(host.id))?);
            transports.push(Box::new(ShmTransport {
                host: host.id,
                boot_id: boot_id.clone(),
            }));
        }

        let allow_plaintext = is_enabled(TransportKind::TcpPlaintext);
        let needs_tcp =
            is_enabled(TransportKind::Tcp) || is_enabled(TransportKind::Ucx) || allow_plaintext;
        let mut tcp = None;
        let mut tls = None;
        let mut advertised = None;
        if needs_tcp && let Some(address) = config.listen {
            let listener = TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            advertised = server::advertised_addr(&listener, config.advertise);
            let (credentials, server_config) = TlsCredentials::generate()?;
            tls = Some(credentials);
            tcp = Some(TcpEndpoint {
                listener,
                tls: server_config,
                allow_plaintext,
            });
        }

        let mut backend = None;
        let mut ucx_version = Err(TransferError::Disabled(TransportKind::Ucx));
        if let Some(control) = advertised.filter(|_| is_enabled(TransportKind::Ucx)) {
            let started = UcxTransport::start(&host, &config.ucx, control, boot_id.clone());
            ucx_version = started.map(|ucx| {
                backend = Some(ucx.server_backend());
                let version = ucx.version();
                transports.push(Box::new(ucx));
                version
            });
        }

        for kind in [TransportKind::Tcp, TransportKind::TcpPlaintext] {
            if is_enabled(kind) {
                transports.push(Box::new(TcpTransport { advertised, kind }));
            }
        }

        let has_listener = tcp.is_some() || unix_listener.is_some();
        let listener = has_listener
            .then(|| server::start(&host, tcp, unix_listener, backend))
            .transpose()?;

        Ok(Self {
            host,
            boot_id,
            transports,
            ucx_version,
            tcp_address: advertised,
            tls,
            listener,
        })
    }

    /// Whether the listener thread has exited, so that peers can no longer connect.
    pub fn has_failed(&self) -> bool {
        self.listener
            .as_ref()
            .is_some_and(std::thread::JoinHandle::is_finished)
    }

    /// The table of grants: time-limited permissions for peers to read byte ranges of registered
    /// regions.
    pub fn grants(&self) -> &Arc<GrantTable> {
        &self.host.grants
    }

    /// Available transports, in order of preference.
    pub fn kinds(&self) -> Vec<TransportKind> {
        self.transports
            .iter()
            .map(|transport| transport.kind())
            .collect()
    }

    /// The advertised address of the TCP listener, if there is one.
    pub fn tcp_address(&self) -> Option<SocketAddr> {
        self.tcp_address
    }

    /// Returns the loaded UCX version, or the reason UCX is unavailable.
    pub fn ucx_version(&self) -> Result<Version, TransferError> {
        self.ucx_version.clone()
    }

    /// Registers a region with every transport that accepts it. Peers need a grant to access it.
    pub fn register(&self, region: &Region) -> Result<RegionId, TransferError> {
        let id = self.host.register(region)?;
        for transport in &self.transports {
            if let Err(error) = transport.register(id, region) {
                tracing::warn!(
                    transport = %transport.kind(), %error,
                    "failed to register KV memory, so peers use another transport; raise `ulimit -l` or grant IPC_LOCK"
                );
            }
        }
        Ok(id)
    }

    /// Rejects new transfers of a region and releases it. Running transfers keep the memory mapped,
    /// but may fail. Unpinning a large region can block for seconds.
    pub fn deregister(&self, id: RegionId) {
        self.host.deregister(id);
        for transport in &self.transports {
            transport.deregister(id);
        }
    }

    /// Builds the descriptor that a peer needs to access `region`.
    pub fn describe(
        &self,
        region: RegionId,
        layout_digest: u64,
    ) -> Result<RegionDescriptor, TransferError> {
        let memory = self
            .host
            .region(region)
            .ok_or(PeerRejection::UnknownRegion)?;

        let offers = self.transports.iter().filter_map(|transport| {
            let kind = transport.kind();
            let address = transport.address(region, &memory)?;
            Some(TransportOffer { kind, address })
        });

        Ok(RegionDescriptor {
            version: PROTOCOL_VERSION,
            host: self.host.id,
            boot_id: self.boot_id.clone(),
            region,
            len: memory.len() as u64,
            layout_digest,
            connect_token: self.host.connect_token,
            offers: offers.collect(),
            tls: self.tls.clone(),
        })
    }

    /// Opens a session over `kind`. Fails with `Disabled` if this host lacks the transport, or
    /// `Unreachable` if the peer does.
    pub fn connect(
        &self,
        peer: &RegionDescriptor,
        kind: TransportKind,
    ) -> Result<Session, TransferError> {
        if peer.version != PROTOCOL_VERSION {
            return Err(PeerRejection::VersionMismatch.into());
        }

        let transport = self
            .transports
            .iter()
            .find(|transport| transport.kind() == kind);
        transport
            .ok_or(TransferError::Disabled(kind))?
            .connect(peer)
    }

    /// Returns a connected session over the fastest transport that both peers support. Blocks for
    /// up to twice [`super::PROBE_TIMEOUT`] per transport, plus one retry.
    pub fn connect_fastest(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        selection::connect_fastest(self, peer)
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        self.host.shutdown.trigger();
        // Wait for the listener to close, so that a successor can bind the same port.
        if let Some(listener) = self.listener.take()
            && listener.join().is_err()
        {
            tracing::error!("the KV listener thread panicked");
        }
    }
}
