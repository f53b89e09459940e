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
use crate::batch::{Batch, RegionId};
use crate::deadline_io::{WaitContext, is_closed};
use crate::descriptor::RegionDescriptor;
use crate::error::{ConnectError, PeerRejection, TransferError};
use crate::kind::TransportKind;
use crate::page_io::{PageReceiver, split_segments};
use crate::protocol::{Op, RESPONSE_BYTES, Request, decode_response};
use crate::region::Region;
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

    fn address(&self, _: RegionId, _: &Region) -> Option<String> {
        Some(self.advertised?.to_string())
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let kind = self.kind;
        let address = peer
            .socket_addr(kind)
            .ok_or(ConnectError::NotOffered(kind))?;
        let tls = match kind {
            TransportKind::TcpPlaintext => None,
            _ => Some(peer.tls_config()?),
        };

        Session::start(kind, move || TcpClient {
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

        pull(&socket, batch, progress)?;
        self.socket = Some(socket);
        Ok(())
    }
}

/// Builds a request that carries the batch's grant but no pages.
pub(crate) fn control_request(op: Op, batch: &Batch, progress: &TransferProgress) -> Request {
    Request {
        timeout_ms: u32::try_from(progress.remaining().as_millis()).unwrap_or(u32::MAX),
        ..Request::new(op, batch.remote, batch.grant)
    }
}

/// Sends a request for the batch's pages.
pub(crate) fn send_request(
    socket: &MaybeTlsStream,
    op: Op,
    batch: &Batch,
    progress: &TransferProgress,
) -> Result<(), TransferError> {
    let request = Request {
        pages: batch.remote_pages(),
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
    Ok(decode_response(&response)?)
}

fn pull(
    socket: &MaybeTlsStream,
    batch: &Batch,
    progress: &TransferProgress,
) -> Result<(), TransferError> {
    send_request(socket, Op::Pull, batch, progress)?;
    read_response(socket, progress)?;

    let pages = batch.local_pages();
    let mut guard = batch.lock_local(|| progress.check_active())?;
    let mut receiver = PageReceiver::new(&mut guard, &pages, batch.checksums.as_deref());
    for segment in split_segments(&pages) {
        if read_response(socket, progress)? != segment.bytes {
            return Err(PeerRejection::Malformed.into());
        }
        progress.advance(receiver.receive_segment(socket, &segment, progress)?);
    }

    read_response(socket, progress).map(drop)
}
