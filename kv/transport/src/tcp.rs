//! TCP transport, the universal fallback.
//!
//! Every request carries a *grant* token, which authorizes access to specific pages (byte ranges)
//! of the peer's memory. Connections use [mutual TLS](crate::tls), except for
//! [`TransportKind::TcpPlaintext`], where an eavesdropper can read KV data and tokens. After any
//! error the connection is dropped and the next batch reconnects.

use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

use rustls::ClientConfig;

use crate::Transport;
use crate::batch::{Batch, Checksums, Direction, RegionId};
use crate::deadline_io::{WaitContext, is_closed};
use crate::descriptor::{RegionDescriptor, TransportKind};
use crate::error::{PeerRejection, TransferError};
use crate::page_io::{PageList, PageReceiver, send_segment, split_segments};
use crate::protocol::{Op, RESPONSE_BYTES, Request, decode_response};
use crate::session::{Session, TransportClient};
use crate::stream::MaybeTlsStream;
use crate::transfer_handle::TransferProgress;

/// Transport that streams pages over TCP.
#[derive(Debug)]
pub struct TcpTransport {
    /// Address at which peers reach this host's listener.
    pub(crate) advertised: Option<SocketAddr>,
    /// `Tcp` or `TcpPlaintext`.
    pub(crate) kind: TransportKind,
}

impl Transport for TcpTransport {
    fn kind(&self) -> TransportKind {
        self.kind
    }

    fn address(&self, _: RegionId) -> Option<String> {
        Some(self.advertised?.to_string())
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let kind = self.kind;
        let address = peer
            .socket_addr(kind)
            .ok_or_else(|| TransferError::Unreachable(format!("peer does not offer {kind}")))?;
        let tls = match kind {
            TransportKind::TcpPlaintext => None,
            _ => Some(peer.tls_config()?),
        };
        Session::start(kind, peer.host, move || TcpClient {
            address,
            tls,
            socket: None,
        })
    }
}

struct TcpClient {
    address: SocketAddr,
    tls: Option<Arc<ClientConfig>>,
    socket: Option<MaybeTlsStream>,
}

impl TransportClient for TcpClient {
    fn run(&mut self, batch: &Batch, progress: &TransferProgress) -> Result<(), TransferError> {
        let cached_socket = self.socket.take();
        let socket = match cached_socket.filter(|socket| !is_closed(socket.as_fd())) {
            Some(socket) => socket,
            None => MaybeTlsStream::connect(self.address, self.tls.as_ref(), progress)?,
        };
        transfer_batch(&socket, batch, progress)?;
        self.socket = Some(socket);
        Ok(())
    }
}

/// Builds a request that carries the batch's grant but no pages.
pub(crate) fn control_request(op: Op, batch: &Batch, progress: &TransferProgress) -> Request {
    Request {
        op,
        region: batch.remote,
        token: batch.grant,
        timeout_ms: u32::try_from(progress.remaining().as_millis()).unwrap_or(u32::MAX),
        pages: Vec::new(),
        checksums: Checksums::None,
    }
}

/// Sends a request for the batch's pages, with the `checksums` for the peer to verify.
pub(crate) fn send_request(
    socket: &MaybeTlsStream,
    op: Op,
    batch: &Batch,
    checksums: Checksums,
    progress: &TransferProgress,
) -> Result<(), TransferError> {
    let request = Request {
        pages: batch.remote_pages(),
        checksums,
        ..control_request(op, batch, progress)
    };
    socket.send(&request.encode(), progress)
}

pub(crate) fn read_response(
    socket: &MaybeTlsStream,
    wait: &impl WaitContext,
) -> Result<u32, TransferError> {
    let mut response = [0; RESPONSE_BYTES];
    socket.receive(&mut response, wait)?;
    decode_response(&response)
}

fn transfer_batch(
    socket: &MaybeTlsStream,
    batch: &Batch,
    progress: &TransferProgress,
) -> Result<(), TransferError> {
    let local = batch.local_pages();
    let op = match batch.direction {
        Direction::Pull => Op::Pull,
        Direction::Push => Op::Push,
    };
    send_request(socket, op, batch, batch.remote_checksums(), progress)?;
    read_response(socket, progress)?;
    match batch.direction {
        Direction::Pull => pull(socket, batch, &local, progress),
        Direction::Push => push(socket, batch, &local, progress),
    }
}

fn pull(
    socket: &MaybeTlsStream,
    batch: &Batch,
    local: PageList<'_>,
    progress: &TransferProgress,
) -> Result<(), TransferError> {
    let mut guard = batch.lock_local(|| progress.check_active())?;
    let mut receiver = PageReceiver::new(&mut guard, local, &batch.checksums);
    for segment in split_segments(local) {
        if read_response(socket, progress)? != segment.bytes {
            return Err(PeerRejection::Malformed.into());
        }
        progress.advance(receiver.receive_segment(socket, &segment, progress)?);
    }
    read_response(socket, progress).map(drop)
}

fn push(
    socket: &MaybeTlsStream,
    batch: &Batch,
    local: PageList<'_>,
    progress: &TransferProgress,
) -> Result<(), TransferError> {
    for segment in split_segments(local) {
        send_segment(socket, &[], &batch.local, local, &segment, progress)?;
        if socket.is_readable() {
            // The server responds before the last segment only to report an error, so stop sending.
            break;
        }
    }
    read_response(socket, progress)?;
    progress.advance(batch.pages.len());
    Ok(())
}
