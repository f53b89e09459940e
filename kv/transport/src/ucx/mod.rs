//! UCX transport: one-sided reads over RDMA, and active messages over shared memory and TCP.
//!
//! A TLS control connection carries a message before and after each batch of copies. These let the
//! memory's owner authorize the batch and track that the memory is in use. The connection also
//! detects peer failure, which UCX alone reports late or never. Each connection has its own UCX
//! worker on both sides, and a failed endpoint is never reused.
//!
//! # UCX over TCP
//!
//! UCX aborts the process if a peer resets a TCP connection during an emulated RMA read (seen in
//! 1.13 and 1.22) or a zero-copy send (seen in 1.13). Buffered active messages survive a reset, so
//! enabling TCP turns off both RMA and zero-copy sends.
//!
//! # Security
//!
//! UCX has neither encryption nor authentication. A remote key exposes its whole memory region, so
//! keys and worker addresses are exchanged only over TLS. A process that can reach a worker
//! can write anywhere in that worker's process, although regions are registered for remote reads
//! only. UCX over TCP is therefore disabled unless [`UcxConfig::transports`] enables it, because
//! any machine on the network could connect.

mod active_message;
mod address;
mod client;
mod progress;
mod rma_plan;
mod server;
#[cfg(test)]
mod tests;
mod two_sided;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use address::{RmaWindow, UcxAddress};
use client::{UcxClient, UcxClientConfig};
use parking_lot::Mutex;
use ucx_sys::{Context, Library, MemoryRegistration, MemoryType, UcxError, Version};

use crate::Transport;
use crate::batch::RegionId;
use crate::descriptor::RegionDescriptor;
use crate::error::{ConnectError, TransferError};
use crate::kind::TransportKind;
use crate::region::Region;
use crate::server_backend::ServerBackend;
use crate::server_state::{Host, PROBE_BYTES, PROBE_REGION};
use crate::session::Session;

/// Default `UCX_TLS` value. Excludes TCP (see the module docs) and cross-memory attach, which is
/// slower than UCX's shared memory.
const DEFAULT_TRANSPORTS: &str = "^tcp,cma";

/// UCX shared-memory segment size, which fits [`active_message::MAX_MESSAGE_BYTES`] plus UCX
/// headers. The 8 KiB default would split a 16 KiB page in three.
const SHM_SEGMENT_BYTES: &str = "16640";

const MAX_INFLIGHT_OPS: usize = 64;

/// Statuses that indicate a local error: no memory, invalid parameter, not implemented,
/// unsupported. All others are treated as peer failure.
const LOCAL_ERROR_CODES: [i8; 4] = [-4, -5, -8, -22];

/// UCX library location and options.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UcxConfig {
    /// Path to `libucp.so.0`, with its dependencies in the same directory. `None` uses the system
    /// library.
    pub library: Option<PathBuf>,
    /// UCX transports in `UCX_TLS` syntax; the environment variable is ignored. `None` enables all
    /// but TCP and CMA.
    pub transports: Option<String>,
    /// Uses one-sided operations for same-machine peers too. Useful with hardware support. Ignored
    /// if `transports` enables TCP.
    pub one_sided: bool,
}

impl UcxConfig {
    /// Loads and initializes UCX without listening, and returns its version.
    ///
    /// # Errors
    /// Fails if the library is missing or none of the transports is available.
    pub fn probe(&self) -> Result<Version, TransferError> {
        Ok(self.open_context(None)?.library().version())
    }

    /// Returns whether UCX may send data over TCP, where one-sided reads are unsafe.
    pub fn enables_tcp(&self) -> bool {
        self.transports.as_deref().is_some_and(enables_tcp)
    }

    /// Loads UCX and creates a context. `net_device`, such as `mlx5_0:1`, restricts it to one NIC
    /// unless `UCX_NET_DEVICES` is set.
    pub fn open_context(&self, net_device: Option<&str>) -> Result<Arc<Context>, TransferError> {
        let is_unset = |name| std::env::var_os(name).is_none();
        let library = Library::load(self.library.as_deref(), is_unset("UCX_LOG_LEVEL"))?;

        let mut options = options(self);
        let net_device = net_device.filter(|_| is_unset("UCX_NET_DEVICES"));
        options.extend(net_device.map(|name| ("NET_DEVICES", name)));
        Ok(Context::open(&library, &options)?)
    }
}

/// Transport between hosts that both have UCX.
#[derive(derive_more::Debug)]
#[debug("Ucx({}, {control})", self.version())]
pub struct UcxTransport {
    backend: Arc<UcxBackend>,
    control: SocketAddr,
    /// This machine's kernel boot ID. Peers with the same ID are local and use active messages.
    /// `None` if one-sided mode is forced.
    boot_id: Option<String>,
    tcp_enabled: bool,
}

/// UCX context and memory registrations shared by all sessions.
struct UcxBackend {
    regions: Mutex<Vec<RegisteredRegion>>,
    context: Arc<Context>,
}

/// Field order matters: deregister the memory before unmapping it.
struct RegisteredRegion {
    id: RegionId,
    memory: Arc<MemoryRegistration>,
    region: Region,
}

/// Classifies a failed operation as a local error or a peer failure.
fn classify_error(error: UcxError) -> TransferError {
    if LOCAL_ERROR_CODES.contains(&error.code) {
        error.into()
    } else {
        TransferError::PeerDisconnected
    }
}

/// UCX options, without the `UCX_` prefix. Shared-memory transports need `MM_ERROR_HANDLING` to
/// accept endpoints with peer error handling.
fn options(config: &UcxConfig) -> Vec<(&'static str, &str)> {
    let transports = config.transports.as_deref().unwrap_or(DEFAULT_TRANSPORTS);
    let mut options = vec![
        ("TLS", transports),
        ("MM_ERROR_HANDLING", "y"),
        ("MM_SEG_SIZE", SHM_SEGMENT_BYTES),
    ];
    if enables_tcp(transports) {
        // See "UCX over TCP" in the module docs.
        options.push(("ZCOPY_THRESH", "inf"));
    }
    options
}

/// Whether a `UCX_TLS` value lets UCX send data over TCP. A leading `^` makes the value a deny
/// list, and a backslash turns off alias expansion for a name.
fn enables_tcp(transports: &str) -> bool {
    let lists_tcp = |list: &str| {
        list.split(',')
            .any(|name| matches!(name, "tcp" | "\\tcp" | "all"))
    };
    match transports.strip_prefix('^') {
        Some(denied) => !lists_tcp(denied),
        None => lists_tcp(transports),
    }
}

impl UcxTransport {
    /// Loads UCX. `control` is the advertised control address.
    pub(crate) fn start(
        host: &Arc<Host>,
        config: &UcxConfig,
        control: SocketAddr,
        boot_id: Option<String>,
    ) -> Result<Self, TransferError> {
        let context = config.open_context(None)?;

        let ucx = Self {
            backend: Arc::new(UcxBackend {
                regions: Mutex::default(),
                context,
            }),
            control,
            boot_id: boot_id.filter(|_| !config.one_sided),
            tcp_enabled: config.enables_tcp(),
        };

        if let Some(probe) = host.region(PROBE_REGION) {
            ucx.register(PROBE_REGION, &probe)?;
        }
        Ok(ucx)
    }

    pub(crate) fn version(&self) -> Version {
        self.backend.context.library().version()
    }

    pub(crate) fn server_backend(&self) -> Arc<dyn ServerBackend> {
        Arc::clone(&self.backend) as Arc<dyn ServerBackend>
    }
}

impl UcxBackend {
    /// Returns the region's registration, if any. UCX registers other memory on demand.
    fn registration(&self, region: &Region) -> Option<Arc<MemoryRegistration>> {
        self.regions
            .lock()
            .iter()
            .find(|entry| entry.region.ptr_eq(region))
            .map(|entry| Arc::clone(&entry.memory))
    }

    fn window(&self, id: RegionId) -> Option<RmaWindow> {
        let regions = self.regions.lock();
        let RegisteredRegion { memory, region, .. } =
            regions.iter().find(|entry| entry.id == id)?;
        Some(RmaWindow {
            base: region.base() as u64,
            key: memory.pack_rkey().ok()?,
        })
    }
}

impl Transport for UcxTransport {
    fn kind(&self) -> TransportKind {
        TransportKind::Ucx
    }

    fn register(&self, id: RegionId, region: &Region) -> Result<(), TransferError> {
        // SAFETY: `RegisteredRegion` keeps the mapping alive until it is deregistered, and every
        // transfer holds the region until its operations complete or its worker is destroyed.
        let memory = unsafe {
            self.backend
                .context
                .register(region.base(), region.len(), MemoryType::Host)
        }?;
        self.backend.regions.lock().push(RegisteredRegion {
            id,
            memory: Arc::new(memory),
            region: region.clone(),
        });
        Ok(())
    }

    fn deregister(&self, id: RegionId) {
        let mut regions = self.backend.regions.lock();
        let removed = regions.extract_if(.., |entry| entry.id == id).next();
        // Unpinning is slow, so release the lock first.
        drop(regions);
        drop(removed);
    }

    fn address(&self, region: RegionId, _: &Region) -> Option<String> {
        let address = UcxAddress {
            control: self.control,
            window: self.backend.window(region)?,
            probe: self.backend.window(PROBE_REGION)?,
        };
        Some(address.to_string())
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let ucx_address = peer
            .address(TransportKind::Ucx)
            .and_then(|address| address.parse::<UcxAddress>().ok())
            .ok_or(ConnectError::NotOffered(TransportKind::Ucx))?;

        let config = UcxClientConfig {
            backend: Arc::clone(&self.backend),
            control: ucx_address.control,
            tls: peer.tls_config()?,
            connect_token: peer.connect_token,
            windows: [
                (peer.region, peer.len, ucx_address.window),
                (PROBE_REGION, PROBE_BYTES as u64, ucx_address.probe),
            ],
            use_messages: self.tcp_enabled || peer.is_on_machine(self.boot_id.as_deref()),
        };
        Session::start(TransportKind::Ucx, || UcxClient {
            config,
            connection: None,
        })
    }
}
