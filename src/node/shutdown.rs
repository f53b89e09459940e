//! The two ways to end: in order on the first signal, at once on the second.
//!
//! SIGHUP never stops a node; it only reloads the API keys.

use std::io;

use tokio::signal::unix::Signal;
use tokio::signal::unix::SignalKind;
use tokio::signal::unix::signal;

/// Ctrl-C and SIGTERM, from the moment of [`Ending::listen`].
#[derive(Debug)]
pub struct Ending {
    interrupt: Signal,
    terminate: Signal,
    /// Replaces the default action of SIGHUP, which terminates the process.
    _hangup: Signal,
}

impl Ending {
    /// Starts to listen. Before this call a signal ends the process the usual way.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            _hangup: signal(SignalKind::hangup())?,
        })
    }

    /// Resolves at the next signal. Cancel-safe: a signal is never lost between two calls.
    pub async fn signal(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
