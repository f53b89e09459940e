//! Collects what a trainer needs to know about a choice: its weight versions and routed experts.

use serde::Serialize;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::routed_experts::RoutedExperts;

/// The output tokens `start..end`, which one version of the weights sampled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct WeightVersionSpan {
    /// The name of the weights.
    pub version: String,
    /// The index of the first token.
    pub start: u64,
    /// The index after the last token.
    pub end: u64,
}

/// The weight versions and routed experts of a finished choice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RolloutDetails {
    /// Covers the whole output. Neighbors have different versions.
    pub weight_versions: Vec<WeightVersionSpan>,
    /// The complete array, if the engine has sent it.
    pub routed_experts: Option<RoutedExperts>,
}

/// Builds [`RolloutDetails`] from the frames of one choice.
#[derive(Debug, Clone, Default)]
pub(crate) struct RolloutCollector {
    spans: Vec<WeightVersionSpan>,
    expert_data: Vec<u8>,
}

impl RolloutCollector {
    /// Records a frame that follows `position` output tokens.
    pub(crate) fn record(&mut self, frame: &GenerateFrame, position: u64) {
        if let Some(part) = &frame.routed_experts {
            // After a failover, the next worker sends the array from its start.
            self.expert_data.truncate(part.offset);
            self.expert_data.extend_from_slice(&part.data);
        }

        if let Some(version) = &frame.weight_version {
            // Drops the spans that have no tokens, or whose tokens were discarded.
            self.spans.retain(|span| span.start < position);
            self.spans.push(WeightVersionSpan {
                version: version.clone(),
                start: position,
                end: position,
            });
            self.spans.dedup_by(|a, b| a.version == b.version);
        }
    }

    /// Ends the choice after `num_tokens`. `last_part` has already been recorded.
    pub(crate) fn finish(
        mut self,
        num_tokens: u64,
        last_part: Option<&RoutedExperts>,
    ) -> RolloutDetails {
        let mut end = num_tokens;
        for span in self.spans.iter_mut().rev() {
            span.end = std::mem::replace(&mut end, span.start);
        }

        RolloutDetails {
            weight_versions: self.spans,
            routed_experts: last_part.map(|part| RoutedExperts {
                data: self.expert_data.into(),
                offset: 0,
                ..*part
            }),
        }
    }
}
