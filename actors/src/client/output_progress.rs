//! Decides when an attempt is decoding, and when its output is sustained.

use std::time::Instant;

use starling_protocol::routing::{DECODING_TOKENS, RequestProgress, SUSTAINED_OUTPUT_TIME};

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

    pub(super) fn has_begun(&self) -> bool {
        self.first_token_at.is_some()
    }

    pub(super) fn is_decoding(&self) -> bool {
        self.num_tokens >= DECODING_TOKENS
    }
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
