//! Reports the node's state to systemd (`Type=notify`). Does nothing without `NOTIFY_SOCKET`.

use std::convert::Infallible;
use std::time::Duration;

use sd_notify::NotifyState;

const EXTENSION_INTERVAL: Duration = Duration::from_secs(10);
/// How long systemd waits for the next extension before it fails the start.
const START_EXTENSION: Duration = Duration::from_secs(60);
/// Time after the drain to leave the cluster and stop a managed engine.
const STOP_MARGIN: Duration = Duration::from_secs(30);

/// Extends the start timeout until cancelled, because a model can take hours to download.
pub(crate) async fn extend_start_timeout() -> Infallible {
    loop {
        notify(&[
            NotifyState::Status("starting"),
            extend_timeout(START_EXTENSION),
        ]);
        tokio::time::sleep(EXTENSION_INTERVAL).await;
    }
}

pub(crate) fn notify_ready(status: &str) {
    notify(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Reports the shutdown, and extends the stop timeout to cover the drain.
pub(crate) fn notify_stopping(drain_timeout: Duration) {
    notify(&[
        NotifyState::Stopping,
        NotifyState::Status("draining"),
        extend_timeout(drain_timeout + STOP_MARGIN),
    ]);
}

/// Builds `EXTEND_TIMEOUT_USEC`, which saturates at 71 minutes (`u32::MAX` microseconds).
fn extend_timeout(duration: Duration) -> NotifyState<'static> {
    NotifyState::ExtendTimeoutUsec(u32::try_from(duration.as_micros()).unwrap_or(u32::MAX))
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "failed to notify systemd through NOTIFY_SOCKET");
    }
}
