//! The accept loop and the lifecycle of an HTTP/1 or HTTP/2 connection.
//!
//! The accept loop never waits for a client: at the connection limit it evicts an idle connection
//! (see [`table`]). A client that closes its sending side counts as disconnected, so its request is
//! cancelled without waiting for a write to fail.
//!
//! A load balancer moves only new connections, so a drain retires the open ones in a way that their
//! clients can see coming: with `Connection: close` (RFC 9112, section 9.6) or `GOAWAY` (RFC 9113,
//! section 6.8).

mod request_body;
mod table;
mod write_timeout;

use std::convert::Infallible;
use std::io;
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
use socket2::SockRef;
use starling_platform::net::{TcpListener, TcpStream};
pub(crate) use table::OpenRequest;
use table::{Connection, ConnectionTable, Registration};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt as _;
use write_timeout::{MonitoredBody, StreamExecutor, with_write_timeout};

use super::request_record::ClientAddress;
use crate::Limits;

/// Backoff after an `accept` error that closing an idle connection cannot resolve.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Minimum interval between warnings about `accept` errors.
const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(5);
/// Time for an idle connection to complete a graceful shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// A listener that has had no connection for this long, not even a health check, has no load
/// balancer to wait for.
const UNUSED_AFTER: Duration = Duration::from_secs(60);
/// Interval of the pings that detect a dead HTTP/2 peer.
const HTTP2_PING_INTERVAL: Duration = Duration::from_secs(30);
/// Response bytes queued per HTTP/2 stream before backpressure applies.
const HTTP2_SEND_BUFFER: usize = 32 << 10;

/// Owns the tasks of all open connections.
pub(crate) struct Connections {
    server: Arc<Server>,
    table: Arc<ConnectionTable>,
    tasks: JoinSet<()>,
    last_accepted: Option<Instant>,
    last_warning: Option<Instant>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum DrainPhase {
    Serving,
    /// The listener is open, and each HTTP/1 response is the last on its connection.
    Retiring,
    /// The listener is closed too.
    Closing {
        idle_timeout: Duration,
    },
}

/// The state shared by all connection tasks.
struct Server {
    router: Router,
    limits: Limits,
    tls: Option<TlsAcceptor>,
    builder: Builder<StreamExecutor>,
    phase: watch::Sender<DrainPhase>,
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
                phase: watch::Sender::new(DrainPhase::Serving),
            }),
            table: ConnectionTable::new(limits.max_connections),
            tasks: JoinSet::new(),
            last_accepted: None,
            last_warning: None,
        }
    }

    /// Accepts connections until cancelled.
    pub(crate) async fn accept(&mut self, listener: &TcpListener) -> Infallible {
        loop {
            let accepted = tokio::select! {
                biased;
                // A finished task keeps its memory until it is joined.
                Some(_) = self.tasks.join_next() => continue,
                accepted = listener.accept() => accepted,
            };
            let evicted = match accepted {
                Ok((stream, peer)) => {
                    self.last_accepted = Some(Instant::now());
                    let client = ClientAddress(peer.ip());
                    self.tasks.spawn(self.server.clone().run(
                        stream,
                        client,
                        self.table.register(),
                    ));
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

    /// Retires all connections without refusing a request, and returns when the last has closed.
    /// New connections are accepted for `delay`, in which load balancers must stop sending them.
    pub(crate) async fn drain(&mut self, listener: TcpListener, delay: Duration) {
        self.server.phase.send_replace(DrainPhase::Retiring);
        if self.is_in_use() {
            tokio::time::timeout(delay, self.accept(&listener))
                .await
                .ok();
        }

        drop(listener);
        self.close_when_idle_for(delay).await;
    }

    /// Closes the connections after their current responses, and aborts those still open after
    /// `timeout`.
    pub(crate) async fn close(mut self, timeout: Duration) {
        let closed = self.close_when_idle_for(Duration::ZERO);
        if tokio::time::timeout(timeout, closed).await.is_err() {
            self.tasks.shutdown().await;
        }
    }

    fn is_in_use(&mut self) -> bool {
        while self.tasks.try_join_next().is_some() {}
        let is_recent = |accepted: Instant| accepted.elapsed() < UNUSED_AFTER;
        !self.tasks.is_empty() || self.last_accepted.is_some_and(is_recent)
    }

    async fn close_when_idle_for(&mut self, idle_timeout: Duration) {
        self.server
            .phase
            .send_replace(DrainPhase::Closing { idle_timeout });
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Server {
    async fn run(
        self: Arc<Self>,
        stream: TcpStream,
        client: ClientAddress,
        registration: Registration,
    ) {
        if let Err(error) = stream.configure(configure_socket) {
            tracing::debug!(%error, "failed to set socket options");
        }
        let connection = registration.connection();
        let serve = pin!(async {
            match &self.tls {
                // Boxing keeps the TLS state out of plain connections' tasks.
                Some(tls) => Box::pin(self.serve_tls(tls, stream, client, connection)).await,
                None => self.serve(stream, client, connection).await,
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
        client: ClientAddress,
        connection: &Arc<Connection>,
    ) {
        let handshake = tokio::time::timeout(self.limits.header_timeout, tls.accept(stream));
        let handshake = tokio::select! {
            result = handshake => result.unwrap_or_else(|elapsed| Err(elapsed.into())),
            () = self.wait_until_retired(connection) => return,
        };
        match handshake {
            Ok(stream) => self.serve(stream, client, connection).await,
            Err(error) => tracing::debug!(%error, "TLS handshake failed"),
        }
    }

    async fn serve(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        client: ClientAddress,
        connection: &Arc<Connection>,
    ) {
        // A busy HTTP/2 connection may never be idle, so a drain answers its next request with
        // `GOAWAY`. It is not sent earlier, because httpx fails its open streams on `GOAWAY`.
        let go_away = Notify::new();
        let service = service_fn(|request: Request<Incoming>| {
            if request.version() == Version::HTTP_2
                && matches!(*self.phase.borrow(), DrainPhase::Closing { .. })
            {
                go_away.notify_one();
            }
            self.clone().respond(client, connection.clone(), request)
        });
        let mut http = pin!(self.builder.serve_connection(TokioIo::new(stream), service));

        tokio::select! {
            biased;
            result = http.as_mut() => {
                if let Err(error) = result {
                    tracing::debug!(%error, "connection closed with an error");
                }
                return;
            }
            () = connection.idle_for(self.limits.header_timeout, self.limits.connection_idle_timeout) => {}
            () = self.wait_until_retired(connection) => {}
            () = go_away.notified() => {}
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

    /// Resolves when the listener has closed and `connection` has been idle for the drain delay.
    async fn wait_until_retired(&self, connection: &Connection) {
        let mut phases = self.phase.subscribe();
        loop {
            let phase = *phases.borrow_and_update();
            let DrainPhase::Closing { idle_timeout } = phase else {
                // The sender lives in `self`, so waiting cannot fail.
                phases.changed().await.ok();
                continue;
            };

            tokio::select! {
                // A response that began before the drain has promised keep-alive. Closing
                // at its end would race with the client's next request.
                () = connection.idle_for(idle_timeout, idle_timeout) => return,
                _ = phases.changed() => {}
            }
        }
    }

    /// Routes one request. An error resets the HTTP/2 stream.
    async fn respond(
        self: Arc<Self>,
        client: ClientAddress,
        connection: Arc<Connection>,
        request: Request<Incoming>,
    ) -> io::Result<Response<MonitoredBody>> {
        let open_request = connection.open_request();

        let (mut head, body) = request.into_parts();
        let version = head.version;
        let body = RequestBody::new(body, &head.headers);
        head.extensions.insert(open_request.clone());
        head.extensions.insert(client);
        let request = Request::from_parts(head, Body::new(body.clone()));

        let Ok(mut response) = self.router.clone().oneshot(request).await;
        if version == Version::HTTP_2 && !open_request.reserve_stream() {
            return Err(io::Error::other(
                "too many pending responses to requests without a permit",
            ));
        }

        let body_fully_read = response.status() != StatusCode::REQUEST_TIMEOUT
            && body.discard_rest(&self.limits).await;
        let is_reusable = body_fully_read && *self.phase.borrow() == DrainPhase::Serving;
        if !is_reusable && version != Version::HTTP_2 {
            // When hyper downgrades a response to HTTP/1.0, it overwrites this header.
            *response.version_mut() = version;
            response
                .headers_mut()
                .insert(CONNECTION, HeaderValue::from_static("close"));
        }

        Ok(response.map(|body| MonitoredBody::new(body, open_request, version)))
    }
}

fn configure_socket(socket: SockRef<'_>) -> io::Result<()> {
    // Limit unsent bytes in the socket. By default the kernel queues megabytes and reports the
    // socket writable only after a third has drained, so a slow reader would look stalled to the
    // write timeout.
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(128 << 10)?;
    socket.set_tcp_nodelay(true)
}
