//! A data connection: a non-blocking socket, optionally under TLS, with blocking operations that
//! obey a [`WaitContext`].

use std::cell::RefCell;
use std::io;
use std::io::{BufReader, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::event::PollFlags;
use rustix::net::RecvFlags;
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};

use crate::deadline_io::{WaitContext, is_readable, retry_io};
use crate::error::TransferError;
use crate::sockets;

/// rustls reads 4 KiB at a time, which without a buffer would cost one system call per read.
const READ_BUFFER_BYTES: usize = 128 << 10;
/// The first byte of a TLS connection. A plaintext request starts with a different magic number.
const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// A byte stream to a peer. After an error, it must be dropped.
pub(crate) struct MaybeTlsStream {
    socket: Socket,
    tls: Option<Box<RefCell<TlsSession>>>,
}

impl From<OwnedFd> for MaybeTlsStream {
    /// Wraps a non-blocking socket, without encryption.
    fn from(fd: OwnedFd) -> Self {
        Self {
            socket: Socket(Arc::new(fd)),
            tls: None,
        }
    }
}

impl AsFd for MaybeTlsStream {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.0.as_fd()
    }
}

impl MaybeTlsStream {
    /// Opens a TCP connection, which is encrypted if `tls` is given.
    pub(crate) fn connect(
        address: SocketAddr,
        tls: Option<&Arc<ClientConfig>>,
        wait: &impl WaitContext,
    ) -> Result<Self, TransferError> {
        let mut stream = Self::from(sockets::connect_tcp(address, wait)?);
        if let Some(config) = tls {
            let connection = ClientConnection::new(Arc::clone(config), address.ip().into())?;
            stream.handshake(connection.into(), wait)?;
        }
        Ok(stream)
    }

    /// Waits for the client's first byte and returns whether it begins a TLS handshake.
    pub(crate) fn peer_starts_tls(&self, wait: &impl WaitContext) -> Result<bool, TransferError> {
        let mut first = [0];
        retry_io(self.as_fd(), PollFlags::IN, wait, || {
            Ok(rustix::net::recv(self, &mut first, RecvFlags::PEEK)?.0)
        })?;
        Ok(first == [TLS_HANDSHAKE_RECORD])
    }

    /// Performs the server's side of the TLS handshake.
    pub(crate) fn accept_tls(
        &mut self,
        config: &Arc<ServerConfig>,
        wait: &impl WaitContext,
    ) -> Result<(), TransferError> {
        self.handshake(ServerConnection::new(Arc::clone(config))?.into(), wait)
    }

    fn handshake(
        &mut self,
        connection: Connection,
        wait: &impl WaitContext,
    ) -> Result<(), TransferError> {
        let mut session = TlsSession {
            connection,
            socket: BufReader::with_capacity(READ_BUFFER_BYTES, self.socket.clone()),
        };
        self.flush(&mut session, wait)?;
        while session.connection.is_handshaking() {
            wait.check_active()?;
            retry_io(self.as_fd(), PollFlags::IN, wait, || session.read_records())?;
            self.flush(&mut session, wait)?;
        }
        self.tls = Some(Box::new(RefCell::new(session)));
        Ok(())
    }

    fn flush(
        &self,
        session: &mut TlsSession,
        wait: &impl WaitContext,
    ) -> Result<(), TransferError> {
        while session.connection.wants_write() {
            retry_io(self.as_fd(), PollFlags::OUT, wait, || {
                session.write_records()
            })?;
        }
        Ok(())
    }

    /// Whether input has been read from the socket but not consumed. Polling the socket misses it.
    pub(crate) fn has_buffered_input(&self) -> bool {
        self.tls.as_ref().is_some_and(|session| {
            let session = session.borrow();
            !session.socket.buffer().is_empty() || !session.connection.wants_read()
        })
    }

    /// Whether data or EOF is pending. Does not block.
    pub(crate) fn is_readable(&self) -> bool {
        self.has_buffered_input() || is_readable(self.as_fd())
    }

    fn read_some(
        &self,
        dst: &mut [IoSliceMut<'_>],
        wait: &impl WaitContext,
    ) -> Result<usize, TransferError> {
        retry_io(self.as_fd(), PollFlags::IN, wait, || match &self.tls {
            Some(session) => session.borrow_mut().read(dst),
            None => Ok(rustix::io::readv(self, dst)?),
        })
    }

    /// Fills `dst`.
    pub(crate) fn receive(
        &self,
        dst: &mut [u8],
        wait: &impl WaitContext,
    ) -> Result<(), TransferError> {
        let mut offset = 0;
        while offset < dst.len() {
            offset += self.read_some(&mut [IoSliceMut::new(&mut dst[offset..])], wait)?;
        }
        Ok(())
    }

    /// Fills all buffers, in order.
    pub(crate) fn receive_vectored(
        &self,
        mut dst: &mut [IoSliceMut<'_>],
        wait: &impl WaitContext,
    ) -> Result<(), TransferError> {
        while !dst.is_empty() {
            let received = self.read_some(dst, wait)?;
            IoSliceMut::advance_slices(&mut dst, received);
            wait.check_active()?;
        }
        Ok(())
    }

    /// Sends all of `src`.
    pub(crate) fn send(&self, src: &[u8], wait: &impl WaitContext) -> Result<(), TransferError> {
        self.send_with(src.len(), wait, |sent| {
            Ok(self.try_write(&mut [IoSlice::new(&src[sent..])]))
        })
    }

    /// Writes as much as possible without blocking. Use it only within [`Self::send_with`], which
    /// flushes the last TLS records.
    pub(crate) fn try_write(&self, src: &mut [IoSlice<'_>]) -> io::Result<usize> {
        match &self.tls {
            Some(session) => session.borrow_mut().write(src),
            None => Ok(rustix::io::writev(self, src)?),
        }
    }

    /// Runs the non-blocking `write` until it has sent `len` bytes. Its argument is the number of
    /// bytes sent so far.
    pub(crate) fn send_with(
        &self,
        len: usize,
        wait: &impl WaitContext,
        mut write: impl FnMut(usize) -> Result<io::Result<usize>, TransferError>,
    ) -> Result<(), TransferError> {
        let mut sent = 0;
        while sent < len {
            if sent > 0 {
                wait.check_active()?;
            }

            let mut failure = None;
            let written = retry_io(self.as_fd(), PollFlags::OUT, wait, || {
                write(sent).unwrap_or_else(|error| {
                    failure = Some(error);
                    Err(ErrorKind::Other.into())
                })
            });
            sent += failure.map_or(written, Err)?;
        }

        match &self.tls {
            Some(session) => self.flush(&mut session.borrow_mut(), wait),
            None => Ok(()),
        }
    }
}

/// Non-blocking TLS I/O. Operations fail with `WouldBlock` only if the socket is not ready.
struct TlsSession {
    connection: Connection,
    socket: BufReader<Socket>,
}

impl TlsSession {
    /// Reads and decrypts records. Returns 0 at EOF.
    fn read_records(&mut self) -> io::Result<usize> {
        let received = self.connection.read_tls(&mut self.socket)?;
        if let Err(error) = self.connection.process_new_packets() {
            // Sending the TLS alert is best-effort, because the connection closes either way.
            let _result = self.write_records();
            return Err(io::Error::new(ErrorKind::InvalidData, error));
        }
        Ok(received)
    }

    fn write_records(&mut self) -> io::Result<usize> {
        self.connection.write_tls(self.socket.get_mut())
    }

    fn read(&mut self, dst: &mut [IoSliceMut<'_>]) -> io::Result<usize> {
        loop {
            match self.connection.reader().read_vectored(dst) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            if self.read_records()? == 0 {
                return Ok(0);
            }
        }
    }

    /// Encrypts `src` until the socket is full. Records may remain queued afterwards.
    fn write(&mut self, mut src: &mut [IoSlice<'_>]) -> io::Result<usize> {
        let mut total = 0;
        IoSlice::advance_slices(&mut src, 0);
        while !src.is_empty() {
            while self.connection.wants_write() {
                match self.write_records() {
                    Ok(_) => {}
                    Err(_) if total > 0 => return Ok(total),
                    Err(error) => return Err(error),
                }
            }
            let accepted = self.connection.writer().write_vectored(src)?;
            if accepted == 0 {
                break;
            }
            IoSlice::advance_slices(&mut src, accepted);
            total += accepted;
        }
        Ok(total)
    }
}

#[derive(Clone)]
struct Socket(Arc<OwnedFd>);

impl Read for Socket {
    fn read(&mut self, dst: &mut [u8]) -> io::Result<usize> {
        Ok(rustix::io::read(&self.0, dst)?)
    }
}

impl Write for Socket {
    fn write(&mut self, src: &[u8]) -> io::Result<usize> {
        Ok(rustix::io::write(&self.0, src)?)
    }

    fn write_vectored(&mut self, src: &[IoSlice<'_>]) -> io::Result<usize> {
        Ok(rustix::io::writev(&self.0, src)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
