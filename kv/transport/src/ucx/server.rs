//! Server-side UCX workers, each driven by its connection's thread.
//!
//! UCX never discards operations pending for a dead peer, so a worker shared by all peers would
//! spin on them and leak memory. Destroying a per-connection worker discards those operations and
//! any writes from the peer that have not been applied yet.

use std::os::fd::BorrowedFd;
use std::rc::Rc;
use std::sync::Arc;

use ucx_sys::{Endpoint, Worker};

use super::active_message::{MessageReceiver, send_pages};
use super::progress::{PollOutcome, WorkerPoller};
use super::{UcxBackend, classify_error, local_error};
use crate::deadline_io::{WaitContext, is_readable};
use crate::error::{PeerRejection, TransferError};
use crate::region::RegionGuard;
use crate::server_backend::{MessageTransfer, PeerWorker, ServerBackend};
use crate::server_state::ServerWaitContext;

/// Worker polls between checks of the control connection.
const CHECK_INTERVAL_STEPS: usize = 16;

impl ServerBackend for UcxBackend {
    fn open_worker(
        self: Arc<Self>,
        peer_address: &[u8],
    ) -> Result<Box<dyn PeerWorker>, TransferError> {
        let worker = Worker::new(&self.context).map_err(local_error)?;
        let receiver = Rc::<MessageReceiver>::default();
        let handler = Rc::clone(&receiver);
        worker
            .on_message(move |header, bytes| handler.handle_message(header, bytes))
            .map_err(local_error)?;
        let endpoint = match peer_address.is_empty() {
            true => None,
            // SAFETY: the sender is trusted: it presented the connect token, which is shared only
            // over authenticated node-to-node connections.
            false => Some(unsafe { worker.connect(peer_address) }.map_err(local_error)?),
        };
        let address = worker.address().map_err(local_error)?;
        Ok(Box::new(UcxPeerWorker {
            endpoint,
            worker,
            receiver,
            address,
            _backend: self,
        }))
    }
}

/// Field order matters: the worker is dropped before the backend that owns the registered memory.
struct UcxPeerWorker {
    /// Present only when the peer uses active messages.
    endpoint: Option<Endpoint>,
    worker: Worker,
    receiver: Rc<MessageReceiver>,
    address: Vec<u8>,
    _backend: Arc<UcxBackend>,
}

impl UcxPeerWorker {
    fn poll_worker(
        &self,
        transfer: &MessageTransfer<'_>,
        poller: &mut WorkerPoller,
        steps: &mut usize,
    ) -> Result<(), TransferError> {
        match poller.poll(&self.worker, &[transfer.fd], transfer.wait)? {
            PollOutcome::Slept => check_liveness(transfer),
            PollOutcome::Progressed | PollOutcome::Idle => check_periodically(transfer, steps),
        }
    }
}

fn check_periodically(
    transfer: &MessageTransfer<'_>,
    steps: &mut usize,
) -> Result<(), TransferError> {
    *steps += 1;
    if steps.is_multiple_of(CHECK_INTERVAL_STEPS) {
        check_liveness(transfer)
    } else {
        Ok(())
    }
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
        let mut steps = 0;
        send_pages(endpoint, transfer.region, transfer.pages, |blocked| {
            if !blocked {
                return check_periodically(transfer, &mut steps);
            }
            endpoint.check_connected().map_err(classify_error)?;
            self.poll_worker(transfer, &mut poller, &mut steps)
        })?;
        // `progress_until_readable` flushes any messages that UCX has buffered.
        Ok(())
    }

    fn start_receive(&self, transfer: &MessageTransfer<'_>, guard: RegionGuard) {
        self.receiver
            .start_receive(guard, transfer.pages.to_vec(), transfer.checksums.clone());
    }

    fn finish_receive(&self, transfer: &MessageTransfer<'_>) -> Result<(), TransferError> {
        let mut poller = WorkerPoller::new();
        let mut steps = 0;
        let outcome = loop {
            match self.receiver.status() {
                Ok((_, true)) => break Ok(()),
                Ok(_) => {}
                Err(error) => break Err(error),
            }
            if let Err(error) = self.poll_worker(transfer, &mut poller, &mut steps) {
                break Err(error);
            }
        };
        self.receiver.close();
        outcome
    }
}
