//! Client side of a two-sided (active message) transfer.
//!
//! The server authorizes the request on the control socket, the pages (byte ranges) are sent as UCX
//! messages, and the server reports the final status on the socket. The caller must drop the
//! connection after a mid-transfer error.

use std::os::fd::AsFd;

use super::client::UcxConnection;
use super::progress::{PollOutcome, WorkerPoller};
use crate::batch::Batch;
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
            Ok(()) => self
                .pull()
                .map_err(|error| TwoSidedError::InFlight(self.root_cause(error))),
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

    /// Prepares the receiver, then waits for the server to authorize the batch.
    fn begin(&self) -> Result<(), TransferError> {
        let guard = self.batch.lock_local(|| self.progress.check_active())?;
        self.connection.receiver.start_receive(guard, self.batch);

        let socket = &self.connection.socket;
        send_request(socket, Op::MessagePull, self.batch, self.progress)?;
        read_response(socket, self.progress).map(drop)
    }

    fn pull(&self) -> Result<(), TransferError> {
        let mut poller = WorkerPoller::new();
        let mut server_done = false;

        loop {
            let (verified, complete) = self.connection.receiver.status()?;
            self.progress.advance(verified);

            if complete {
                // The final response confirms that this client's access permission did not expire
                // while the server read the pages.
                return if server_done {
                    Ok(())
                } else {
                    read_response(&self.connection.socket, self.progress).map(drop)
                };
            }

            if self.poll_worker(&mut poller, !server_done)? && self.connection.socket.is_readable()
            {
                // Either an error, or a final response that overtook the last messages.
                read_response(&self.connection.socket, self.progress)?;
                server_done = true;
            }
        }
    }

    /// Polls the worker once. With `watch_socket`, control messages also wake the thread. Returns
    /// `true` when the caller should check the control socket.
    fn poll_worker(
        &self,
        poller: &mut WorkerPoller,
        watch_socket: bool,
    ) -> Result<bool, TransferError> {
        if watch_socket && self.connection.socket.has_buffered_input() {
            return Ok(true);
        }

        let socket = [self.connection.socket.as_fd()];
        let extra_fds = if watch_socket { &socket[..] } else { &[] };
        let outcome = poller.poll(&self.connection.worker, extra_fds, self.progress)?;

        let is_due = outcome == PollOutcome::Slept || poller.step();
        if is_due {
            self.connection.check_liveness(self.progress)?;
        }
        Ok(is_due)
    }
}
