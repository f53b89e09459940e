//! One attempt at a request: the worker's response stream and the router reservation held for it.

use bytes::Bytes;
use starling_cluster::transport::stream::{StreamError, StreamRx};
use starling_ids::{AttemptId, Incarnation, WorkerId};
use starling_protocol::routing::{DECODING_TOKENS, RequestProgress, SUSTAINED_OUTPUT_TIME};
use tokio::time::Instant;

use super::routing::ReservationGuard;

pub(super) struct Attempt {
    /// Dropping it cancels the request on the worker.
    pub(super) rx: Option<StreamRx>,
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    pub(super) id: AttemptId,
    /// The worker that supplies the prompt's KV blocks.
    pub(super) source: Option<WorkerId>,
    /// Prefix blocks that the router expected in the worker's cache.
    pub(super) hit_blocks: u32,
    /// Prompt tokens that the worker has cached according to its KV events.
    pub(super) predicted_cached_tokens: u32,
    pub(super) reservation: Option<ReservationGuard>,
    pub(super) has_first_token: bool,
    pub(super) output: OutputProgress,
    /// Whether the attempt continues earlier output.
    pub(super) is_resumed: bool,
}

/// Decides when an attempt is decoding, and when its output is sustained.
#[derive(Debug, Default)]
pub(super) struct OutputProgress {
    num_tokens: u32,
    first_token_at: Option<Instant>,
    is_sustained: bool,
}

impl OutputProgress {
    /// Counts tokens that arrived at `now`, and returns what there is to report.
    pub(super) fn record(&mut self, num_tokens: u32, now: Instant) -> Option<RequestProgress> {
        let first_token_at = *self.first_token_at.get_or_insert(now);
        let was_decoding = self.is_decoding();
        self.num_tokens = self.num_tokens.saturating_add(num_tokens);

        if !was_decoding {
            self.is_decoding().then_some(RequestProgress::Decoding)
        } else if !self.is_sustained && now >= first_token_at + SUSTAINED_OUTPUT_TIME {
            self.is_sustained = true;
            Some(RequestProgress::Sustained)
        } else {
            None
        }
    }

    pub(super) fn is_decoding(&self) -> bool {
        self.num_tokens >= DECODING_TOKENS
    }
}

/// Receives the next frame of an attempt, unless it has been canceled.
pub(super) async fn recv(rx: &mut Option<StreamRx>) -> Option<Result<Bytes, StreamError>> {
    rx.as_mut()?.recv().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_is_sustained_only_after_enough_tokens_and_time() {
        let start = Instant::now();
        let late = start + SUSTAINED_OUTPUT_TIME;
        let mut slow = OutputProgress::default();
        assert_eq!([slow.record(1, start), slow.record(1, late)], [None; 2]);

        let mut output = OutputProgress::default();
        let frames = [(DECODING_TOKENS, start), (1, start), (1, late), (1, late)];
        let reports = frames.map(|(num_tokens, at)| output.record(num_tokens, at));

        use RequestProgress::{Decoding, Sustained};
        assert_eq!(reports, [Some(Decoding), None, Some(Sustained), None]);
    }
}
