//! In-process transport: copies pages (byte ranges) directly between two memory regions.
//!
//! As on the other transports, access to the peer's region needs a *grant*, a permission that lasts
//! for a limited time (its *lease*).

use std::sync::{Arc, Weak};
use std::time::Instant;

use crate::batch::{Batch, RegionId};
use crate::checksum::verify_page;
use crate::descriptor::RegionDescriptor;
use crate::error::{ConnectError, TransferError};
use crate::kind::TransportKind;
use crate::region::Region;
use crate::server_state::Host;
use crate::session::{Session, TransportClient};
use crate::transfer_handle::TransferProgress;
use crate::{Transport, copy};

/// Pages copied between deadline, cancellation and lease checks.
const CHECK_INTERVAL_PAGES: usize = 16;

/// Transport between data plane instances in the same process.
#[derive(Debug)]
pub struct InProcessTransport;

impl Transport for InProcessTransport {
    fn kind(&self) -> TransportKind {
        TransportKind::Mem
    }

    fn address(&self, _: RegionId, _: &Region) -> Option<String> {
        Some(String::new())
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let host = Host::find(peer.host).ok_or(ConnectError::NotOffered(TransportKind::Mem))?;
        let host = Arc::downgrade(&host);
        Session::start(TransportKind::Mem, || InProcessClient { host })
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
        let (remote, grant) = host.authorize(batch.grant, batch.remote, &batch.remote_pages())?;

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
    // Two transfers can wait on each other's locks only if one's pages were reused after its lease
    // ended. `check_lease` then fails, which breaks the deadlock.
    let mut keep_waiting = || progress.check_active().and_then(|()| check_lease());
    let _destination = batch.lock_local(&mut keep_waiting)?;
    let _source = remote.lock_while(batch.remote_ranges(), Vec::new(), &mut keep_waiting)?;

    let expected = batch.checksums.as_deref();
    for (index, page) in batch.pages.iter().enumerate() {
        if index % CHECK_INTERVAL_PAGES == 0 {
            progress.check_active()?;
            check_lease()?;
            copy::fence();
            progress.advance(index);
        }

        let from = remote.page_ptr(index, page.remote, page.len)?;
        let to = batch.local.page_ptr(index, page.local, page.len)?;
        // SAFETY: both ranges are in bounds; the guards lock `from` for reading and `to` for
        // writing.
        let checksum = unsafe { copy::copy_page(from, to, page.len as usize, expected.is_some()) };
        verify_page(expected, index, checksum)?;
    }

    copy::fence();
    check_lease()?;
    progress.advance(batch.pages.len());
    Ok(())
}
