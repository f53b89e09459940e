//! The queue's entries, indexed by flow, age and expiry, and the bounds on their number.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::config::QueueConfig;
use super::entry::{Entry, Flow, Lane};
use super::rejection::ShedReason;
use crate::router::request::RouteId;

/// Routes sorted by a time, then by ID.
type Timeline = BTreeSet<(Duration, RouteId)>;

#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    config: QueueConfig,
    capacity: usize,
    entries: HashMap<RouteId, Entry<T>>,
    /// By sort key. No flow is empty.
    flows: BTreeMap<Flow, Timeline>,
    /// By arrival, indexed by [`Lane`].
    lanes: [Timeline; 4],
    by_expiry: Timeline,
    /// The entries that count toward the capacity, per tenant and in all.
    tenant_sizes: HashMap<Arc<str>, usize>,
    size: usize,
    /// The entries of each tenant in [`Lane::Session`].
    held: HashMap<Arc<str>, usize>,
    total_work: Duration,
}

impl<T> FairQueue<T> {
    pub(crate) fn new(config: QueueConfig) -> Self {
        Self {
            capacity: config.capacity_for(0),
            config,
            entries: HashMap::new(),
            flows: BTreeMap::new(),
            lanes: Default::default(),
            by_expiry: Timeline::new(),
            tenant_sizes: HashMap::new(),
            size: 0,
            held: HashMap::new(),
            total_work: Duration::ZERO,
        }
    }

    pub(crate) fn config(&self) -> &QueueConfig {
        &self.config
    }

    /// Adapts the default capacity. Entries beyond a lower one stay.
    pub(crate) fn set_num_workers(&mut self, num_workers: usize) {
        self.capacity = self.config.capacity_for(num_workers);
    }

    fn tenant_capacity(&self) -> usize {
        self.capacity.div_ceil(2)
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn total_work(&self) -> Duration {
        self.total_work
    }

    pub(crate) fn get(&self, id: RouteId) -> Option<&Entry<T>> {
        self.entries.get(&id)
    }

    pub(crate) fn payload_mut(&mut self, id: RouteId) -> Option<&mut T> {
        Some(&mut self.entries.get_mut(&id)?.payload)
    }

    /// Iterates over all entries with their expiry, earliest first.
    pub(crate) fn by_expiry(&self) -> impl Iterator<Item = (Duration, RouteId)> {
        self.by_expiry.iter().copied()
    }

    /// Iterates over the entries of a lane, oldest first.
    pub(crate) fn lane(&self, lane: Lane) -> impl ExactSizeIterator<Item = RouteId> {
        self.lanes[lane as usize].iter().map(|(_, id)| *id)
    }

    /// Iterates over the flows, by ascending priority value.
    pub(crate) fn flows(&self) -> impl Iterator<Item = &Flow> {
        self.flows.keys()
    }

    /// Iterates over the entries of a flow in dispatch order.
    pub(crate) fn flow<'a>(
        &'a self,
        flow: &Flow,
    ) -> impl DoubleEndedIterator<Item = RouteId> + ExactSizeIterator + Clone + use<'a, T> {
        let entries = self.flows.get(flow).map(Timeline::iter);
        entries.unwrap_or_default().map(|(_, id)| *id)
    }

    /// Returns the urgency and ID of a flow's first entry.
    pub(super) fn head(&self, flow: &Flow) -> Option<(Duration, RouteId)> {
        let id = self.flow(flow).next()?;
        Some((self.get(id)?.urgency(&self.config), id))
    }

    /// Adds an entry regardless of the bounds; see [`Self::overflow`].
    pub(crate) fn insert(&mut self, id: RouteId, entry: Entry<T>) {
        let flow = self.flows.entry(entry.flow.clone()).or_default();
        flow.insert((entry.sort_key(&self.config), id));
        self.lanes[entry.flow.lane as usize].insert((entry.enqueued_at, id));
        self.by_expiry.insert((entry.budget.expiry().0, id));

        self.total_work += entry.work.prefill + entry.work.decode;
        if entry.counts_toward_capacity() {
            let tenant = entry.flow.tenant.clone();
            *self.tenant_sizes.entry(tenant).or_default() += 1;
            self.size += 1;
        } else if entry.flow.lane == Lane::Session {
            *self.held.entry(entry.flow.tenant.clone()).or_default() += 1;
        }
        self.entries.insert(id, entry);
    }

    pub(crate) fn remove(&mut self, id: RouteId) -> Option<Entry<T>> {
        let entry = self.entries.remove(&id)?;
        let flow = self.flows.get_mut(&entry.flow)?;
        flow.remove(&(entry.sort_key(&self.config), id));
        if flow.is_empty() {
            self.flows.remove(&entry.flow);
        }
        self.lanes[entry.flow.lane as usize].remove(&(entry.enqueued_at, id));
        self.by_expiry.remove(&(entry.budget.expiry().0, id));

        self.total_work -= entry.work.prefill + entry.work.decode;
        if entry.counts_toward_capacity() {
            self.size -= 1;
            decrement(&mut self.tenant_sizes, &entry.flow.tenant);
        } else if entry.flow.lane == Lane::Session {
            decrement(&mut self.held, &entry.flow.tenant);
        }

        debug_assert!(
            self.by_expiry.len() == self.len()
                && self.flows.len().max(self.tenant_sizes.len()) <= self.len(),
            "an index outlived its queue entry"
        );
        Some(entry)
    }

    /// Changes an entry, and moves it to its new position.
    pub(crate) fn update(&mut self, id: RouteId, change: impl FnOnce(&mut Entry<T>)) {
        if let Some(mut entry) = self.remove(id) {
            change(&mut entry);
            self.insert(id, entry);
        }
    }

    /// Returns the entry to shed if `newest` has taken the queue beyond a bound: the last one of the
    /// lowest priority and, within that, of the tenant with the most entries for its weight.
    pub(crate) fn overflow(&self, newest: RouteId) -> Option<(RouteId, ShedReason)> {
        let new = (self.get(newest)).filter(|entry| entry.counts_toward_capacity())?;
        let size_of = |entry: &Entry<T>| self.tenant_sizes[&entry.flow.tenant];
        if !new.flow.tenant.is_empty() && size_of(new) > self.tenant_capacity() {
            return Some((newest, ShedReason::TenantShare));
        }
        if self.size <= self.capacity {
            return None;
        }

        let rank = |entry: &Entry<T>| {
            let share = size_of(entry) as f64 / f64::from(entry.weight);
            // Non-negative floats sort like their bit patterns.
            (entry.flow.priority, share.to_bits())
        };
        let last_entries = self.flows.values().filter_map(|flow| {
            let (_, id) = flow.last()?;
            let entry = self.get(*id)?;
            entry.counts_toward_capacity().then(|| (rank(entry), *id))
        });
        if let Some((_, victim)) = last_entries.max().filter(|(worst, _)| *worst > rank(new)) {
            return Some((victim, ShedReason::Displaced));
        }

        // Before `newest` arrived, the tenant already had more entries than the average one.
        let is_above_average = (size_of(new) - 1) * self.tenant_sizes.len() >= self.size;
        if is_above_average {
            Some((newest, ShedReason::TenantShare))
        } else {
            Some((newest, ShedReason::Full))
        }
    }

    /// Returns whether another of a tenant's agents may be held.
    pub(crate) fn may_hold(&self, tenant: &str) -> bool {
        self.lane(Lane::Session).len() < self.capacity
            && (tenant.is_empty() || self.held.get(tenant) < Some(&self.tenant_capacity()))
    }

    /// Returns how long `num_workers` take for the work that is sure to go before an entry. That leaves
    /// out other tenants, and requests that will expire or whose clients may leave.
    pub(crate) fn min_wait(&self, id: RouteId, num_workers: usize, now: Duration) -> Duration {
        let Some(Entry { flow: own, .. }) = self.get(id) else {
            return Duration::ZERO;
        };
        let competes = |flow: &&Flow| {
            flow.tenant == own.tenant && flow.group == own.group && flow.lane == Lane::Capacity
        };
        let flows = self
            .flows()
            .take_while(|flow| *flow <= own)
            .filter(competes);
        let ahead = flows
            .flat_map(|flow| self.flow(flow))
            .take_while(|other| *other != id);

        let mut prefixes = HashSet::new();
        let mut wait = Duration::ZERO;
        for Entry { work, budget, .. } in ahead.filter_map(|other| self.get(other)) {
            if budget.objections(now).next().is_some() || budget.expiry().0 <= now + wait {
                continue;
            }

            let is_shared = work.first_miss.is_some_and(|hash| !prefixes.insert(hash));
            let prefill = if is_shared {
                Duration::ZERO
            } else {
                work.prefill
            };
            wait += (prefill + work.decode).div_f64(num_workers as f64);
        }
        wait
    }
}

fn decrement(counts: &mut HashMap<Arc<str>, usize>, tenant: &str) {
    match counts.get_mut(tenant) {
        Some(count) if *count > 1 => *count -= 1,
        _ => _ = counts.remove(tenant),
    }
}
