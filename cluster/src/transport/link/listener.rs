//! The Listener actor accepts TCP connections, performs the TLS handshake and dispatches them by
//! ALPN protocol.
//!
//! At most [`limits::MAX_HANDSHAKES`] handshakes run concurrently. A restart aborts pending
//! handshakes but keeps the socket and all established connections.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::layer::ConnectionDispatcher;
use crate::limits;
use crate::security::ClusterTls;
use crate::supervision::FailureSignal;

/// Delay after an accept error, such as file descriptor exhaustion.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

pub(crate) struct ListenerMsg;

impl ractor::Message for ListenerMsg {}

#[derive(Clone)]
pub(crate) struct ListenerArgs {
    pub(crate) socket: Arc<TcpListener>,
    pub(crate) tls: ClusterTls,
    pub(crate) dispatcher: ConnectionDispatcher,
}

pub(crate) struct Listener;

impl Actor for Listener {
    type Msg = ListenerMsg;
    type State = JoinSet<()>;
    type Arguments = ListenerArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<ListenerMsg>,
        args: ListenerArgs,
    ) -> Result<JoinSet<()>, ActorProcessingErr> {
        let mut tasks = JoinSet::new();
        tasks.spawn(FailureSignal::new(&myself).monitor(accept_loop(args)));
        Ok(tasks)
    }
}

async fn accept_loop(args: ListenerArgs) {
    let mut handshakes = PendingHandshakes::default();
    loop {
        handshakes.wait_for_capacity().await;
        match args.socket.accept().await {
            Ok((stream, from)) => handshakes.spawn(handshake(args.clone(), stream, from)),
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
    /// Waits for a free slot, evicting the oldest handshake after [`limits::HANDSHAKE_GRACE`].
    /// Legitimate handshakes take milliseconds, so stalled connections cannot lock out peers.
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

async fn handshake(args: ListenerArgs, stream: TcpStream, from: SocketAddr) {
    match args.tls.accept(stream).await {
        Ok((connection, alpn)) => args.dispatcher.dispatch(connection, alpn, from).await,
        Err(error) => tracing::debug!(%from, %error, "inbound TLS handshake failed"),
    }
}
