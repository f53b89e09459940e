//! Reads the messages of one connector.

use std::io::{self, ErrorKind, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use bytes::BytesMut;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt};
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::UnixStream;

use super::messages::PROTOCOL_VERSION;
use super::rejection::Rejection;

const MAX_MESSAGE_BYTES: usize = 16 << 20;
const READ_BYTES: usize = 16 << 10;
const MAX_RANKS: usize = 64;

#[derive(Debug, derive_more::From)]
pub(crate) enum SessionError {
    /// The connection ended, and the engine will reconnect if it is still running.
    Io(io::Error),
    /// A configuration or protocol error, which is logged and sent to the engine.
    Rejected(Rejection),
}

pub(crate) struct MessageReader<'a> {
    socket: &'a UnixStream,
    unread: BytesMut,
}

impl<'a> MessageReader<'a> {
    pub(crate) fn new(socket: &'a UnixStream) -> Self {
        Self {
            socket,
            unread: BytesMut::new(),
        }
    }

    /// Checks the peer's user and protocol version, and returns its file descriptors and its first
    /// message.
    pub(crate) async fn read_greeting<T: DeserializeOwned>(
        &mut self,
    ) -> Result<(Vec<OwnedFd>, T), SessionError> {
        let peer = sockopt::socket_peercred(self.socket).map_err(io::Error::from)?;
        if peer.uid != rustix::process::geteuid() {
            return Err(Rejection::OtherUser.into());
        }

        let fds = self.receive().await?;
        let version = self.unread.split_to(1)[0];
        if version != PROTOCOL_VERSION {
            return Err(Rejection::Protocol(version).into());
        }
        Ok((fds, self.read().await?))
    }

    pub(crate) async fn read<T: DeserializeOwned>(&mut self) -> Result<T, SessionError> {
        let mut scanned = 0;
        loop {
            if let Some(end) = self.unread[scanned..]
                .iter()
                .position(|byte| *byte == b'\n')
            {
                let line = self.unread.split_to(scanned + end + 1);
                let message = serde_json::from_slice(&line);
                return Ok(message.map_err(Rejection::InvalidMessage)?);
            }

            scanned = self.unread.len();
            if scanned >= MAX_MESSAGE_BYTES {
                return Err(io::Error::from(ErrorKind::FileTooLarge).into());
            }
            self.receive().await?;
        }
    }

    /// Appends at least one byte to the unread ones, and returns the descriptors attached to them.
    async fn receive(&mut self) -> io::Result<Vec<OwnedFd>> {
        let Self { socket, unread } = self;
        let socket = *socket;
        let try_receive = || {
            let mut bytes = [0; READ_BYTES];
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_RANKS))];
            let mut control = RecvAncillaryBuffer::new(&mut space);
            let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
            let received = recvmsg(
                socket,
                &mut [IoSliceMut::new(&mut bytes)],
                &mut control,
                flags,
            )?;
            if received.bytes == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            unread.extend_from_slice(&bytes[..received.bytes]);

            let mut fds = Vec::new();
            for message in control.drain() {
                if let RecvAncillaryMessage::ScmRights(rights) = message {
                    fds.extend(rights);
                }
            }
            Ok(fds)
        };
        socket.async_io(Interest::READABLE, try_receive).await
    }
}
