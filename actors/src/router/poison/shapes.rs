//! The request shapes that have worked for one tenant.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use starling_protocol::health::RequestShape;

const CAPACITY: usize = 1_024;
/// While a tenant adds this many shapes per [`WINDOW`], none counts as new. A tenant with a schema for
/// each request would otherwise never have more than a few requests in prefill.
const MAX_NEW_SHAPES: usize = 16;
const WINDOW: Duration = Duration::from_secs(60);

/// A set that evicts its oldest shape when it is full.
#[derive(Debug, Default)]
pub(super) struct TestedShapes {
    shapes: BTreeSet<RequestShape>,
    insertions: VecDeque<(RequestShape, Duration)>,
    now: Duration,
}

impl TestedShapes {
    pub(super) fn contains(&self, shape: RequestShape) -> bool {
        self.shapes.contains(&shape)
    }

    /// Returns whether `shape` is untested, and that is unusual for the tenant.
    pub(super) fn is_new(&self, shape: RequestShape) -> bool {
        let earlier = self.insertions.iter().nth_back(MAX_NEW_SHAPES - 1);
        !self.contains(shape) && earlier.is_none_or(|(_, at)| self.now >= *at + WINDOW)
    }

    pub(super) fn insert(&mut self, shape: RequestShape) {
        if self.shapes.insert(shape) {
            self.insertions.push_back((shape, self.now));
        }
        if self.insertions.len() > CAPACITY
            && let Some((oldest, _)) = self.insertions.pop_front()
        {
            self.shapes.remove(&oldest);
        }
    }

    pub(super) fn advance_to(&mut self, now: Duration) {
        self.now = now;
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
    fn untested_shape_is_new_again_once_the_tenant_stops_adding_shapes() {
        let mut tested = TestedShapes::default();
        (0..=CAPACITY).for_each(|index| tested.insert(shape(index)));
        assert!(!tested.contains(shape(0)) && !tested.is_new(shape(0)));

        tested.advance_to(WINDOW);

        assert!(tested.is_new(shape(0)) && !tested.is_new(shape(1)));
    }
}
