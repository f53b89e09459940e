//! The position of one dispatch pass in the queue: which flow is next, and what has been passed over.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::entry::{Flow, Lane};
use super::fair_queue::FairQueue;
use crate::router::request::RouteId;
use crate::router::scheduling::ledger::Ledger;

/// Bounds every search for an entry behind the first.
pub(crate) const LOOKAHEAD: usize = 64;

/// The flow with the lowest rank goes next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    priority: i32,
    start_tag: Duration,
    head: (Duration, RouteId),
}

impl Rank {
    fn of<T>(flow: &Flow, queue: &FairQueue<T>, ledger: &Ledger) -> Option<Self> {
        Some(Self {
            priority: flow.priority,
            start_tag: ledger.start_tag(flow.priority, &flow.tenant),
            head: queue.head(flow)?,
        })
    }
}

#[derive(Debug)]
pub(crate) struct Cursor {
    flows: BTreeSet<(Rank, Flow)>,
    skipped: HashSet<RouteId>,
    /// How many entries each tenant has had skipped in each lane.
    num_skipped: HashMap<(Arc<str>, Lane), usize>,
}

impl Cursor {
    pub(crate) fn new<T>(queue: &FairQueue<T>, ledger: &Ledger) -> Self {
        let with_rank = |flow: &Flow| Some((Rank::of(flow, queue, ledger)?, flow.clone()));
        Self {
            flows: queue.flows().filter_map(with_rank).collect(),
            skipped: HashSet::new(),
            num_skipped: HashMap::new(),
        }
    }

    /// Returns the flow whose turn it is.
    pub(crate) fn current_flow<T>(
        &mut self,
        queue: &FairQueue<T>,
        ledger: &Ledger,
    ) -> Option<Flow> {
        // A dispatch only moves flows back, so it is enough to rank again those that come up.
        loop {
            let (old_rank, flow) = self.flows.pop_first()?;
            let num_skipped = self.num_skipped.get(&(flow.tenant.clone(), flow.lane));
            if num_skipped.is_none_or(|count| *count < LOOKAHEAD)
                && let Some(rank) = Rank::of(&flow, queue, ledger)
            {
                self.flows.insert((rank, flow.clone()));
                if rank <= old_rank {
                    return Some(flow);
                }
            }
        }
    }

    pub(crate) fn skip_current_flow(&mut self) {
        self.flows.pop_first();
    }

    pub(crate) fn skip(&mut self, id: RouteId, flow: &Flow) {
        self.skipped.insert(id);
        let key = (flow.tenant.clone(), flow.lane);
        *self.num_skipped.entry(key).or_default() += 1;
    }

    pub(crate) fn has_skipped(&self, id: RouteId) -> bool {
        self.skipped.contains(&id)
    }
}
