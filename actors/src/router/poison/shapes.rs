//! How often each [shape](RequestShape) of request has worked for one tenant.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use starling_protocol::health::RequestShape;

const CAPACITY: usize = 1_024;
/// While this many new shapes per [`WINDOW`] work for a tenant, none counts as untested. A tenant with
/// a schema for each request would otherwise never prefill on more than half of the workers.
const MAX_NEW_SHAPES: usize = 16;
const WINDOW: Duration = Duration::from_secs(60);
/// How long the shapes of an idle tenant are remembered.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Evicts its oldest shape when it is full.
#[derive(Debug, Default)]
pub(super) struct TestedShapes {
    successes: BTreeMap<RequestShape, usize>,
    insertions: VecDeque<(RequestShape, Duration)>,
    last_success_at: Duration,
}

impl TestedShapes {
    /// Returns whether `shape` has worked fewer than `required` times, and that is unusual.
    pub(super) fn is_untested(&self, shape: RequestShape, required: usize, now: Duration) -> bool {
        let successes = self.successes.get(&shape).copied().unwrap_or(0);
        let earlier = self.insertions.iter().nth_back(MAX_NEW_SHAPES - 1);
        successes < required && earlier.is_none_or(|(_, at)| now >= *at + WINDOW)
    }

    pub(super) fn has_worked(&self, shape: RequestShape) -> bool {
        self.successes.contains_key(&shape)
    }

    pub(super) fn is_idle(&self, now: Duration) -> bool {
        now >= self.last_success_at + IDLE_TIMEOUT
    }

    pub(super) fn record_success(&mut self, shape: RequestShape, now: Duration) {
        self.last_success_at = now;
        let successes = self.successes.entry(shape).or_default();
        *successes = successes.saturating_add(1);
        if *successes == 1 {
            self.insertions.push_back((shape, now));
        }

        if self.insertions.len() > CAPACITY
            && let Some((oldest, _)) = self.insertions.pop_front()
        {
            self.successes.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(index: usize) -> RequestShape {
        RequestShape {
            features: index as u64,
            constraint: None,
        }
    }

    #[test]
    fn shape_is_untested_again_once_the_tenant_stops_adding_shapes() {
        let mut tested = TestedShapes::default();
        (0..=CAPACITY).for_each(|index| tested.record_success(shape(index), Duration::ZERO));

        assert!(!tested.is_untested(shape(0), 1, Duration::ZERO));
        assert!(tested.is_untested(shape(0), 1, WINDOW));
        assert!(!tested.is_untested(shape(1), 1, WINDOW));
        assert!(tested.is_untested(shape(1), 2, WINDOW));
    }
}
