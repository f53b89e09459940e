//! Keeps a conversation with its cache when it changes between tokens and pass-through. The block
//! hashes of the two paths never match, although the engine has the prefix.

use std::collections::HashMap;

use starling_protocol::constraints::RoutingConstraints;

use crate::router::workers::table::WorkerSlot;

/// The last worker of each conversation on each path, in a direct-mapped cache: the low bits of a
/// conversation's ID select the entry.
#[derive(Debug, Default)]
pub(crate) struct PathAffinity(HashMap<(u16, bool), (u64, WorkerSlot)>);

impl PathAffinity {
    pub(crate) fn record(&mut self, request: &RoutingConstraints, slot: WorkerSlot) {
        if let Some(id) = request.conversation {
            self.0.insert((id as u16, request.pass_through), (id, slot));
        }
    }

    /// Returns the worker for a conversation's first turn on a path. Later turns match by prefix.
    pub(crate) fn find(&self, request: &RoutingConstraints) -> Option<WorkerSlot> {
        let id = request.conversation?;
        let last_on = |path| self.0.get(&(id as u16, path)).filter(|last| last.0 == id);
        let (_, slot) = last_on(!request.pass_through)?;
        last_on(request.pass_through).is_none().then_some(*slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn turn(conversation: u64, pass_through: bool) -> RoutingConstraints {
        RoutingConstraints {
            conversation: Some(conversation),
            pass_through,
            ..RoutingConstraints::default()
        }
    }

    #[test]
    fn only_the_first_turn_on_a_path_follows_the_other_path() {
        for path in [false, true] {
            let mut affinity = PathAffinity::default();
            affinity.record(&turn(1, path), 3);
            assert_eq!(affinity.find(&turn(1, !path)), Some(3));
            assert_eq!(affinity.find(&turn(1, path)), None);
            assert_eq!(affinity.find(&turn(0x1_0001, !path)), None);

            affinity.record(&turn(1, !path), 3);
            assert_eq!(affinity.find(&turn(1, !path)), None);
        }
    }
}
