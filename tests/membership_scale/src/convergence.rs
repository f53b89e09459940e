//! Incrementally compares every node's member list (its *view*) with the ground truth.
//!
//! A `slot` is the index of a simulated process, and a `name` is the index of a node name.
//! Incarnations (boot counters) are stored as single bytes, so 10,000 views of 10,000 names fit in
//! 200 MB. A view update is O(1).
//!
//! An entry is *correct* if it lists the true incarnation, *incorrect* if it lists another or a
//! dead one, and *dropped* if it no longer lists a true incarnation that it once did (a false
//! positive).

use super::Micros;

/// Compact incarnation number, starting at 1. 0 means absent or down.
pub(super) type SimIncarnation = u8;

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    listed: SimIncarnation,
    /// Highest incarnation ever listed.
    max_listed: SimIncarnation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum EntryStatus {
    Correct,
    Incorrect,
    Dropped,
    Unknown,
}

impl Entry {
    fn status(self, truth: SimIncarnation) -> EntryStatus {
        match self.listed {
            0 if truth != 0 && self.max_listed == truth => EntryStatus::Dropped,
            0 => EntryStatus::Unknown,
            listed if listed == truth => EntryStatus::Correct,
            _ => EntryStatus::Incorrect,
        }
    }
}

#[derive(Debug, Default)]
struct NodeView {
    name: usize,
    entries: Vec<Entry>,
    num_correct: usize,
    num_incorrect: usize,
    num_listed: usize,
    /// Whether the process is responsive. Only live views count toward convergence.
    live: bool,
    is_correct: bool,
    diverged_since: Micros,
}

/// Classification of a view update.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ViewChange {
    Normal,
    /// The view regressed to an older incarnation.
    Stale,
    /// The view dropped a live member.
    Dropped,
}

/// Every node's view of the membership, and the ground truth.
#[derive(Debug, Default)]
pub struct ViewTracker {
    views: Vec<NodeView>,
    truth: Vec<SimIncarnation>,
    known_by: Vec<usize>,
    listed_by: Vec<usize>,
    dropped_by: Vec<usize>,
    num_live_names: usize,
    num_live_views: usize,
    num_correct_views: usize,
}

impl ViewTracker {
    /// Adds an empty view for a new process of `name` in `slot`.
    pub(super) fn add_view(&mut self, slot: usize, name: usize, now: Micros) {
        if self.views.len() <= slot {
            self.views.resize_with(slot + 1, NodeView::default);
        }
        self.remove_view(slot);
        if self.truth.len() <= name {
            self.truth.resize(name + 1, 0);
            for counts in [
                &mut self.known_by,
                &mut self.listed_by,
                &mut self.dropped_by,
            ] {
                counts.resize(name + 1, 0);
            }
        }
        self.views[slot] = NodeView {
            name,
            live: true,
            diverged_since: now,
            ..NodeView::default()
        };
        self.num_live_views += 1;
        self.update_convergence(slot, now);
    }

    /// Removes the view of an exited process.
    pub(super) fn remove_view(&mut self, slot: usize) {
        self.pause(slot);
        let view = std::mem::take(&mut self.views[slot]);
        for (name, entry) in view.entries.iter().enumerate() {
            self.adjust_counts(name, *entry, -1);
        }
    }

    /// Keeps the view of a frozen process but excludes it from convergence.
    pub(super) fn pause(&mut self, slot: usize) {
        let view = &mut self.views[slot];
        self.num_live_views -= usize::from(view.live);
        self.num_correct_views -= usize::from(view.live && view.is_correct);
        view.live = false;
        view.is_correct = false;
    }

    pub(super) fn resume(&mut self, slot: usize, now: Micros) {
        if !self.views[slot].live {
            self.views[slot].live = true;
            self.views[slot].diverged_since = now;
            self.num_live_views += 1;
            self.update_convergence(slot, now);
        }
    }

    /// Sets the true incarnation of `name`; 0 means down.
    pub(super) fn set_truth(&mut self, name: usize, incarnation: SimIncarnation, now: Micros) {
        let before = self.truth[name];
        if before == incarnation {
            return;
        }

        self.known_by[name] = 0;
        self.dropped_by[name] = 0;
        self.num_live_names =
            self.num_live_names + usize::from(incarnation != 0) - usize::from(before != 0);
        self.truth[name] = incarnation;

        for slot in 0..self.views.len() {
            let view = &mut self.views[slot];
            if let Some(entry) = view.entries.get(name) {
                let old_status = entry.status(before);
                let new_status = entry.status(incarnation);
                view.num_correct = view.num_correct
                    + usize::from(new_status == EntryStatus::Correct)
                    - usize::from(old_status == EntryStatus::Correct);
                view.num_incorrect = view.num_incorrect
                    + usize::from(new_status == EntryStatus::Incorrect)
                    - usize::from(old_status == EntryStatus::Incorrect);
                self.known_by[name] += usize::from(new_status == EntryStatus::Correct);
                self.dropped_by[name] += usize::from(new_status == EntryStatus::Dropped);
            }

            self.update_convergence(slot, now);
        }
    }

    /// Records the incarnation of `name` that `slot` lists; 0 means unlisted.
    pub(super) fn set_listed(
        &mut self,
        slot: usize,
        name: usize,
        incarnation: SimIncarnation,
        now: Micros,
    ) -> ViewChange {
        let view = &mut self.views[slot];
        if view.entries.len() <= name {
            view.entries
                .resize((name + 1).max(self.truth.len()), Entry::default());
        }

        let before = view.entries[name];
        if before.listed == incarnation {
            return ViewChange::Normal;
        }

        let after = Entry {
            listed: incarnation,
            max_listed: before.max_listed.max(incarnation),
        };
        view.entries[name] = after;
        view.num_listed =
            view.num_listed + usize::from(incarnation != 0) - usize::from(before.listed != 0);

        let truth = self.truth[name];
        let old_status = before.status(truth);
        let new_status = after.status(truth);
        view.num_correct = view.num_correct + usize::from(new_status == EntryStatus::Correct)
            - usize::from(old_status == EntryStatus::Correct);
        view.num_incorrect = view.num_incorrect + usize::from(new_status == EntryStatus::Incorrect)
            - usize::from(old_status == EntryStatus::Incorrect);

        self.adjust_counts(name, before, -1);
        self.adjust_counts(name, after, 1);
        self.update_convergence(slot, now);

        match (
            incarnation != 0 && incarnation < before.max_listed,
            new_status,
        ) {
            (true, _) => ViewChange::Stale,
            (false, EntryStatus::Dropped) => ViewChange::Dropped,
            _ => ViewChange::Normal,
        }
    }

    fn adjust_counts(&mut self, name: usize, entry: Entry, delta: isize) {
        let status = entry.status(self.truth[name]);
        let add = |counter: &mut usize, counts: bool| {
            if counts {
                *counter = counter.saturating_add_signed(delta);
            }
        };
        add(&mut self.listed_by[name], entry.listed != 0);
        add(&mut self.known_by[name], status == EntryStatus::Correct);
        add(&mut self.dropped_by[name], status == EntryStatus::Dropped);
    }

    fn update_convergence(&mut self, slot: usize, now: Micros) {
        let view = &mut self.views[slot];
        if !view.live {
            return;
        }
        let others = self.num_live_names - usize::from(self.truth[view.name] != 0);
        let is_correct = view.num_incorrect == 0 && view.num_correct == others;
        if is_correct == view.is_correct {
            return;
        }
        view.is_correct = is_correct;
        if is_correct {
            self.num_correct_views += 1;
        } else {
            self.num_correct_views -= 1;
            view.diverged_since = now;
        }
    }

    /// Whether every live node lists exactly the other live nodes, in their true incarnations.
    pub fn is_converged(&self) -> bool {
        self.num_correct_views == self.num_live_views
    }

    /// Whether the view of `slot` matches the ground truth.
    pub fn is_correct(&self, slot: usize) -> bool {
        self.views.get(slot).is_some_and(|view| view.is_correct)
    }

    /// Number of members that `slot` lists.
    pub fn num_listed(&self, slot: usize) -> usize {
        self.views[slot].num_listed
    }

    /// Returns the incarnation of `name` in the view of `slot`, or 0 if it is not listed.
    pub(super) fn listed_incarnation(&self, slot: usize, name: usize) -> SimIncarnation {
        self.views[slot]
            .entries
            .get(name)
            .map_or(0, |entry| entry.listed)
    }

    pub(super) fn names_listed(&self, slot: usize) -> impl Iterator<Item = usize> + '_ {
        let entries = self.views[slot].entries.iter().enumerate();
        entries
            .filter(|(_, entry)| entry.listed != 0)
            .map(|(name, _)| name)
    }

    /// Number of processes that list any incarnation of `name`.
    pub fn listed_by(&self, name: usize) -> usize {
        self.listed_by[name]
    }

    /// Number of processes that list the true incarnation of `name`.
    pub fn known_by(&self, name: usize) -> usize {
        self.known_by[name]
    }

    /// Number of processes that have dropped the true incarnation of `name`.
    pub fn dropped_by(&self, name: usize) -> usize {
        self.dropped_by[name]
    }

    /// Number of live processes.
    pub fn num_live(&self) -> usize {
        self.num_live_views
    }

    /// Live slots whose view has been incorrect since `before` or earlier.
    pub(super) fn diverged_since(&self, before: Micros) -> impl Iterator<Item = usize> + '_ {
        let views = self.views.iter().enumerate();
        views
            .filter(move |(_, view)| view.live && !view.is_correct && view.diverged_since <= before)
            .map(|(slot, _)| slot)
    }

    /// Returns the first mismatch in the view of `slot` as `(name, listed, expected)`.
    pub(super) fn first_mismatch(
        &self,
        slot: usize,
    ) -> Option<(usize, SimIncarnation, SimIncarnation)> {
        let view = &self.views[slot];
        self.truth
            .iter()
            .enumerate()
            .filter(|(name, _)| *name != view.name)
            .find_map(|(name, truth)| {
                let listed = view.entries.get(name).map_or(0, |entry| entry.listed);
                (listed != *truth).then_some((name, listed, *truth))
            })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn classifies_false_positives_and_stale_incarnations() {
        let mut views = ViewTracker::default();
        for node in 0..2 {
            views.add_view(node, node, 0);
            views.set_truth(node, 1, 0);
        }
        assert!(!views.is_converged());
        assert_eq!(views.set_listed(0, 1, 1, 5), ViewChange::Normal);
        assert_eq!(views.set_listed(1, 0, 1, 6), ViewChange::Normal);
        assert!(views.is_converged());
        assert_eq!(views.set_listed(0, 1, 0, 7), ViewChange::Dropped);
        assert_eq!((views.dropped_by(1), views.is_converged()), (1, false));
        assert_eq!(views.diverged_since(7).collect::<Vec<_>>(), [0]);
        assert_eq!(views.first_mismatch(0), Some((1, 0, 1)));
        views.set_truth(1, 2, 8);
        assert_eq!(views.dropped_by(1), 0);
        assert_eq!(views.set_listed(0, 1, 2, 9), ViewChange::Normal);
        assert_eq!(views.set_listed(0, 1, 1, 9), ViewChange::Stale);
        views.remove_view(1);
        views.set_truth(1, 0, 10);
        assert_eq!((views.num_live(), views.is_converged()), (1, false));
        views.set_listed(0, 1, 0, 11);
        assert!(views.is_converged());
    }

    proptest! {
        #[test]
        fn counters_equal_a_recount(steps in proptest::collection::vec((0..6u8, 0..4usize, 0..4usize, 0..3u8), 1..120)) {
            let mut views = ViewTracker::default();
            for node in 0..4 {
                views.add_view(node, node, 0);
                views.set_truth(node, 1, 0);
            }
            for (kind, slot, name, incarnation) in steps {
                match kind {
                    0 => views.set_truth(name, incarnation, 1),
                    1 => views.pause(slot),
                    2 => views.resume(slot, 1),
                    3 if incarnation == 0 => views.add_view(slot, slot, 1),
                    _ if slot != name => { views.set_listed(slot, name, incarnation, 1); }
                    _ => {}
                }
                for name in 0..4 {
                    let entries = views.views.iter().filter_map(|view| view.entries.get(name));
                    let statuses: Vec<EntryStatus> = entries.map(|entry| entry.status(views.truth[name])).collect();
                    let count = |status| statuses.iter().filter(|new_status| **new_status == status).count();
                    prop_assert_eq!(views.known_by(name), count(EntryStatus::Correct));
                    prop_assert_eq!(views.dropped_by(name), count(EntryStatus::Dropped));
                }
                for slot in 0..4 {
                    let is_correct = views.views[slot].live && views.first_mismatch(slot).is_none();
                    prop_assert_eq!(views.is_correct(slot), is_correct);
                }
                let live = (0..4).filter(|slot| views.views[*slot].live);
                prop_assert_eq!(views.is_converged(), live.clone().all(|slot| views.is_correct(slot)));
                prop_assert_eq!(views.num_live(), live.count());
            }
        }
    }
}
