//! Options and deadlines of data connections.

use std::io;
use std::time::Duration;

use socket2::TcpKeepalive;
use starling_platform::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite};

/// A task yields after this many bytes, so that encryption does not delay token streams.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The limit for a handshake, and for each chunk.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
const KEEPALIVE_TIME: Duration = Duration::from_secs(5);

/// A connection with or without TLS.
pub(super) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

pub(super) fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.configure(|socket| {
        let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_TIME);
        socket.set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE_TIME))?;
        socket.set_tcp_nodelay(true)
    })
}

pub(super) async fn with_timeout<T>(
    operation: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    tokio::time::timeout(IO_TIMEOUT, operation).await?
}
