//! The accept loop and the lifecycle of an HTTP/1 or HTTP/2 connection.
//!
//! The accept loop never waits for a client: at the connection limit it evicts an idle connection
//! (see [`table`]). A client that closes its sending side counts as disconnected, so its request is
//! cancelled without waiting for a write to fail.

mod request_body;
mod table;
mod write_timeout;

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use request_body::RequestBody;
use rustix::io::Errno;
pub(crate) use table::OpenRequest;
use table::{Connection, ConnectionTable, Registration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;
use write_timeout::{MonitoredBody, StreamExecutor, with_write_timeout};

use crate::Limits;

/// Deep enough that a burst of connections does not make the kernel drop other clients' handshakes.
const LISTEN_BACKLOG: u32 = 4096;
/// Backoff after an `accept` error that closing an idle connection cannot resolve.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Minimum interval between warnings about `accept` errors.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(5);
/// Time for an idle connection to complete a graceful shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// Interval of the pings that detect a dead HTTP/2 peer.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(30);
/// Response bytes queued per HTTP/2 stream before backpressure applies.
const HTTP2_SEND_BUFFER: usize = 32 << 10;

/// Binds a listener with a deep accept queue.
pub(crate) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Owns the tasks of all open connections.
pub(crate) struct Connections {
    server: Arc<Server>,
    table: Arc<ConnectionTable>,
    tasks: JoinSet<()>,
    last_warning: Option<Instant>,
}

/// The state shared by all connection tasks.
struct Server {
    router: Router,
    limits: Limits,
    tls: Option<TlsAcceptor>,
    builder: Builder<StreamExecutor>,
    closing: watch::Sender<bool>,
}

impl Connections {
    pub(crate) fn new(router: Router, limits: Limits, tls: Option<TlsAcceptor>) -> Self {
        let mut builder = Builder::new(StreamExecutor {
            write_timeout: limits.write_timeout,
        });

        // `Connection::idle_for` enforces the header timeout for both protocols. With `writev`,
        // hyper holds response chunks until they are written instead of copying them, which the
        // write timeout relies on.
        builder
            .http1()
            .header_read_timeout(None)
            .max_buf_size(limits.max_header_size)
            .writev(true);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(HTTP2_PING_INTERVAL)
            .max_concurrent_streams(limits.max_http2_streams)
            .max_header_list_size(limits.max_header_size as u32)
            .max_send_buf_size(HTTP2_SEND_BUFFER);

        Self {
            server: Arc::new(Server {
                router,
                limits,
                tls,
                builder,
                closing: watch::Sender::new(false),
            }),
            table: ConnectionTable::new(limits.max_connections),
            tasks: JoinSet::new(),
            last_warning: None,
        }
    }

    /// Accepts connections until cancelled.
    pub(crate) async fn accept(&mut self, listener: &TcpListener) {
        loop {
            let accepted = listener.accept().await;
            while self.tasks.try_join_next().is_some() {}
            let evicted = match accepted {
                Ok((stream, _)) => {
                    self.tasks
                        .spawn(self.server.clone().run(stream, self.table.register()));
                    self.table.is_over_capacity() && self.table.evict()
                }
                Err(error) => self.recover(&error).await,
            };
            if evicted {
                // Wait for a connection task to end before accepting again, so that open file
                // descriptors stay bounded. The wait is short: the evicted task ends at its next
                // poll.
                self.tasks.join_next().await;
            }
        }
    }

    /// Handles an `accept` error. Returns whether a connection was evicted to free a file
    /// descriptor.
    async fn recover(&mut self, error: &io::Error) -> bool {
        if let io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset = error.kind() {
            return false;
        }
        if self
            .last_warning
            .is_none_or(|last| last.elapsed() > ACCEPT_WARNING_INTERVAL)
        {
            tracing::warn!(%error, "failed to accept a connection");
            self.last_warning = Some(Instant::now());
        }
        let errno = Errno::from_io_error(error);
        let out_of_descriptors = matches!(errno, Some(Errno::MFILE | Errno::NFILE));
        if out_of_descriptors && self.table.evict() {
            return true;
        }
        // The backoff also lets the newest connections authenticate before one is evicted below.
        tokio::time::sleep(ACCEPT_BACKOFF).await;
        out_of_descriptors && self.table.evict_unauthenticated()
    }

    /// Shuts all connections down gracefully, and aborts those still open after `timeout`.
    pub(crate) async fn close(mut self, timeout: Duration) {
        self.server.closing.send_replace(true);
        let join_all = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(timeout, join_all).await.is_err() {
            self.tasks.shutdown().await;
        }
    }
}

impl Server {
    async fn run(self: Arc<Self>, stream: TcpStream, registration: Registration) {
        if let Err(error) = configure_socket(&stream) {
            tracing::debug!(%error, "failed to set socket options");
        }
        let connection = registration.connection();
        let serve = pin!(async {
            match &self.tls {
                // Boxing keeps the TLS state out of plain connections' tasks.
                Some(tls) => Box::pin(self.serve_tls(tls, stream, connection)).await,
                None => self.serve(stream, connection).await,
            }
        });
        tokio::select! {
            biased;
            () = connection.evicted() => tracing::debug!("evicted an idle connection"),
            () = with_write_timeout(self.limits.write_timeout, serve) => {}
        }
    }

    /// The handshake counts toward the header timeout, and the connection can be evicted meanwhile.
    async fn serve_tls(
        self: &Arc<Self>,
        tls: &TlsAcceptor,
        stream: TcpStream,
        connection: &Arc<Connection>,
    ) {
        let mut closing = self.closing.subscribe();
        let handshake = tokio::time::timeout(self.limits.header_timeout, tls.accept(stream));
        let handshake = tokio::select! {
            result = handshake => result.unwrap_or_else(|elapsed| Err(elapsed.into())),
            _ = closing.wait_for(|closing| *closing) => return,
        };
        match handshake {
            Ok(stream) => self.serve(stream, connection).await,
            Err(error) => tracing::debug!(%error, "TLS handshake failed"),
        }
    }

    async fn serve(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        connection: &Arc<Connection>,
    ) {
        let service = service_fn(|request| self.clone().respond(connection.clone(), request));
        let mut http = pin!(self.builder.serve_connection(TokioIo::new(stream), service));
        let mut closing = self.closing.subscribe();

        tokio::select! {
            biased;
            result = http.as_mut() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "connection closed with an error");
                }
                return;
            }
            () = connection.idle_for(self.limits.header_timeout, self.limits.connection_idle_timeout) => {}
            _ = closing.wait_for(|closing| *closing) => {}
        }

        http.as_mut().graceful_shutdown();
        // A request that raced with the shutdown is served to its end.
        let grace = async {
            tokio::time::sleep(SHUTDOWN_GRACE).await;
            connection.idle_for(SHUTDOWN_GRACE, SHUTDOWN_GRACE).await;
        };
        tokio::select! {
            _ = http => {}
            () = grace => {}
        }
    }

    /// Routes one request. An error resets the HTTP/2 stream.
    async fn respond(
        self: Arc<Self>,
        connection: Arc<Connection>,
        request: Request<Incoming>,
    ) -> io::Result<Response<MonitoredBody>> {
        let open_request = connection.open_request();

        let (mut head, body) = request.into_parts();
        let version = head.version;
        let body = RequestBody::new(body, &head.headers);
        head.extensions.insert(open_request.clone());
        let request = Request::from_parts(head, Body::new(body.clone()));

        let Ok(mut response) = self.router.clone().oneshot(request).await;
        if version == Version::HTTP_2 && !open_request.reserve_stream() {
            return Err(io::Error::other(
                "too many pending responses to requests without a permit",
            ));
        }

        let body_fully_read = response.status() != StatusCode::REQUEST_TIMEOUT
            && body.discard_rest(&self.limits).await;
        if !body_fully_read && version != Version::HTTP_2 {
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }

        Ok(response.map(|body| MonitoredBody::new(body, open_request, version)))
    }
}

fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    // Limit unsent bytes in the socket. By default the kernel queues megabytes and reports the
    // socket writable only after a third has drained, so a slow reader would look stalled to the
    // write timeout.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(128 << 10)?;
    stream.set_nodelay(true)
}
