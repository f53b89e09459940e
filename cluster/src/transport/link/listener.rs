//! The listener task accepts TCP connections, performs the TLS handshake and dispatches them by
//! ALPN protocol.
//!
//! At most [`limits::MAX_HANDSHAKES`] handshakes run concurrently. A restart aborts pending
//! handshakes but keeps the socket and all established connections.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use starling_platform::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::layer::LinkLayer;
use crate::limits;

/// Delay after an accept error, such as file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

pub(super) async fn accept_loop(socket: Arc<TcpListener>, layer: LinkLayer) {
    let mut handshakes = PendingHandshakes::default();
    loop {
        handshakes.wait_for_capacity().await;
        match socket.accept().await {
            Ok((stream, from)) => handshakes.spawn(handshake(layer.clone(), stream, from)),
            Err(error) => {
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

#[derive(Default)]
struct PendingHandshakes {
    tasks: JoinSet<()>,
    /// Ordered oldest first. Finished tasks are removed lazily.
    started: VecDeque<(Instant, AbortHandle)>,
}

impl PendingHandshakes {
    /// Waits until another handshake may start. At the limit, aborts the oldest one once it has run
    /// for [`limits::HANDSHAKE_GRACE`], so that stalled connections cannot lock out peers.
    /// Legitimate handshakes take milliseconds.
    async fn wait_for_capacity(&mut self) {
        loop {
            while self.tasks.try_join_next().is_some() {}
            self.started.retain(|(_, task)| !task.is_finished());
            if self.tasks.len() < limits::MAX_HANDSHAKES {
                return;
            }
            let Some((since, oldest)) = self.started.front() else {
                return;
            };
            tokio::select! {
                _ended = self.tasks.join_next() => {}
                () = tokio::time::sleep_until(*since + limits::HANDSHAKE_GRACE) => {
                    tracing::debug!("evicting stalled handshake");
                    oldest.abort();
                    self.tasks.join_next().await;
                }
            }
        }
    }

    fn spawn(&mut self, handshake: impl Future<Output = ()> + Send + 'static) {
        let task = self.tasks.spawn(handshake);
        self.started.push_back((Instant::now(), task));
    }
}

async fn handshake(layer: LinkLayer, stream: TcpStream, from: SocketAddr) {
    match layer.args.tls.accept(stream).await {
        Ok((connection, alpn)) => layer.dispatch(connection, alpn, from).await,
        Err(error) => tracing::debug!(%from, %error, "inbound TLS handshake failed"),
    }
}
