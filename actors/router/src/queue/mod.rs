//! A bounded, weighted fair queue for requests that arrive while all of a model's workers are
//! saturated.
//!
//! Priority classes are served in ascending order. Within a class, tenants share tokens by weight;
//! within a tenant, [`QueueOrder`] applies. Aging prevents starvation of low priorities. Requests
//! that would time out at the measured drain rate are rejected on arrival, and so are those that
//! cannot meet their client's timeout.
//!
//! Enqueue and dequeue are O(log n). Failover requests are exempt from the capacity limits.

mod drain_rate;
mod entry;
pub mod ordering;
mod priority_class;
mod shedding;
#[cfg(test)]
mod tests;
pub(crate) mod timeouts;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use drain_rate::DrainRate;
pub use entry::{EnqueueResult, EntryId, QueueAttributes, QueueEntry, QueueRejection, ShedReason};
pub use ordering::QueueOrder;
use priority_class::PriorityClass;
use serde::{Deserialize, Serialize};
use shedding::TenantUsage;

use crate::workers::saturation_thresholds::{AdmissionThresholds, QueueReason};

/// Aging: one in this many dispatches goes to the oldest request, regardless of priority, if it has
/// waited at least `aging_threshold_ms`.
pub const AGING_INTERVAL: u32 = 8;

const FAILOVER_PRIORITY: i32 = i32::MIN;

const MIN_RETRY_AFTER: Duration = Duration::from_secs(1);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Settings of one queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct QueueConfig {
    /// Maximum queued requests per model; 0 rejects requests as soon as all workers are saturated.
    pub capacity: usize,
    /// Maximum queued requests per tenant. Anonymous requests are exempt.
    pub tenant_capacity: usize,
    /// Maximum queue time in milliseconds, unless the request's deadline is earlier.
    pub max_wait_ms: u64,
    /// The longest time in milliseconds that a session waits for KV memory before it enters the
    /// queue; 0 turns session scheduling off.
    pub max_session_wait_ms: u64,
    /// Queue time in milliseconds after which a request is overdue; see [`AGING_INTERVAL`].
    pub aging_threshold_ms: u64,
    /// The order of requests within a tenant.
    pub order: QueueOrder,
    /// For [`QueueOrder::Cached`]: milliseconds added to the sort key per millisecond of remaining
    /// prefill.
    pub prefill_penalty: u32,
    /// For [`QueueOrder::Cached`]: a request never overtakes one of the same tenant and class whose
    /// deadline is earlier by more than this.
    pub reorder_window_ms: u64,
    /// The load at which a worker is saturated.
    pub thresholds: AdmissionThresholds,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self {
            capacity: 1_024,
            tenant_capacity: 512,
            max_wait_ms: 60_000,
            max_session_wait_ms: 240_000,
            aging_threshold_ms: 5_000,
            order: QueueOrder::Cached,
            prefill_penalty: 10,
            reorder_window_ms: 10_000,
            thresholds: AdmissionThresholds::default(),
        }
    }
}

/// A priority queue with per-tenant fairness, aging and load shedding.
#[derive(Debug)]
pub struct FairQueue<T> {
    config: QueueConfig,
    entries: HashMap<EntryId, QueueEntry<T>>,
    classes: BTreeMap<i32, PriorityClass>,
    /// Entries by enqueue time, excluding those that [`Self::park`] is skipping.
    by_arrival: BTreeSet<(Duration, EntryId)>,
    deadlines: BTreeSet<(Duration, EntryId)>,
    tenants: HashMap<Arc<str>, TenantUsage>,
    tenants_by_usage: BTreeSet<(u64, Arc<str>)>,
    parked: Vec<EntryId>,
    drain_rate: DrainRate,
    next_id: u64,
    dispatches_since_aging: u32,
    /// The priority class and name of each suspended tenant.
    suspended: Vec<(i32, Arc<str>)>,
}

impl<T> FairQueue<T> {
    /// Creates an empty queue.
    pub fn new(config: QueueConfig) -> Self {
        Self {
            config,
            entries: HashMap::new(),
            classes: BTreeMap::new(),
            by_arrival: BTreeSet::new(),
            deadlines: BTreeSet::new(),
            tenants: HashMap::new(),
            tenants_by_usage: BTreeSet::new(),
            parked: Vec::new(),
            drain_rate: DrainRate::default(),
            next_id: 0,
            dispatches_since_aging: 0,
            suspended: Vec::new(),
        }
    }

    /// Returns the number of queued requests.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether no request is queued.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns a queued request.
    pub fn get(&self, entry_id: EntryId) -> Option<&QueueEntry<T>> {
        self.entries.get(&entry_id)
    }

    /// Enqueues a request and returns its ID with the entry it displaced, if any.
    ///
    /// # Errors
    /// Returns the rejection and the payload if the request is shed.
    pub fn enqueue(
        &mut self,
        attrs: QueueAttributes,
        payload: T,
        now: Duration,
    ) -> EnqueueResult<T> {
        self.enqueue_with_reason(attrs, QueueReason::QueueNotEmpty, payload, now)
    }

    /// Like [`Self::enqueue`], and records why the request has to wait.
    ///
    /// # Errors
    /// Returns the rejection and the payload if the request is shed.
    pub fn enqueue_with_reason(
        &mut self,
        attrs: QueueAttributes,
        queue_reason: QueueReason,
        payload: T,
        now: Duration,
    ) -> EnqueueResult<T> {
        self.update_learned_timeouts(&attrs);
        if !attrs.is_failover && !attrs.is_preempted && !attrs.has_capacity {
            let wait = self.estimate_wait(&attrs);
            let max_wait = self.config.max_wait(&attrs, now);
            if wait > max_wait || attrs.max_queue_time == Some(Duration::ZERO) {
                let rejection = QueueRejection {
                    reason: ShedReason::PredictedTimeout,
                    retry_after: clamp_retry_after(wait - max_wait),
                };
                return Err((rejection, payload));
            }
        }

        let victim = match self.select_victim(&attrs) {
            Ok(victim) => victim,
            Err(reason) => return Err((self.rejection(reason, &attrs), payload)),
        };
        let displaced = victim.and_then(|entry_id| self.remove(entry_id, now));
        Ok((self.insert(attrs, queue_reason, payload, now), displaced))
    }

    /// Returns the next request to dispatch, skipping those set aside by `park`.
    pub fn peek(&self, now: Duration) -> Option<EntryId> {
        let next_by_priority = self.peek_by_priority(now)?;
        if self.dispatches_since_aging + 1 < AGING_INTERVAL {
            return Some(next_by_priority);
        }
        Some(self.oldest_overdue(now).unwrap_or(next_by_priority))
    }

    /// Like [`Self::peek`], without aging.
    pub(crate) fn peek_by_priority(&self, now: Duration) -> Option<EntryId> {
        let head = self.classes.values().find_map(PriorityClass::peek)?;
        Some(self.first_likely_to_finish(head, now))
    }

    /// Returns whether a request of higher priority than `priority` is queued.
    pub(crate) fn has_more_urgent(&self, priority: i32) -> bool {
        let mut more_urgent = self.classes.range(..priority);
        more_urgent.any(|(class, _)| *class != FAILOVER_PRIORITY)
    }

    /// Iterates over the queued requests in arbitrary order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (EntryId, &QueueEntry<T>)> {
        self.entries.iter().map(|(id, entry)| (*id, entry))
    }

    /// Calls `visit` for the `count` requests that have waited longest.
    pub(crate) fn visit_oldest(&mut self, count: usize, mut visit: impl FnMut(&mut T)) {
        for (_, entry_id) in self.by_arrival.iter().take(count) {
            if let Some(entry) = self.entries.get_mut(entry_id) {
                visit(&mut entry.payload);
            }
        }
    }

    /// Dequeues a request and charges its tenant the cost estimated on arrival.
    pub fn dequeue(&mut self, entry_id: EntryId, now: Duration) -> Option<QueueEntry<T>> {
        let prefill_tokens = self.entries.get(&entry_id)?.attrs.uncached_tokens;
        self.dequeue_with_cost(entry_id, prefill_tokens, now)
    }

    /// Dequeues a request and charges its tenant the expected output plus `prefill_tokens`, which
    /// reflects cache changes since arrival.
    pub fn dequeue_with_cost(
        &mut self,
        entry_id: EntryId,
        prefill_tokens: u64,
        now: Duration,
    ) -> Option<QueueEntry<T>> {
        self.dispatches_since_aging = match self.oldest_overdue(now) {
            Some(oldest) if oldest != entry_id => self.dispatches_since_aging.saturating_add(1),
            _ => 0,
        };
        let attrs = &self.entries.get(&entry_id)?.attrs;
        if let Some(class) = self.classes.get_mut(&effective_priority(attrs)) {
            let output_tokens = attrs.cost_tokens.saturating_sub(attrs.uncached_tokens);
            class.charge(&attrs.tenant, output_tokens + prefill_tokens);
        }
        // Wait estimates divide the queued tokens, as estimated on arrival, by the drain rate. So
        // record the arrival estimate here too, not the updated cost.
        self.drain_rate.record(attrs.cost_tokens, now);
        self.remove(entry_id, now)
    }

    /// Charges a tenant that has queued requests for output beyond the estimate.
    pub(crate) fn charge_overrun(&mut self, tenant: &Arc<str>, tokens: u64) {
        let priority = self
            .tenants
            .get(tenant)
            .and_then(TenantUsage::highest_priority);
        if let Some(class) = priority.and_then(|priority| self.classes.get_mut(&priority)) {
            class.charge(tenant, tokens);
        }
    }

    /// Removes a request without charging its tenant.
    pub fn remove(&mut self, entry_id: EntryId, now: Duration) -> Option<QueueEntry<T>> {
        let entry = self.entries.remove(&entry_id)?;
        let priority = effective_priority(&entry.attrs);
        if let Some(class) = self.classes.get_mut(&priority) {
            class.remove(&entry.attrs, entry.sort_key, entry_id, entry.parked);
            if class.is_empty() {
                self.classes.remove(&priority);
            }
        }
        self.by_arrival.remove(&(entry.enqueued_at, entry_id));
        let expires_at = self.config.expires_at(&entry.attrs, entry.enqueued_at);
        self.deadlines.remove(&(expires_at, entry_id));
        debug_assert_eq!(
            self.deadlines.len(),
            self.entries.len(),
            "a deadline outlived its queue entry"
        );

        self.update_usage(&entry.attrs, false);
        if entry.parked {
            self.parked.retain(|parked| *parked != entry_id);
        }
        self.drain_rate.advance(now);
        if self.entries.is_empty() {
            self.drain_rate = DrainRate::default();
        }
        Some(entry)
    }

    /// Skips a request until [`Self::unpark_all`].
    pub fn park(&mut self, entry_id: EntryId) {
        let entry = self.entries.get_mut(&entry_id);
        let Some(entry) = entry.filter(|entry| !entry.parked) else {
            return;
        };
        entry.parked = true;
        self.by_arrival.remove(&(entry.enqueued_at, entry_id));
        if let Some(class) = self.classes.get_mut(&effective_priority(&entry.attrs)) {
            class.park(&entry.attrs, entry.sort_key, entry_id);
        }
        self.parked.push(entry_id);
    }

    /// Skips all requests of this entry's tenant in its priority class until [`Self::unpark_all`].
    /// Aging can still select an overdue one.
    pub fn suspend_tenant(&mut self, entry_id: EntryId) {
        let Some(attrs) = self.entries.get(&entry_id).map(|entry| &entry.attrs) else {
            return;
        };
        let priority = effective_priority(attrs);
        if let Some(class) = self.classes.get_mut(&priority) {
            class.set_suspended(&attrs.tenant, true);
            self.suspended.push((priority, attrs.tenant.clone()));
        }
    }

    /// Resumes all parked requests and suspended tenants.
    pub fn unpark_all(&mut self) {
        for (priority, tenant) in std::mem::take(&mut self.suspended) {
            if let Some(class) = self.classes.get_mut(&priority) {
                class.set_suspended(&tenant, false);
            }
        }
        for entry_id in std::mem::take(&mut self.parked) {
            let Some(entry) = self.entries.get_mut(&entry_id) else {
                continue;
            };
            entry.parked = false;
            self.by_arrival.insert((entry.enqueued_at, entry_id));
            if let Some(class) = self.classes.get_mut(&effective_priority(&entry.attrs)) {
                class.unpark(&entry.attrs, entry.sort_key, entry_id);
            }
        }
    }

    /// Removes and returns the requests that timed out or missed their deadline.
    pub fn expire(&mut self, now: Duration) -> Vec<(QueueEntry<T>, QueueRejection)> {
        let mut expired = Vec::new();
        while let Some(&(expires_at, entry_id)) = self.deadlines.first()
            && expires_at <= now
        {
            let Some(entry) = self.remove(entry_id, now) else {
                self.deadlines.remove(&(expires_at, entry_id));
                continue;
            };
            let reason = if entry.attrs.deadline <= now {
                ShedReason::Deadline
            } else if entry.attrs.max_queue_time == Some(expires_at - entry.enqueued_at) {
                ShedReason::ClientTimeout
            } else {
                ShedReason::Timeout
            };
            let rejection = self.rejection(reason, &entry.attrs);
            expired.push((entry, rejection));
        }
        expired
    }

    /// Builds a rejection whose `Retry-After` delay is the estimated wait, from 1 to 60 seconds.
    pub fn rejection(&self, reason: ShedReason, attrs: &QueueAttributes) -> QueueRejection {
        QueueRejection {
            reason,
            retry_after: clamp_retry_after(self.estimate_wait(attrs)),
        }
    }

    /// Estimates the queue time of a new request. Returns zero until the drain rate is known.
    pub fn estimate_wait(&self, attrs: &QueueAttributes) -> Duration {
        let priority = effective_priority(attrs);
        let higher_classes = self.classes.range(..priority);
        let higher_priority_tokens: u64 = higher_classes.map(|(_, class)| class.tokens()).sum();
        let same_class = self.classes.get(&priority);
        let same_class_tokens = same_class.map_or(0, |class| class.tokens_ahead(attrs));
        self.drain_rate.time_to_drain(
            higher_priority_tokens + same_class_tokens,
            self.entries.len(),
        )
    }

    fn oldest_overdue(&self, now: Duration) -> Option<EntryId> {
        let threshold = Duration::from_millis(self.config.aging_threshold_ms);
        let oldest = self.by_arrival.iter().take(timeouts::MAX_SKIPPED);
        oldest
            .take_while(|(enqueued_at, _)| now.saturating_sub(*enqueued_at) >= threshold)
            .map(|(_, entry_id)| *entry_id)
            .find(|entry_id| !self.is_likely_abandoned(*entry_id, now))
    }

    fn insert(
        &mut self,
        attrs: QueueAttributes,
        queue_reason: QueueReason,
        payload: T,
        now: Duration,
    ) -> EntryId {
        let entry_id = EntryId(self.next_id);
        self.next_id += 1;
        let sort_key = self.config.sort_key(&attrs, now);
        self.drain_rate.start(now);

        let class = self.classes.entry(effective_priority(&attrs)).or_default();
        class.insert(&attrs, sort_key, entry_id);
        self.by_arrival.insert((now, entry_id));
        self.deadlines
            .insert((self.config.expires_at(&attrs, now), entry_id));
        self.update_usage(&attrs, true);

        let entry = QueueEntry {
            attrs,
            enqueued_at: now,
            queue_reason,
            payload,
            sort_key,
            parked: false,
            cached_hits: None,
        };
        self.entries.insert(entry_id, entry);
        entry_id
    }
}

fn effective_priority(attrs: &QueueAttributes) -> i32 {
    if attrs.is_failover {
        FAILOVER_PRIORITY
    } else {
        attrs.priority
    }
}

fn clamp_retry_after(wait: Duration) -> Duration {
    wait.clamp(MIN_RETRY_AFTER, MAX_RETRY_AFTER)
}
