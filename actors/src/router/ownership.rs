//! When a shard takes slots, and over how many shards a hot model is spread: what its entry in the directory says of both.
//!
//! A shard whose node joins others says that it is warming until it has the inventory of every worker that can be asked;
//! meanwhile clients go on asking the shards before it, which know all that. One that drains is left at once and still answers.
//! Called by the shard actor. Bounds: [`WARM_MAX`] of warming; a label for each model that was ever hot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::time::Duration;

use starling_cluster::discovery::Lifecycle;
use starling_ids::ModelId;
use starling_ids::NodeId;

use crate::catalog::cache::View;
use crate::indexer::handle::Knowledge;
use starling_router::catalog::Catalog;
use starling_router::catalog::PARTS;

/// How long a shard waits for what it does not know yet.
pub(super) const WARM_MAX: Duration = Duration::from_secs(5);

/// Between two looks while it does.
pub(super) const WARM_LOOK: Duration = Duration::from_millis(20);

/// What a shard says of itself; outlives its restarts.
#[derive(Debug, Default)]
pub(super) struct Standing(Mutex<Inner>);

#[derive(Debug, Default)]
struct Inner {
    warm: bool,
    draining: bool,
    /// Wishes that were ever more than one part.
    parts: BTreeMap<ModelId, u32>,
}

impl Standing {
    pub(super) fn drain(&self) {
        self.lock().draining = true;
    }

    /// The lifecycle and the labels of its entry.
    pub(super) fn entry(&self) -> (Lifecycle, BTreeMap<String, String>) {
        let inner = self.lock();
        let lifecycle = match (inner.draining, inner.warm) {
            (true, _) => Lifecycle::Draining,
            (false, true) => Lifecycle::Serving,
            (false, false) => Lifecycle::Warming,
        };
        let labels = inner.parts.iter().map(|(model, parts)| (format!("{PARTS}{model}"), parts.to_string()));
        (lifecycle, labels.collect())
    }

    pub(super) fn warm(&self) {
        self.lock().warm = true;
    }

    pub(super) fn is_warm(&self) -> bool {
        self.lock().warm
    }

    /// Takes wishes over; true when one of them is another one than before.
    pub(super) fn wish(&self, wishes: Vec<(ModelId, u32)>) -> bool {
        let mut inner = self.lock();
        let mut changed = false;
        for (model, parts) in wishes {
            if parts > 1 || inner.parts.contains_key(&model) {
                changed |= inner.parts.insert(model, parts) != Some(parts);
            }
        }
        changed
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether the shard knows the cluster well enough to own slots. `joins` is set if the node expects peers.
pub(super) fn is_ready(view: &Arc<View>, index: &Knowledge, joins: bool) -> bool {
    let catalog = view.catalog();
    let is_isolated = joins && view.mesh().snapshot().nodes.len() < 2;
    takes_over(&catalog, view.mesh().node(), is_isolated, || index.covers(sound(&catalog)))
}

/// Workers whose inventory can be expected.
fn sound(catalog: &Catalog) -> impl Iterator<Item = (&starling_ids::WorkerId, starling_ids::Incarnation)> {
    catalog.workers().filter(|(_, worker)| !worker.suspect).map(|(_, worker)| (&worker.id, worker.incarnation))
}

/// Whether a shard does better than who decides now: other shards that know all, or clients by themselves. `lost` says that
/// its node should know others and does not yet.
fn takes_over(catalog: &Catalog, own: &NodeId, lost: bool, whole: impl FnOnce() -> bool) -> bool {
    if lost || catalog.blank || !catalog.missing.is_empty() {
        return false;
    }
    let others = catalog.routers.iter().any(|router| router != own);
    !others || whole()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_takes_over_when_it_knows_as_much_as_the_others() {
        let (own, other) = (NodeId::new("own").expect("name"), NodeId::new("other").expect("name"));
        let first = Catalog::default();
        assert!(takes_over(&first, &own, false, || false), "nobody else decides");
        assert!(!takes_over(&first, &own, true, || true), "it has not met the others");
        let second = Catalog { routers: vec![other, own.clone()], ..Catalog::default() };
        assert!(!takes_over(&second, &own, false, || false) && takes_over(&second, &own, false, || true));
        let blank = Catalog { blank: true, ..Catalog::default() };
        assert!(!takes_over(&blank, &own, false, || true), "records are on their way");
    }

    #[test]
    fn an_entry_says_what_is_wished_until_it_is_taken_back() {
        let (standing, model) = (Standing::default(), ModelId::new("m").expect("name"));
        assert_eq!(standing.entry(), (Lifecycle::Warming, BTreeMap::new()));
        standing.warm();
        assert!(!standing.wish(vec![(model.clone(), 1)]), "one part is no news");
        assert!(standing.wish(vec![(model.clone(), 4)]) && !standing.wish(vec![(model.clone(), 4)]));
        assert_eq!(standing.entry().1["parts.m"], "4");
        assert!(standing.wish(vec![(model, 1)]), "labels stay in the directory, so it is taken back by a word");
        assert_eq!(standing.entry(), (Lifecycle::Serving, BTreeMap::from([("parts.m".to_owned(), "1".to_owned())])));
        standing.drain();
        assert_eq!(standing.entry().0, Lifecycle::Draining);
    }
}
