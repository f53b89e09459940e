//! State of one KV transfer server (a *host*): its registered memory regions, the grants that let
//! peers access them, and the shutdown signal.
//!
//! Region IDs are never reused, so a stale descriptor or grant cannot reach a newer region. The
//! in-process transport finds its peers in a process-wide host registry.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};

use crate::batch::RegionId;
use crate::deadline_io::{WaitContext, WakeEvent};
use crate::descriptor::HostId;
use crate::error::{PeerRejection, TransferError};
use crate::grant::{Grant, GrantGuard, GrantTable, GrantToken};
use crate::region::Region;

/// Maximum number of regions per host.
pub const MAX_REGIONS: usize = 256;
/// Scratch region that peers read to test a connection and measure its bandwidth. The token that
/// authorizes connections is enough to read it.
pub const PROBE_REGION: RegionId = RegionId(u32::MAX);
/// Size of the probe region in bytes.
pub const PROBE_BYTES: usize = 1 << 20;

static HOSTS: LazyLock<Mutex<HashMap<u128, Weak<Host>>>> = LazyLock::new(Mutex::default);

/// State shared by the server's accept and connection threads.
#[derive(Debug)]
pub(crate) struct Host {
    pub(crate) id: HostId,
    pub(crate) connect_token: GrantToken,
    pub(crate) grants: Arc<GrantTable>,
    pub(crate) shutdown: ShutdownSignal,
    regions: RwLock<HashMap<RegionId, Region>>,
    next_region: AtomicU32,
    probe: Region,
}

/// Stops all server threads of a host.
#[derive(Debug)]
pub(crate) struct ShutdownSignal {
    wake_event: WakeEvent,
    triggered: AtomicBool,
}

impl ShutdownSignal {
    pub(crate) fn trigger(&self) {
        self.triggered.store(true, Ordering::Release);
        self.wake_event.notify();
    }

    pub(crate) fn is_triggered(&self) -> bool {
        self.triggered.load(Ordering::Acquire)
    }

    pub(crate) fn wait_context(&self, timeout: Option<Duration>) -> ServerWaitContext<'_> {
        ServerWaitContext {
            shutdown: self,
            deadline: timeout.map(|timeout| Instant::now() + timeout),
            spin: false,
        }
    }
}

/// Ends a server-side wait on shutdown or at an optional deadline.
#[derive(Debug)]
pub(crate) struct ServerWaitContext<'a> {
    shutdown: &'a ShutdownSignal,
    deadline: Option<Instant>,
    spin: bool,
}

impl ServerWaitContext<'_> {
    /// Spins before sleeping, for data that is expected immediately.
    pub(crate) fn with_spin(self) -> Self {
        Self { spin: true, ..self }
    }
}

impl WaitContext for ServerWaitContext<'_> {
    fn wake_event(&self) -> &WakeEvent {
        &self.shutdown.wake_event
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn check_active(&self) -> Result<(), TransferError> {
        if self.shutdown.is_triggered() {
            return Err(TransferError::Cancelled);
        }
        match self.deadline {
            Some(deadline) if Instant::now() >= deadline => Err(TransferError::Timeout),
            _ => Ok(()),
        }
    }

    fn should_spin(&self) -> bool {
        self.spin
    }
}

impl Host {
    /// Creates a host and adds it to the process-wide registry.
    pub(crate) fn start(id: HostId, connect_token: GrantToken) -> Result<Arc<Self>, TransferError> {
        let probe = Region::shared("starling-kv-probe", PROBE_BYTES)?;
        probe.populate()?;

        let grants = Arc::new(GrantTable::default());
        let century = Duration::from_secs(100 * 365 * 86_400);
        grants.issue(Grant {
            token: connect_token,
            region: PROBE_REGION,
            ranges: std::iter::once(0..PROBE_BYTES as u64).collect(),
            expires: Instant::now() + century,
        })?;

        let shutdown = ShutdownSignal {
            wake_event: WakeEvent::new()?,
            triggered: AtomicBool::new(false),
        };
        let host = Arc::new(Self {
            id,
            connect_token,
            grants,
            shutdown,
            regions: RwLock::default(),
            next_region: AtomicU32::new(0),
            probe,
        });

        let mut hosts = HOSTS.lock();
        hosts.retain(|_, host| host.strong_count() > 0);
        hosts.insert(id.0, Arc::downgrade(&host));
        Ok(host)
    }

    /// Looks up a running host in this process.
    pub(crate) fn find(id: HostId) -> Option<Arc<Self>> {
        let host = HOSTS.lock().get(&id.0)?.upgrade()?;
        (!host.shutdown.is_triggered()).then_some(host)
    }

    pub(crate) fn register(&self, region: &Region) -> Result<RegionId, TransferError> {
        let mut regions = self.regions.write();
        if regions.len() >= MAX_REGIONS {
            return Err(PeerRejection::Busy.into());
        }
        let id = RegionId(self.next_region.fetch_add(1, Ordering::Relaxed));
        regions.insert(id, region.clone());
        Ok(id)
    }

    pub(crate) fn deregister(&self, id: RegionId) {
        // Unmapping is slow, so the region is dropped after the lock is released.
        let _region = self.regions.write().remove(&id);
    }

    pub(crate) fn region(&self, id: RegionId) -> Option<Region> {
        if id == PROBE_REGION {
            return Some(self.probe.clone());
        }
        self.regions.read().get(&id).cloned()
    }

    /// Checks a request against its grant and the region's bounds. All transports go through this
    /// check.
    pub(crate) fn authorize(
        &self,
        token: GrantToken,
        region: RegionId,
        pages: &[(u64, u32)],
    ) -> Result<(Region, GrantGuard), PeerRejection> {
        let grant = self
            .grants
            .authorize(token, region, pages.iter().copied(), Instant::now())?;
        let region = self.region(region).ok_or(PeerRejection::UnknownRegion)?;

        match pages
            .iter()
            .position(|(offset, len)| !region.contains(*offset, u64::from(*len)))
        {
            Some(page) => Err(PeerRejection::NotGranted {
                page: u32::try_from(page).unwrap_or(u32::MAX),
            }),
            None => Ok((region, grant)),
        }
    }
}
