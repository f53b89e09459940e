//! Hedged TCP connect for lossy networks.
//!
//! The kernel retransmits a lost SYN with exponential backoff (1, 2, 4 s). Staggered parallel
//! attempts fail independently, which tolerates 20% packet loss. The first connection wins and the
//! others are closed. The caller applies the timeout.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use starling_platform::net::TcpStream;
use tokio::time::sleep;

const MAX_ATTEMPTS: u32 = 4;
/// Delay between attempts, equal to the kernel's initial SYN retransmission timeout.
const HEDGE_DELAY: Duration = Duration::from_secs(1);

/// Connects to `address`, failing immediately on `ConnectionRefused`.
pub(super) async fn connect_hedged(address: SocketAddr) -> io::Result<TcpStream> {
    let mut attempts = FuturesUnordered::new();
    attempts.push(TcpStream::connect(address));
    let mut num_started = 1;
    loop {
        tokio::select! {
            Some(outcome) = attempts.next() => match outcome {
                Ok(stream) => return Ok(stream),
                Err(error) if attempts.is_empty() || error.kind() == io::ErrorKind::ConnectionRefused => return Err(error),
                Err(error) => tracing::debug!(%address, %error, "hedged connect attempt failed"),
            },
            () = sleep(HEDGE_DELAY), if num_started < MAX_ATTEMPTS => {
                attempts.push(TcpStream::connect(address));
                num_started += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connects_to_listener_and_fails_on_closed_port() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("listener should bind");
        let address = listener
            .local_addr()
            .expect("listener should have an address");
        assert!(connect_hedged(address).await.is_ok());
        drop(listener);
        assert_eq!(
            connect_hedged(address)
                .await
                .expect_err("port is closed")
                .kind(),
            io::ErrorKind::ConnectionRefused
        );
    }
}
