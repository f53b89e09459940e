//! Server-side UCX workers, each driven by its connection's thread.
//!
//! UCX never discards operations pending for a dead peer, so a worker shared by all peers would
//! spin on them and leak memory. Destroying a per-connection worker discards those operations.

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use ucx_sys::{Endpoint, Worker};

use super::active_message::send_pages;
use super::progress::{CHECK_INTERVAL_STEPS, PollOutcome, WorkerPoller};
use super::{UcxBackend, classify_error};
use crate::deadline_io::{WaitContext, is_readable};
use crate::error::{PeerRejection, TransferError};
use crate::server_backend::{MessageTransfer, PeerWorker, ServerBackend};
use crate::server_state::ServerWaitContext;

impl ServerBackend for UcxBackend {
    fn open_worker(
        self: Arc<Self>,
        peer_address: Option<&[u8]>,
    ) -> Result<Box<dyn PeerWorker>, TransferError> {
        let worker = Worker::new(&self.context)?;
        // SAFETY: the sender is trusted: it presented the connect token, which is shared only over
        // authenticated node-to-node connections.
        let endpoint = peer_address.map(|address| unsafe { worker.connect(address) });

        Ok(Box::new(UcxPeerWorker {
            endpoint: endpoint.transpose()?,
            address: worker.address()?,
            worker,
            _backend: self,
        }))
    }
}

/// Field order matters: the worker is dropped before the backend that owns the registered memory.
struct UcxPeerWorker {
    /// Present only when the peer uses active messages.
    endpoint: Option<Endpoint>,
    worker: Worker,
    address: Vec<u8>,
    _backend: Arc<UcxBackend>,
}

fn check_liveness(transfer: &MessageTransfer<'_>) -> Result<(), TransferError> {
    transfer.wait.check_active()?;
    (transfer.check_lease)()?;
    if is_readable(transfer.fd) {
        Err(TransferError::PeerDisconnected)
    } else {
        Ok(())
    }
}

impl PeerWorker for UcxPeerWorker {
    fn address(&self) -> &[u8] {
        &self.address
    }

    fn progress_until_readable(
        &self,
        fd: BorrowedFd<'_>,
        wait: &ServerWaitContext<'_>,
    ) -> Result<(), TransferError> {
        let mut poller = WorkerPoller::new();
        let mut busy_polls = 0_usize;
        loop {
            // While the worker is busy, check the socket only occasionally: the syscall costs more
            // than copying a message through shared memory.
            if busy_polls.is_multiple_of(CHECK_INTERVAL_STEPS) {
                wait.check_active()?;
                if is_readable(fd) {
                    return Ok(());
                }
            }
            match poller.poll(&self.worker, &[fd], wait)? {
                PollOutcome::Progressed => busy_polls += 1,
                PollOutcome::Idle | PollOutcome::Slept => busy_polls = 0,
            }
        }
    }

    fn send(&self, transfer: &MessageTransfer<'_>) -> Result<(), TransferError> {
        let endpoint = self.endpoint.as_ref().ok_or(PeerRejection::NotOffered)?;
        let mut poller = WorkerPoller::new();

        // `progress_until_readable` later flushes any messages that UCX has buffered.
        send_pages(endpoint, transfer.region, transfer.pages, |blocked| {
            if blocked {
                endpoint.check_connected().map_err(classify_error)?;
                if poller.poll(&self.worker, &[transfer.fd], transfer.wait)? == PollOutcome::Slept {
                    return check_liveness(transfer);
                }
            }

            if poller.step() {
                check_liveness(transfer)?;
            }
            Ok(())
        })
    }
}
