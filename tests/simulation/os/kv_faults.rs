//! Faults on the data connections of KV transfers, which leave the links between nodes intact.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::history;

pub(crate) const KV_PORT: u16 = 7401;

/// Low enough that many transfers get past their handshake and their first blocks.
const HIT_PROBABILITY: f64 = 0.25;
/// Twice the timeout of a read, so that half of the stalled transfers continue.
const MAX_STALL: Duration = Duration::from_secs(6);
/// No handshake has a segment of this size.
const MIN_BLOCK_SEGMENT_BYTES: usize = 2 << 10;

#[derive(Debug, Clone, Copy)]
pub(crate) enum SegmentFault {
    Reset,
    Stall,
    FlipBytes,
}

#[derive(Default)]
pub(crate) struct KvFaults {
    active: Cell<Option<SegmentFault>>,
    /// Both ends of the connection that was hit last.
    last_hit: watch::Sender<Vec<IpAddr>>,
}

impl KvFaults {
    /// Applies `fault` to random segments of all data connections for `duration`.
    pub(crate) async fn inject(&self, fault: SegmentFault, duration: Duration) {
        self.active.set(Some(fault));
        sleep(duration).await;
        self.active.set(None);
    }

    /// Returns both ends of the next connection that is hit.
    pub(crate) async fn next_hit(&self) -> Vec<IpAddr> {
        self.last_hit.subscribe().changed().await.unwrap();
        self.last_hit.borrow().clone()
    }

    /// May delay or change a segment that has arrived. An error resets its connection.
    pub(super) async fn apply(
        &self,
        segment: &mut [u8],
        from: SocketAddr,
        to: SocketAddr,
    ) -> io::Result<()> {
        let is_kv = from.port() == KV_PORT || to.port() == KV_PORT;
        let active = self.active.get();
        let Some(fault) = active.filter(|_| is_kv && rand::random_bool(HIT_PROBABILITY)) else {
            return Ok(());
        };

        let content = if segment.len() >= MIN_BLOCK_SEGMENT_BYTES {
            "KV blocks"
        } else {
            "a short KV segment"
        };
        history::record(
            &format!("{fault:?} hit {content}"),
            format!("{from} to {to}"),
        );
        self.last_hit.send_replace(vec![from.ip(), to.ip()]);

        match fault {
            SegmentFault::Reset => return Err(io::ErrorKind::ConnectionReset.into()),
            SegmentFault::Stall => sleep(MAX_STALL.mul_f64(rand::random())).await,
            // Up to the end, because the simulated engine reads only the last token of a prefix.
            SegmentFault::FlipBytes => {
                let start = rand::random_range(0..segment.len());
                for byte in &mut segment[start..] {
                    *byte ^= 1;
                }
            }
        }
        Ok(())
    }
}
