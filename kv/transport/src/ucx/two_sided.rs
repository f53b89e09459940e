//! Client side of a two-sided (active message) transfer.
//!
//! The server authorizes the request on the control socket, the pages (byte ranges) are sent as UCX
//! messages, and the server reports the final status on the socket. The caller must drop the
//! connection after a mid-transfer error.

use std::os::fd::AsFd;

use super::active_message::send_pages;
use super::client::{CHECK_INTERVAL_STEPS, UcxConnection};
use super::progress::{PollOutcome, WorkerPoller};
use crate::batch::{Batch, Direction};
use crate::deadline_io::is_closed;
use crate::error::TransferError;
use crate::protocol::Op;
use crate::tcp::{read_response, send_request};
use crate::transfer_handle::TransferProgress;

pub(super) struct TwoSidedTransfer<'a> {
    pub(super) batch: &'a Batch,
    pub(super) progress: &'a TransferProgress,
    pub(super) connection: &'a UcxConnection,
}

pub(super) enum TwoSidedError {
    /// Failed before any page was sent. The connection may be reusable.
    Setup(TransferError),
    /// Failed mid-transfer. The connection must be dropped.
    InFlight(TransferError),
}

impl TwoSidedTransfer<'_> {
    pub(super) fn run(&self) -> Result<(), TwoSidedError> {
        let outcome = match self.begin() {
            Err(error) => Err(TwoSidedError::Setup(error)),
            Ok(()) => match self.batch.direction {
                Direction::Pull => self
                    .pull()
                    .map_err(|error| TwoSidedError::InFlight(self.root_cause(error))),
                Direction::Push => self.push().map_err(TwoSidedError::InFlight),
            },
        };
        self.connection.receiver.close();
        outcome
    }

    /// A server that rejects a running pull also closes its endpoint, which the client may notice
    /// before the rejection.
    fn root_cause(&self, error: TransferError) -> TransferError {
        let socket = &self.connection.socket;
        if error == TransferError::PeerDisconnected && socket.is_readable() {
            return read_response(socket, self.progress).err().unwrap_or(error);
        }
        error
    }

    /// Prepares the receiver for a pull, then waits for the server to authorize the batch.
    fn begin(&self) -> Result<(), TransferError> {
        let batch = self.batch;
        let op = match batch.direction {
            Direction::Pull => {
                let guard = batch.lock_local(|| self.progress.check_active())?;
                let receiver = &self.connection.receiver;
                receiver.start_receive(guard, batch.local_pages(), batch.checksums.clone());
                Op::MessagePull
            }
            Direction::Push => Op::MessagePush,
        };
        let socket = &self.connection.socket;
        send_request(socket, op, batch, batch.remote_checksums(), self.progress)?;
        read_response(socket, self.progress).map(drop)
    }

    fn pull(&self) -> Result<(), TransferError> {
        let mut poller = WorkerPoller::new();
        let mut steps = 0;
        let mut reported = 0;
        let mut server_done = false;
        loop {
            let (verified, complete) = self.connection.receiver.status()?;
            if verified > reported {
                self.progress.advance(verified);
                reported = verified;
            }
            if complete {
                // The final response confirms that this client's access permission did not expire
                // while the server read the pages.
                return if server_done {
                    Ok(())
                } else {
                    read_response(&self.connection.socket, self.progress).map(drop)
                };
            }
            if self.poll_worker(&mut poller, &mut steps, !server_done)?
                && self.connection.socket.is_readable()
            {
                // Either an error, or a final response that overtook the last messages.
                read_response(&self.connection.socket, self.progress)?;
                server_done = true;
            }
        }
    }

    fn push(&self) -> Result<(), TransferError> {
        let mut poller = WorkerPoller::new();
        let mut steps = 0;
        let socket = &self.connection.socket;
        let endpoint = &self.connection.endpoint;
        let pages = self.batch.local_pages();
        send_pages(endpoint, &self.batch.local, &pages, |blocked| {
            let check_socket = if blocked {
                self.poll_worker(&mut poller, &mut steps, true)?
            } else {
                self.check_periodically(&mut steps)?
            };
            if check_socket && socket.is_readable() {
                // The server responds before all pages are sent only to report an error.
                return read_response(&self.connection.socket, self.progress)
                    .and(Err(TransferError::PeerDisconnected));
            }
            Ok(())
        })?;
        while !socket.is_readable() {
            // Progress the worker to flush buffered messages.
            self.poll_worker(&mut poller, &mut steps, true)?;
        }
        read_response(&self.connection.socket, self.progress)?;
        self.progress.advance(self.batch.pages.len());
        Ok(())
    }

    /// Polls the worker once. With `watch_socket`, control messages also wake the thread. Returns
    /// `true` when the caller should check the control socket.
    fn poll_worker(
        &self,
        poller: &mut WorkerPoller,
        steps: &mut usize,
        watch_socket: bool,
    ) -> Result<bool, TransferError> {
        if watch_socket && self.connection.socket.has_buffered_input() {
            return Ok(true);
        }
        let socket = [self.connection.socket.as_fd()];
        let extra_fds = if watch_socket { &socket[..] } else { &[] };
        match poller.poll(&self.connection.worker, extra_fds, self.progress)? {
            PollOutcome::Slept => self.check_liveness().map(|()| true),
            PollOutcome::Progressed | PollOutcome::Idle => self.check_periodically(steps),
        }
    }

    fn check_periodically(&self, steps: &mut usize) -> Result<bool, TransferError> {
        *steps += 1;
        if !steps.is_multiple_of(CHECK_INTERVAL_STEPS) {
            return Ok(false);
        }
        self.check_liveness().map(|()| true)
    }

    fn check_liveness(&self) -> Result<(), TransferError> {
        self.progress.check_active()?;
        self.connection.check_connected()?;
        if is_closed(self.connection.socket.as_fd()) {
            Err(TransferError::PeerDisconnected)
        } else {
            Ok(())
        }
    }
}
