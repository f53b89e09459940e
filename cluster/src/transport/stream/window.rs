//! Flow-control window arithmetic shared by senders and receivers.
//!
//! A frame costs its length in bytes, clamped between 1/[`limits::STREAM_WINDOW_FRAMES`] and 3/4 of
//! the window. The receiver returns credits once it has consumed 1/4 of the window. Once it has
//! read everything, the sender therefore has more than 3/4 of the window available. That covers any
//! frame, so even one larger than the window cannot deadlock the stream.

use crate::limits;

/// Receive window of one stream direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowWindow {
    bytes: u32,
    min_cost: u32,
}

impl FlowWindow {
    /// The window that this node advertises.
    pub(crate) const LOCAL: Self = Self::new(
        limits::STREAM_WINDOW_FRAMES as u32,
        limits::STREAM_WINDOW_BYTES as u32,
    );

    /// Creates a window. Both limits should be nonzero.
    pub(crate) const fn new(frames: u32, bytes: u32) -> Self {
        let frames = if frames == 0 { 1 } else { frames };
        Self {
            bytes,
            min_cost: bytes / frames,
        }
    }

    pub(crate) const fn size(self) -> u32 {
        self.bytes
    }

    /// Returns the credits needed for a frame of `len` bytes.
    pub(crate) fn cost(self, len: usize) -> u32 {
        let max_cost = self.bytes - self.bytes / 4;
        u32::try_from(len)
            .unwrap_or(u32::MAX)
            .max(self.min_cost)
            .min(max_cost)
            .max(1)
    }

    /// Returns the amount of consumed credit that triggers a credit update.
    pub(crate) const fn update_threshold(self) -> u32 {
        self.bytes / 4
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn frame_cost_is_clamped() {
        let window = FlowWindow::LOCAL;
        assert_eq!(
            window.cost(0) as usize * limits::STREAM_WINDOW_FRAMES,
            limits::STREAM_WINDOW_BYTES
        );
        assert_eq!(window.cost(16 << 10), window.cost(1));
        assert_eq!(window.cost(20_000), 20_000);
        assert_eq!(
            window.cost(limits::MAX_FRAME_PAYLOAD) as usize,
            limits::STREAM_WINDOW_BYTES * 3 / 4
        );
    }

    proptest! {
        #[test]
        fn withheld_credit_never_blocks_a_frame(
            frames in 1u32..1000,
            bytes in 4u32..(1 << 24),
            len in 0usize..(9 << 20),
        ) {
            let window = FlowWindow::new(frames, bytes);
            // A receiver that has read everything holds back less credit than the update threshold.
            prop_assert!(window.cost(len) + window.update_threshold().saturating_sub(1) <= window.size());
            prop_assert!(window.cost(len) > 0);
        }
    }
}
