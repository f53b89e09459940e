//! Read, write and keepalive loops of a link (a multiplexed connection to a peer). Each loop
//! returns its exit reason.
//!
//! An idle writer writes immediately. A busy writer first yields to runnable tasks so that frames
//! coalesce (see [`super::write_batching`]), but never waits on a timer.

use std::future::poll_fn;
use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::keepalive::{Keepalive, KeepaliveAction};
use super::mux::write_queue::WriteBatch;
use super::mux::{LinkExit, Mux};
use super::timeouts::LinkTimeouts;
use super::write_batching::WriteBatcher;
use crate::security::Connection;
use crate::transport::wire::{CloseReason, Decoder, Frame};

/// A closing link waits up to this multiple of the keepalive timeout for a slow but responsive peer
/// to read the remaining frames.
const CLOSE_TIMEOUT_FACTOR: u32 = 6;

const MAX_IO_SLICES: usize = 32;

/// Error message for a peer that disconnected without `Goodbye`.
const PEER_CLOSED_MESSAGE: &str = "connection closed by peer";

/// Returns the read, write and keepalive loops, each to be run in its own task.
pub(super) fn loops(
    mux: &Arc<Mux>,
    connection: Connection,
    decoder: Decoder,
    timeouts: LinkTimeouts,
) -> [BoxFuture<'static, LinkExit>; 3] {
    let (reader, writer) = tokio::io::split(connection);
    [
        Box::pin(read_loop(mux.clone(), reader, decoder)),
        Box::pin(write_loop(mux.clone(), writer)),
        Box::pin(keepalive_loop(mux.clone(), timeouts)),
    ]
}

/// Reads frames until the peer closes, the connection fails or a protocol error occurs.
async fn read_loop(
    mux: Arc<Mux>,
    mut reader: ReadHalf<Connection>,
    mut decoder: Decoder,
) -> LinkExit {
    loop {
        match mux.process_frames(&mut decoder) {
            Ok(None) => {}
            Ok(Some(reason)) => return LinkExit::graceful(format!("closed by peer: {reason:?}")),
            Err(error) => return LinkExit::error(error.to_string()),
        }
        match reader.read_buf(decoder.buffer()).await {
            Ok(0) => return LinkExit::error(PEER_CLOSED_MESSAGE),
            Ok(_) => mux.record_received(),
            Err(error) => return io_error_exit("read", &error),
        }
    }
}

/// Maps the various errors caused by a killed peer, such as a reset or a missing TLS
/// `close_notify`, to one message.
fn io_error_exit(operation: &str, error: &std::io::Error) -> LinkExit {
    match error.kind() {
        ErrorKind::UnexpectedEof
        | ErrorKind::ConnectionReset
        | ErrorKind::ConnectionAborted
        | ErrorKind::BrokenPipe
        | ErrorKind::NotConnected => LinkExit::error(PEER_CLOSED_MESSAGE),
        _ => LinkExit::error(format!("{operation}: {error}")),
    }
}

/// Writes queued frames until `Goodbye` is sent or the connection fails.
async fn write_loop(mux: Arc<Mux>, mut writer: WriteHalf<Connection>) -> LinkExit {
    let mut batch = WriteBatch::default();
    let mut batcher = WriteBatcher::new(std::time::Instant::now());

    loop {
        let mut waited = false;
        poll_fn(|cx| {
            let ready = mux.write_queue.poll_ready(cx);
            waited |= ready.is_pending();
            ready
        })
        .await;

        let batch_size = batcher.batch_size(std::time::Instant::now());
        if waited && batch_size > 1 {
            wait_for_batch(&mux, batch_size).await;
        }

        mux.write_queue.fill_batch(&mut batch);
        let written = write_batch(&mut writer, &batch).await;
        if let Err(error) = written {
            return io_error_exit("write", &error);
        }

        mux.on_written(&mut batch);
        batcher.record_write(std::time::Instant::now(), batch.frames);
        if batch.is_final {
            return match writer.shutdown().await {
                Ok(()) => LinkExit::graceful("closed locally"),
                Err(error) => io_error_exit("write", &error),
            };
        }
    }
}

/// Yields so that runnable tasks can queue up to `frames` frames.
async fn wait_for_batch(mux: &Mux, frames: usize) {
    poll_fn(|cx| {
        mux.write_queue.set_wake_threshold(frames, cx);
        Poll::Ready(())
    })
    .await;
    // Resumes after all runnable tasks have run, or earlier if the batch fills.
    tokio::task::yield_now().await;
}

async fn write_batch(
    writer: &mut WriteHalf<Connection>,
    batch: &WriteBatch,
) -> std::io::Result<()> {
    let mut offset = 0;
    while offset < batch.len() {
        let mut slices: Vec<IoSlice<'_>> = Vec::with_capacity(MAX_IO_SLICES);
        batch.slices(offset, &mut slices);
        let written = writer.write_vectored(&slices).await?;
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        offset += written;
    }
    writer.flush().await
}

/// Pings a quiet link that has streams, fails the link if the peer is unresponsive, and closes it
/// when idle.
///
/// The accepting side uses twice the idle timeout, so the side that dialed closes an idle link
/// first. That way, the dialer's `Open` frames cannot race with the `Goodbye`.
async fn keepalive_loop(mux: Arc<Mux>, timeouts: LinkTimeouts) -> LinkExit {
    let idle_timeout = if mux.is_dialer {
        timeouts.idle_timeout
    } else {
        timeouts.idle_timeout.saturating_mul(2)
    };
    let keepalive_timeout = timeouts.keepalive_timeout;

    let period = timeouts.ping_interval.min(timeouts.idle_timeout);
    let mut ticks = interval(period.max(Duration::from_millis(1)));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut keepalive = Keepalive::default();
    let mut closing_since: Option<Instant> = None;
    for sequence in 0.. {
        ticks.tick().await;
        if mux.is_poisoned() {
            return LinkExit::error("a panic poisoned the link state");
        }

        if mux.exit_status().is_some() {
            // The writer exits after sending `Goodbye`, but a frozen peer can block that write.
            let since = closing_since.get_or_insert_with(Instant::now).elapsed();
            let silent = since.min(mux.time_since_received()) >= keepalive_timeout;
            if silent || since >= keepalive_timeout.saturating_mul(CLOSE_TIMEOUT_FACTOR) {
                return LinkExit::error(format!("graceful close timed out after {since:?}"));
            }
            continue;
        }

        let (streams, idle_for) = mux.activity();
        if streams == 0 && idle_for >= idle_timeout {
            mux.close(CloseReason::Idle);
        }
        if streams == 0 {
            keepalive = Keepalive::default();
            continue;
        }

        match keepalive.check(&timeouts, mux.received_at(), std::time::Instant::now()) {
            KeepaliveAction::Wait => {}
            KeepaliveAction::Ping => mux.write_queue.push_control(&Frame::Ping(sequence)),
            KeepaliveAction::TimeOut => {
                return LinkExit::error(format!("keepalive timed out after {keepalive_timeout:?}"));
            }
        }
    }

    LinkExit::error("keepalive loop exited")
}
