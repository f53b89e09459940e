//! TCP and UDP sockets. Methods behave like those of the same name in `tokio::net`.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::TcpSocket;

use self::Socket::{Os, Simulated};
use crate::simulator::{self, DatagramSocket, Listener};

/// Deep enough that a burst of connections does not make the kernel drop other clients' handshakes.
const LISTEN_BACKLOG: u32 = 4096;

#[derive(Debug, Clone)]
enum Socket<O, S> {
    Os(O),
    Simulated(S),
}

/// A TCP listener.
#[derive(Debug)]
pub struct TcpListener(Socket<tokio::net::TcpListener, Box<dyn Listener>>);

impl TcpListener {
    /// Listens on `address`. Must be called on the runtime that will poll the listener.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        if let Some(simulator) = simulator::current() {
            return Ok(Self(Simulated(simulator.listen(address)?)));
        }

        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self(Os(socket.listen(LISTEN_BACKLOG)?)))
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Os(listener) => listener.local_addr(),
            Simulated(listener) => Ok(listener.local_addr()),
        }
    }

    /// Returns the next connection and its peer. Cancel safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match &self.0 {
            Os(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((TcpStream(Os(stream)), peer))
            }
            Simulated(listener) => {
                let (stream, peer) = listener.accept().await;
                Ok((TcpStream(Simulated(stream)), peer))
            }
        }
    }
}

/// A TCP connection.
#[derive(Debug)]
pub struct TcpStream(Socket<tokio::net::TcpStream, DuplexStream>);

impl TcpStream {
    /// Connects to `address`.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        Ok(Self(match simulator::current() {
            Some(simulator) => Simulated(simulator.connect(address).await?),
            None => Os(tokio::net::TcpStream::connect(address).await?),
        }))
    }

    /// Sets socket options. A simulated socket has none.
    pub fn configure(&self, set: fn(SockRef<'_>) -> io::Result<()>) -> io::Result<()> {
        match &self.0 {
            Os(stream) => set(SockRef::from(stream)),
            Simulated(_) => Ok(()),
        }
    }
}

impl From<tokio::net::TcpStream> for TcpStream {
    fn from(stream: tokio::net::TcpStream) -> Self {
        Self(Os(stream))
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Os(stream) => Pin::new(stream).poll_read(cx, buf),
            Simulated(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Os(stream) => Pin::new(stream).poll_write(cx, buf),
            Simulated(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match &mut self.0 {
            Os(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
            Simulated(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Os(stream) => Pin::new(stream).poll_flush(cx),
            Simulated(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            Os(stream) => Pin::new(stream).poll_shutdown(cx),
            Simulated(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

/// A UDP socket that belongs to no runtime. Clones share the socket.
#[derive(Debug, Clone)]
pub struct UdpSocket(Socket<Arc<std::net::UdpSocket>, Arc<dyn DatagramSocket>>);

impl UdpSocket {
    /// Binds to `address`.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        if let Some(simulator) = simulator::current() {
            return Ok(Self(Simulated(simulator.bind_udp(address)?.into())));
        }

        let socket = std::net::UdpSocket::bind(address)?;
        socket.set_nonblocking(true)?;
        Ok(Self(Os(Arc::new(socket))))
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.0 {
            Os(socket) => socket.local_addr(),
            Simulated(socket) => Ok(socket.local_addr()),
        }
    }

    /// Sends a datagram, or fails with `WouldBlock` if the send buffer is full.
    pub fn try_send_to(&self, datagram: &[u8], to: SocketAddr) -> io::Result<()> {
        match &self.0 {
            Os(socket) => socket.send_to(datagram, to).map(drop),
            Simulated(socket) => {
                socket.send_to(datagram, to);
                Ok(())
            }
        }
    }

    /// Returns a receiver for the current runtime.
    pub fn receiver(&self) -> io::Result<UdpReceiver> {
        Ok(UdpReceiver(match &self.0 {
            Os(socket) => Os(tokio::net::UdpSocket::from_std(socket.try_clone()?)?),
            Simulated(socket) => Simulated(socket.clone()),
        }))
    }
}

/// Receives the datagrams of a [`UdpSocket`].
#[derive(Debug)]
pub struct UdpReceiver(Socket<tokio::net::UdpSocket, Arc<dyn DatagramSocket>>);

impl UdpReceiver {
    /// Returns the length and sender of the next datagram, truncated to `buffer`. Cancel safe.
    pub async fn recv_from(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        match &self.0 {
            Os(socket) => socket.recv_from(buffer).await,
            Simulated(socket) => {
                let (datagram, from) = socket.recv_from().await;
                let length = datagram.len().min(buffer.len());
                buffer[..length].copy_from_slice(&datagram[..length]);
                Ok((length, from))
            }
        }
    }
}
