//! In-process transport. Enforces grants like the other transports.

use std::sync::{Arc, Weak};
use std::time::Instant;

use crate::batch::{Batch, ChecksumVerifier, Direction, RegionId};
use crate::descriptor::{RegionDescriptor, TransportKind, TransportOffer};
use crate::error::TransferError;
use crate::grant::AccessRequest;
use crate::host::Host;
use crate::region::Region;
use crate::session::{Session, TransportClient};
use crate::transfer::TransferProgress;
use crate::{Transport, copy};

/// Pages copied between deadline, cancellation and lease checks.
const CHECK_INTERVAL_PAGES: usize = 16;

/// Transport between hosts in the same process.
#[derive(Debug)]
pub struct InProcessTransport;

impl Transport for InProcessTransport {
    fn kind(&self) -> TransportKind {
        TransportKind::Mem
    }

    fn register(&self, _: RegionId, _: &Region) -> Result<(), TransferError> {
        Ok(())
    }

    fn offer(&self, _: RegionId) -> Option<TransportOffer> {
        Some(TransportOffer {
            kind: TransportKind::Mem,
            address: String::new(),
        })
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let host = Host::find(peer.host);
        let host = host
            .ok_or_else(|| TransferError::Unreachable("peer is not in this process".to_owned()))?;
        Session::start(
            TransportKind::Mem,
            peer.host,
            InProcessClient {
                host: Arc::downgrade(&host),
            },
        )
    }
}

struct InProcessClient {
    host: Weak<Host>,
}

impl TransportClient for InProcessClient {
    fn run(&mut self, batch: &Batch, progress: &TransferProgress) -> Result<(), TransferError> {
        let host = self
            .host
            .upgrade()
            .filter(|host| !host.shutdown.is_triggered())
            .ok_or(TransferError::PeerDisconnected)?;
        let pages: Vec<(u64, u32)> = batch
            .pages
            .iter()
            .map(|page| (page.remote, page.len))
            .collect();
        let access = AccessRequest {
            token: batch.grant,
            direction: batch.direction,
            region: batch.remote,
        };
        let (remote, grant) = host.authorize(access, &pages)?;
        copy_pages(batch, &remote, progress, || {
            if host.shutdown.is_triggered() {
                return Err(TransferError::PeerDisconnected);
            }
            Ok(grant.check_valid(Instant::now())?)
        })
    }
}

/// Copies a batch between two local mappings, calling `check_lease` periodically and at the end.
pub(crate) fn copy_pages(
    batch: &Batch,
    remote: &Region,
    progress: &TransferProgress,
    mut check_lease: impl FnMut() -> Result<(), TransferError>,
) -> Result<(), TransferError> {
    // Two transfers can deadlock only if a lease has ended, which `check_lease` detects.
    let mut keep_waiting = || progress.check_active().and_then(|()| check_lease());
    let _guards = match batch.direction {
        Direction::Pull => [
            batch
                .local
                .lock_while(Vec::new(), batch.local_ranges(), &mut keep_waiting)?,
            remote.lock_while(batch.remote_ranges(), Vec::new(), &mut keep_waiting)?,
        ],
        Direction::Push => [
            remote.lock_while(Vec::new(), batch.remote_ranges(), &mut keep_waiting)?,
            batch
                .local
                .lock_while(batch.local_ranges(), Vec::new(), &mut keep_waiting)?,
        ],
    };
    let mut verifier = ChecksumVerifier::new(&batch.checksums, batch.pages.len());
    let mut verified = 0;
    for (index, page) in batch.pages.iter().enumerate() {
        if index % CHECK_INTERVAL_PAGES == 0 {
            progress.check_active()?;
            check_lease()?;
            copy::fence();
            progress.advance(verified);
        }
        let pointers = (
            batch.local.ptr_at(page.local, u64::from(page.len)),
            remote.ptr_at(page.remote, u64::from(page.len)),
        );
        let (Some(local), Some(remote)) = pointers else {
            return Err(TransferError::OutOfBounds { page: index });
        };
        let (from, to) = match batch.direction {
            Direction::Pull => (remote, local),
            Direction::Push => (local, remote),
        };
        // SAFETY: both ranges are in bounds; `_guards` locks `from` for reading and `to` for
        // writing.
        let checksum =
            unsafe { copy::copy_page(from, to, page.len as usize, verifier.is_enabled()) };
        verified = verifier.verify_next(checksum)?;
    }
    copy::fence();
    check_lease()?;
    progress.advance(verified);
    Ok(())
}
