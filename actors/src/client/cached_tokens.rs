//! Decides which `cached_tokens` counts of a choice reach the caller.
//!
//! vLLM reports the count only with its last token, which a caller never reads if it ends the
//! response at a stop string or tool call. The first frame therefore carries the router's
//! prediction, and the last frame replaces it. If the choice moves to another worker before that, no
//! engine will report its count, and the prediction stands.

use starling_protocol::generate::GenerateFrame;

/// The cached token count of one choice.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CachedTokens {
    /// The latest count passed to the caller.
    count: u32,
    is_estimate: bool,
    ignores_reports: bool,
    limit: Option<u32>,
}

impl CachedTokens {
    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Discards the counts that workers report from now on.
    pub(super) fn ignore_reports(&mut self) {
        self.ignores_reports = true;
    }

    /// Caps all later counts at `limit`. The lowest cap applies.
    pub(super) fn limit_to(&mut self, limit: u32) {
        self.limit = Some(self.limited(limit));
    }

    fn limited(&self, count: u32) -> u32 {
        self.limit.map_or(count, |limit| count.min(limit))
    }

    /// Sets the count of the choice's next frame. Only the first report of a worker is kept,
    /// because a later one includes the blocks of a remote prefill.
    pub(super) fn apply(&mut self, frame: &mut GenerateFrame, predicted: u32) {
        let predicted = self.limited(predicted);
        let reported = frame.cached_tokens.filter(|_| !self.ignores_reports);
        let reported = reported.map(|count| self.limited(count));

        frame.cached_tokens = if reported.is_some() {
            self.ignores_reports = true;
            self.is_estimate = false;
            reported
        } else if frame.finish.is_some() {
            // Withdraws a prediction that its engine did not confirm, unless the choice left that engine.
            (self.is_estimate && !self.ignores_reports).then_some(0)
        } else if predicted > 0 && !self.is_estimate && !self.ignores_reports {
            self.is_estimate = true;
            Some(predicted)
        } else {
            None
        };
        self.count = frame.cached_tokens.unwrap_or(self.count);
    }
}

#[cfg(test)]
mod tests {
    use starling_protocol::sampling::FinishReason;

    use super::*;

    /// Applies a response of three frames, for which the router predicted 96 cached tokens.
    fn apply_all(reports: [Option<u32>; 3]) -> [Option<u32>; 3] {
        apply_to(CachedTokens::default(), reports)
    }

    fn apply_to(mut cached: CachedTokens, reports: [Option<u32>; 3]) -> [Option<u32>; 3] {
        std::array::from_fn(|index| apply_one(&mut cached, reports[index], index == 2))
    }

    fn apply_one(cached: &mut CachedTokens, report: Option<u32>, is_last: bool) -> Option<u32> {
        let mut frame = GenerateFrame {
            choice: 0,
            tokens: Vec::new(),
            cached_tokens: report,
            finish: is_last.then_some(FinishReason::Length),
            parsed: None,
            prompt_logprobs: Vec::new(),
            weight_version: None,
            routed_experts: None,
            worker_wait_ms: None,
            discarded_tokens: None,
        };
        cached.apply(&mut frame, 96);
        frame.cached_tokens
    }

    #[test]
    fn prediction_stands_if_the_choice_moves_before_its_engine_reports() {
        let mut cached = CachedTokens::default();
        assert_eq!(apply_one(&mut cached, None, false), Some(96));
        cached.ignore_reports();

        assert_eq!(apply_one(&mut cached, Some(128), true), None);
        assert_eq!(cached.count(), 96);
    }

    #[test]
    fn prediction_applies_until_the_last_frame() {
        assert_eq!(
            apply_all([None, None, Some(64)]),
            [Some(96), None, Some(64)]
        );
        assert_eq!(apply_all([None; 3]), [Some(96), None, Some(0)]);
    }

    #[test]
    fn prefill_of_earlier_attempts_is_not_counted() {
        let mut cached = CachedTokens::default();
        cached.limit_to(16);
        cached.limit_to(80);

        assert_eq!(
            apply_to(cached, [None, None, Some(64)]),
            [Some(16), None, Some(16)]
        );
    }

    #[test]
    fn first_report_is_final() {
        assert_eq!(
            apply_all([Some(16), None, Some(64)]),
            [Some(16), None, None]
        );
    }
}
