//! The handshake, options and deadlines of data connections.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use socket2::TcpKeepalive;
use starling_platform::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite};

/// A task yields after this many bytes, so that encryption does not delay token streams.
pub(super) const CHUNK_BYTES: usize = 256 << 10;
/// The limit for a handshake, and for each chunk.
const IO_TIMEOUT: Duration = Duration::from_secs(3);
const KEEPALIVE_TIME: Duration = Duration::from_secs(5);

/// A byte stream with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A data connection after its handshake.
pub(super) struct Connection {
    pub(super) socket: Box<dyn Socket>,
    /// Resolves once the key that authenticated the peer has been revoked. Both sides check it only
    /// between slices, where the client can reconnect under another key without failing a fetch.
    pub(super) revoked: BoxFuture<'static, ()>,
}

type RunHandshake =
    dyn Fn(Box<dyn Socket>) -> BoxFuture<'static, io::Result<Connection>> + Send + Sync;

/// One side of the TLS handshake of data connections. This crate has no keys of its own.
#[derive(Clone, derive_more::Debug)]
#[debug("Handshake")]
pub struct Handshake(Arc<RunHandshake>);

impl Handshake {
    /// `secure` authenticates the peer. It returns the encrypted stream, and a future that resolves
    /// once the peer's key has been revoked.
    pub fn new<F, S>(secure: impl Fn(Box<dyn Socket>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<(S, BoxFuture<'static, ()>)>> + Send + 'static,
        S: Socket + 'static,
    {
        Self(Arc::new(move |socket: Box<dyn Socket>| {
            let secured = secure(socket).map(|secured| {
                secured.map(|(socket, revoked)| Connection {
                    socket: Box::new(socket),
                    revoked,
                })
            });
            secured.boxed()
        }))
    }
}

impl Connection {
    /// Without `tls`, the connection stays in plaintext.
    pub(super) async fn open(socket: Box<dyn Socket>, tls: Option<&Handshake>) -> io::Result<Self> {
        match tls {
            Some(tls) => (tls.0)(socket).await,
            None => Ok(Self {
                socket,
                revoked: std::future::pending().boxed(),
            }),
        }
    }
}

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
