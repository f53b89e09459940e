//! Ends a connection after the peer's cluster key is revoked (removed from this node's key ring).
//!
//! Connections that carry actor messages offer no way to close them gracefully, so this wrapper
//! ends them by returning EOF from reads. To let in-flight responses arrive, it waits until the
//! stream is idle for [`IDLE_INTERVAL`], or for [`MAX_IDLE_CHECKS`] intervals at most.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::security::{ClusterTls, Connection};

/// After this long without I/O, no more responses are assumed to be in flight.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_IDLE_CHECKS: u32 = 10;

/// A stream that returns EOF shortly after the peer's key is revoked.
pub struct RevocableStream<S = Connection> {
    stream: S,
    /// Set on I/O and cleared by each idle check.
    active: Arc<AtomicBool>,
    /// Resolves when the grace period ends; `None` afterward.
    closed: Option<BoxFuture<'static, ()>>,
}

impl ClusterTls {
    /// Wraps `connection` so that it ends when the peer's key is revoked.
    pub fn revocable(&self, connection: Connection) -> RevocableStream {
        let revoked = self.wait_for_revocation(&connection);
        RevocableStream::new(connection, revoked, IDLE_INTERVAL, MAX_IDLE_CHECKS)
    }
}

impl<S> RevocableStream<S> {
    fn new(
        stream: S,
        revoked: impl Future<Output = ()> + Send + 'static,
        idle_interval: Duration,
        max_checks: u32,
    ) -> Self {
        let active = Arc::new(AtomicBool::new(false));
        let activity = active.clone();
        let closed = async move {
            revoked.await;
            for _ in 0..max_checks {
                activity.store(false, Ordering::Relaxed);
                tokio::time::sleep(idle_interval).await;
                if !activity.load(Ordering::Relaxed) {
                    return;
                }
            }
        };
        Self {
            stream,
            active,
            closed: Some(closed.boxed()),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RevocableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.closed
            .take_if(|closed| closed.poll_unpin(cx).is_ready());
        if self.closed.is_none() {
            return Poll::Ready(Ok(()));
        }
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        self.active.store(true, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevocableStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.active.store(true, Ordering::Relaxed);
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn ends_after_revocation_whether_idle_or_busy() {
        for (keep_writing, idle_interval, max_checks) in [(false, 1, u32::MAX), (true, 20, 2)] {
            let (mut writer, reader) = tokio::io::duplex(64);
            let (revoke, revoked) = tokio::sync::oneshot::channel::<()>();
            let revoked = async move { assert!(revoked.await.is_ok()) };
            let mut reader = RevocableStream::new(
                reader,
                revoked,
                Duration::from_millis(idle_interval),
                max_checks,
            );

            let mut bytes = [0; 6];
            for _ in 0..50 {
                writer.write_all(b"before").await.unwrap();
                reader.read_exact(&mut bytes).await.unwrap();
            }

            revoke.send(()).unwrap();
            let write = async {
                while keep_writing && writer.write_all(b"x").await.is_ok() {
                    tokio::task::yield_now().await;
                }
                std::future::pending::<()>().await;
            };
            let read = async { while reader.read(&mut bytes).await.unwrap() > 0 {} };
            let ended = async {
                tokio::select! {
                    () = write => {}
                    () = read => {}
                }
            };

            assert!(
                tokio::time::timeout(Duration::from_secs(20), ended)
                    .await
                    .is_ok(),
                "keep_writing: {keep_writing}"
            );
            assert_eq!(
                reader.read(&mut bytes).await.unwrap(),
                0,
                "EOF is permanent"
            );
        }
    }
}
