//! The Link actor owns one link (a TLS connection that multiplexes streams to a peer) and its
//! reader, writer, keepalive and key revocation tasks.
//!
//! The actor is never restarted. On any exit the socket closes, all streams fail and
//! [`super::pool`] is notified. Opening another stream reconnects.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use metrics::Gauge;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_metrics::Metric;
use tokio::task::JoinSet;

use super::io;
use super::mux::{LinkExit, Mux};
use super::pool::LinkPoolMsg;
use super::timeouts::LinkTimeouts;
use crate::limits;
use crate::security::Connection;
use crate::supervision::{FailureSignal, Handle};
use crate::transport::wire::{CloseReason, Decoder};

pub(crate) enum LinkMsg {
    TaskExited(LinkExit),
}

impl ractor::Message for LinkMsg {}

pub(crate) struct LinkArgs {
    pub(crate) mux: Arc<Mux>,
    pub(crate) connection: Connection,
    pub(crate) decoder: Decoder,
    pub(crate) timeouts: LinkTimeouts,
    /// Resolves when the key that authenticated the peer is removed.
    pub(crate) key_removed: BoxFuture<'static, ()>,
    pub(crate) pool: Handle<LinkPoolMsg>,
}

pub(crate) struct Link;

pub(crate) struct State {
    /// Declared first so that it drops first: streams fail before the socket closes.
    guard: LinkGuard,
    tasks: JoinSet<()>,
}

/// Drains the link once the cluster key that authenticated the peer is removed, and aborts it after
/// a grace period.
async fn close_on_key_removal(mux: Arc<Mux>, key_removed: BoxFuture<'static, ()>) -> LinkExit {
    key_removed.await;
    tracing::debug!(peer = %mux.peer, "the link's key was removed");
    mux.close(CloseReason::Duplicate);
    tokio::time::sleep(limits::KEY_REMOVED_GRACE).await;
    LinkExit::error("the peer's key was removed from the cluster")
}

/// Fails all streams and notifies the pool on every exit path.
struct LinkGuard {
    mux: Arc<Mux>,
    pool: Handle<LinkPoolMsg>,
    exit: Option<LinkExit>,
    open_gauge: Gauge,
}

impl Drop for LinkGuard {
    fn drop(&mut self) {
        let exit = self.exit.take().or_else(|| self.mux.exit_status());
        let exit = exit.unwrap_or_else(|| LinkExit::error("link actor stopped"));
        self.mux.terminate(&exit);
        self.open_gauge.decrement(1.0);
        self.pool
            .cast(LinkPoolMsg::Closed(self.mux.clone(), exit))
            .ok();
    }
}

impl Actor for Link {
    type Msg = LinkMsg;
    type State = State;
    type Arguments = Option<LinkArgs>;

    async fn pre_start(
        &self,
        myself: ActorRef<LinkMsg>,
        args: Option<LinkArgs>,
    ) -> Result<State, ActorProcessingErr> {
        let args = args.ok_or("link actor cannot be restarted")?;
        let mux = args.mux;

        let open_gauge = metrics::gauge!(Metric::LinksOpen.name());
        open_gauge.increment(1.0);
        let guard = LinkGuard {
            mux: mux.clone(),
            pool: args.pool,
            exit: None,
            open_gauge,
        };

        let signal = FailureSignal::new(&myself);
        let mut tasks = JoinSet::new();
        let io_loops = io::loops(&mux, args.connection, args.decoder, args.timeouts);
        let revocation = close_on_key_removal(mux.clone(), args.key_removed).boxed();
        for task in io_loops.into_iter().chain([revocation]) {
            let mux = mux.clone();
            let myself = myself.clone();
            tasks.spawn(signal.monitor(async move {
                let exit = task.await;
                // Fail the streams without waiting for the actor to process the message.
                mux.terminate(&exit);
                myself.send_message(LinkMsg::TaskExited(exit)).ok();
            }));
        }

        Ok(State { guard, tasks })
    }

    async fn handle(
        &self,
        myself: ActorRef<LinkMsg>,
        message: LinkMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let LinkMsg::TaskExited(exit) = message;
        tracing::debug!(peer = %state.guard.mux.peer, reason = %exit.reason, "link closed");
        state.guard.exit.get_or_insert(exit);
        myself.stop(None);
        Ok(())
    }

    /// Sends `Goodbye` on a supervised stop so that the peer does not treat the close as a crash.
    async fn post_stop(
        &self,
        _myself: ActorRef<LinkMsg>,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        if state.guard.exit.is_none() {
            state.guard.mux.close(CloseReason::Leaving);
            // The writer exits after `Goodbye`. The timeout covers a peer that is not reading.
            let goodbye = async { while let Some(Err(_)) = state.tasks.join_next().await {} };
            tokio::time::timeout(std::time::Duration::from_millis(500), goodbye)
                .await
                .ok();
        }
        Ok(())
    }
}
