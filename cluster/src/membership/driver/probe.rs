//! The probe that foca runs, watched: repeated while unanswered, and a failed one judged here instead of by foca.
//!
//! foca probes one member in each period, through others after [`tuning::PROBE_RTT`], and would tell the whole cluster of
//! its suspicion when all that fails: at 20 % loss this fills every packet. So the driver repeats the ping,
//! and if there is still no answer it tells foca that all is well and checks the member itself. Pure.

use std::time::Duration;


use crate::membership::Identity;

/// When an unanswered ping is sent again, counted from the first. The first time comes before foca asks others to ask, and
/// saves that when one packet was lost.
const AGAIN: [Duration; 3] = [Duration::from_millis(75), Duration::from_millis(150), Duration::from_millis(225)];
/// Then the member is checked. Others have been asked by foca half of this time ago.
pub(super) const FAILED: Duration = Duration::from_millis(300);

/// The member that foca probes now.
#[derive(Debug)]
pub(super) struct Probe {
    pub(super) id: Identity,
    pub(super) number: u8,
    pub(super) begun: Duration,
    tries: usize,
    over: bool,
}

impl Probe {
    pub(super) fn new(id: Identity, number: u8, now: Duration) -> Self {
        Self { id, number, begun: now, tries: 0, over: false }
    }

    /// Time of the next retransmission or of the timeout; `None` once finished.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        (!self.over).then(|| self.begun + AGAIN.get(self.tries).copied().unwrap_or(FAILED))
    }

    /// Counts a retransmission. Returns `false` if none is left.
    pub(super) fn try_retransmit(&mut self) -> bool {
        self.tries += 1;
        self.tries <= AGAIN.len()
    }

    /// Finishes the probe. Returns `false` if it had already finished.
    pub(super) fn finish(&mut self) -> bool {
        !std::mem::replace(&mut self.over, true)
    }
}
