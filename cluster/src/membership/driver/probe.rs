//! Retransmission state for the current SWIM probe.
//!
//! The `foca` SWIM library would broadcast a suspicion after every failed probe. At 20% packet
//! loss, those false suspicions fill every gossip packet. The SWIM driver instead retransmits the
//! ping and, on timeout, gives foca a fake ack and hands the member to its own failure detector.

use std::time::Duration;

use crate::membership::Identity;

/// Retransmission times relative to the first ping. The first precedes foca's indirect probe, so a
/// single lost packet does not trigger one.
const RETRANSMIT_OFFSETS: [Duration; 3] = [
    Duration::from_millis(75),
    Duration::from_millis(150),
    Duration::from_millis(225),
];
/// Time without an ack after which the probe fails. foca sends indirect probes halfway through.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Debug)]
pub(super) struct Probe {
    pub(super) id: Identity,
    pub(super) seq: u8,
    pub(super) started_at: Duration,
    retransmits: usize,
    finished: bool,
}

impl Probe {
    pub(super) fn new(id: Identity, seq: u8, now: Duration) -> Self {
        Self {
            id,
            seq,
            started_at: now,
            retransmits: 0,
            finished: false,
        }
    }

    /// Time of the next retransmission or of the timeout; `None` once finished.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        let offset = RETRANSMIT_OFFSETS.get(self.retransmits);
        (!self.finished).then(|| self.started_at + *offset.unwrap_or(&PROBE_TIMEOUT))
    }

    /// Counts a retransmission. Returns `false` if none is left.
    pub(super) fn try_retransmit(&mut self) -> bool {
        self.retransmits += 1;
        self.retransmits <= RETRANSMIT_OFFSETS.len()
    }

    /// Finishes the probe. Returns `false` if it had already finished.
    pub(super) fn finish(&mut self) -> bool {
        !std::mem::replace(&mut self.finished, true)
    }
}
