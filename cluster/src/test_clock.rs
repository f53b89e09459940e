//! A tokio clock for tests with real sockets, which slows down with the machine.
//!
//! A paused clock alone skips to the next timer while a socket is pending. This one advances by at
//! most one tick per scheduler round and per tick of real time, so computation and preemption cannot
//! make a timeout fire.

use std::cell::RefCell;
use std::time::Duration;

use tokio::task::JoinSet;

const TICK: Duration = Duration::from_millis(1);

thread_local! {
    static TASKS: RefCell<JoinSet<()>> = RefCell::default();
}

/// Installs the clock on this thread's current-thread runtime, unless it has it already.
/// `tokio::time::advance` then skips time.
pub(crate) fn install() {
    TASKS.with_borrow_mut(|tasks| {
        // These tasks ended with an earlier test's runtime.
        while tasks.try_join_next().is_some() {}
        if !tasks.is_empty() {
            return;
        }

        tokio::time::pause();
        let (ticker, mut ticks) = tokio::sync::mpsc::channel(1);

        // A running blocking task keeps tokio from advancing the clock by itself.
        tasks.spawn_blocking(move || {
            while ticker.blocking_send(()).is_ok() {
                std::thread::park_timeout(TICK);
            }
        });
        tasks.spawn(async move {
            while ticks.recv().await.is_some() {
                tokio::time::advance(TICK).await;
            }
        });
    });
}

/// Waits for `future` while the installed clock runs ten times as fast.
pub(crate) async fn fast_forward<T>(future: impl Future<Output = T>) -> T {
    let skip_time = async {
        loop {
            tokio::time::sleep(10 * TICK).await;
            tokio::time::advance(90 * TICK).await;
        }
    };
    tokio::select! {
        output = Box::pin(future) => output,
        never = skip_time => never,
    }
}
