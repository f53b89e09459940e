//! Client side of a two-sided (active message) transfer.
//!
//! The control flow matches `tcp`: the server authorizes the request, the pages are sent, and the
//! server reports the final status. The caller must drop the connection after a mid-transfer error.

use std::os::fd::AsFd;

use super::super::batch::{Batch, Checksums, Direction};
use super::super::error::TransferError;
use super::super::tcp::{build_request, read_response};
use super::super::transfer::TransferProgress;
use super::active_message::send_pages;
use super::classify_error;
use super::client::{CHECK_INTERVAL_STEPS, UcxConnection};
use super::progress::{PollOutcome, WorkerPoller};
use crate::poll::{WaitContext, is_closed, is_readable, send};
use crate::protocol::{Op, Request};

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
        let local: Vec<(u64, u32)> = self
            .batch
            .pages
            .iter()
            .map(|page| (page.local, page.len))
            .collect();
        let is_pull = self.batch.direction == Direction::Pull;
        let (op, remote_checksums) = match is_pull {
            true => (Op::MessagePull, Checksums::None),
            false => (Op::MessagePush, self.batch.checksums.clone()),
        };
        if is_pull {
            let guard = self
                .batch
                .local
                .lock_destination(&local, || self.progress.check_active())
                .map_err(TwoSidedError::Setup)?;
            self.connection.receiver.start_receive(
                guard,
                local.clone(),
                self.batch.checksums.clone(),
            );
        }
        let outcome = self
            .authorize(op, remote_checksums)
            .map_err(TwoSidedError::Setup)
            .and_then(|()| {
                let result = if is_pull {
                    self.pull()
                } else {
                    self.push(&local)
                };
                result.map_err(TwoSidedError::InFlight)
            });
        self.connection.receiver.close();
        outcome
    }

    fn authorize(&self, op: Op, checksums: Checksums) -> Result<(), TransferError> {
        let message = Request {
            checksums,
            ..build_request(op, self.batch, self.progress.deadline())
        };
        send(
            self.connection.socket.as_fd(),
            &message.encode(),
            self.progress,
        )?;
        read_response(&self.connection.socket, self.progress).map(drop)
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
                // The final response confirms that the lease was valid while the pages were read.
                return if server_done {
                    Ok(())
                } else {
                    read_response(&self.connection.socket, self.progress).map(drop)
                };
            }
            if self.poll_worker(&mut poller, &mut steps, !server_done)?
                && is_readable(self.connection.socket.as_fd())
            {
                // Either an error, or a final response that overtook the last messages.
                read_response(&self.connection.socket, self.progress)?;
                server_done = true;
            }
        }
    }

    fn push(&self, local: &[(u64, u32)]) -> Result<(), TransferError> {
        let mut poller = WorkerPoller::new();
        let mut steps = 0;
        let socket = self.connection.socket.as_fd();
        send_pages(
            &self.connection.endpoint,
            &self.batch.local,
            local,
            |blocked| {
                let check_socket = if blocked {
                    self.poll_worker(&mut poller, &mut steps, true)?
                } else {
                    self.check_periodically(&mut steps)?
                };
                if check_socket && is_readable(socket) {
                    // An early response reports an error.
                    return read_response(&self.connection.socket, self.progress)
                        .and(Err(TransferError::PeerDisconnected));
                }
                Ok(())
            },
        )?;
        loop {
            if is_readable(socket) {
                read_response(&self.connection.socket, self.progress)?;
                self.progress.advance(self.batch.pages.len());
                return Ok(());
            }
            // Progress the worker to flush buffered messages.
            self.poll_worker(&mut poller, &mut steps, true)?;
        }
    }

    /// Polls the worker once. With `watch_socket`, control messages also wake the thread. Returns
    /// `true` when the caller should check the control socket.
    fn poll_worker(
        &self,
        poller: &mut WorkerPoller,
        steps: &mut usize,
        watch_socket: bool,
    ) -> Result<bool, TransferError> {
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
        self.connection
            .endpoint
            .check_connected()
            .map_err(classify_error)?;
        if is_closed(self.connection.socket.as_fd()) {
            Err(TransferError::PeerDisconnected)
        } else {
            Ok(())
        }
    }
}
