//! Dispatches queued requests to workers while capacity is available.
//!
//! A worker is selected at dispatch time rather than on arrival, using current cache contents and
//! load. Requests that no available worker can serve are skipped to avoid head-of-line blocking.
//! Skips are bounded per pass (one call of `dispatch_queued`), and a tenant that reaches its bound
//! is suspended for the rest of the pass.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{BlockHash, WorkerId};
use starling_kv::index::{CacheOwner, Overlap};

use super::decision::RoutingDecision;
use super::model_router::{AvailableBlocks, ModelRouter};
use crate::queue::ordering::{RESCORE_HEAD, RESCORE_WINDOW};
use crate::queue::{EntryId, FairQueue, QueueAttributes, QueueEntry};
use crate::request::SchedulingRequest;

/// How long a request waits for a worker with enough free KV blocks for its whole prompt.
pub const KV_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests of one tenant that a pass may skip for lack of an available worker.
const MAX_SKIPS_PER_TENANT: u32 = 8;
/// A pass ends once it has skipped this many requests across all tenants.
const MAX_SKIPS: u32 = 32;
/// Maximum blocked constraint groups tracked per tenant in one pass. Requests with equal
/// constraints form a group and share one capacity check; a group is blocked if all its eligible
/// workers are saturated.
const MAX_GROUPS_PER_TENANT: usize = 64;
/// Maximum blocked constraint groups across all tenants. A tenant with no tracked group may still
/// add one until the total reaches twice this limit.
const MAX_GROUPS: usize = 128;

/// Rescoring a queued request (re-estimating its prefill time) scans all workers, so above this
/// worker count proportionally fewer requests and groups are rescored.
const MAX_WORKERS_FOR_FULL_RESCORE: usize = 1_024;

/// Worker count from which a queued request's prefix index lookup is cached. With fewer workers,
/// dispatches are infrequent enough to query the index every time.
const MIN_WORKERS_FOR_HIT_CACHE: usize = 64;

/// A queue payload that can be routed.
pub trait Schedulable {
    /// Returns the inputs for worker selection.
    fn scheduling_request(&self) -> SchedulingRequest<'_>;

    /// Returns whether the request should wait for KV memory instead of being dispatched, given what
    /// is cached of its prompt after `queue_time`.
    fn must_wait_for_memory(&self, _overlaps: &[Overlap], _queue_time: Duration) -> bool {
        false
    }
}

/// The router's interface to the prefix index.
pub trait CacheIndex {
    /// Returns each worker cache's prefix overlap with `chain`, the block hashes of a prompt of
    /// `prompt_tokens` tokens.
    fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap>;
    /// Returns the worker that owns a cache, or `None` if the worker has left.
    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId>;
    /// Records that a prompt was routed to a worker with a KV pool of `max_blocks`.
    fn record_dispatch(
        &self,
        decision: &RoutingDecision,
        request: &SchedulingRequest<'_>,
        max_blocks: u32,
    );
}

/// Selects and reserves a worker. Returns `None` if all workers are excluded or saturated.
pub fn select_worker(
    router: &mut ModelRouter,
    caches: &impl CacheIndex,
    request: SchedulingRequest<'_>,
    queue_time: Duration,
    overlaps: &[Overlap],
    now: Duration,
) -> Option<RoutingDecision> {
    let request = SchedulingRequest {
        overdue: queue_time >= KV_WAIT_TIMEOUT,
        ..request
    };
    let resolve_owner = |owner| caches.resolve_owner(owner);
    let decision = router.select_from_overlaps(&request, overlaps, resolve_owner, now)?;
    let max_blocks = router
        .workers()
        .slot(&decision.worker)
        .map_or(0, |slot| router.workers().limits[slot].kv_blocks);
    caches.record_dispatch(&decision, &request, max_blocks);
    Some(decision)
}

/// Adds cost estimates to `base`, assuming that the request runs on the worker with the best cache
/// hit.
pub fn estimate_attributes(
    router: &mut ModelRouter,
    caches: &impl CacheIndex,
    request: &SchedulingRequest<'_>,
    overlaps: &[Overlap],
    base: QueueAttributes,
) -> QueueAttributes {
    let hit_blocks = overlaps.iter().map(|overlap| overlap.device).max();
    let hit_tokens = u64::from(hit_blocks.unwrap_or(0)) * u64::from(request.block_size);
    let uncached_tokens = u64::from(request.prompt_tokens)
        .saturating_sub(hit_tokens)
        .max(1);
    let tokens_per_choice = router.expected_output_tokens(request.max_output_tokens);
    let output_tokens = tokens_per_choice.ceil() as u64 * u64::from(request.num_choices.max(1));
    let prefill =
        router.estimate_prefill_time(request, overlaps, |owner| caches.resolve_owner(owner));
    QueueAttributes {
        uncached_tokens,
        prefill_time: prefill.unwrap_or_default(),
        cost_tokens: uncached_tokens
            + output_tokens.min(u64::from(request.max_output_tokens.max(1))),
        ..base
    }
}

/// Counts the requests skipped in one dispatch pass.
#[derive(Debug, Default)]
struct SkipTracker {
    /// One representative of each constraint group whose workers are all saturated.
    groups: Vec<EntryId>,
    tenants: HashMap<Arc<str>, TenantSkips>,
    /// Individually skipped requests of all tenants.
    num_skipped: u32,
}

/// One tenant's blocked groups and individually skipped requests.
#[derive(Debug, Clone, Copy, Default)]
struct TenantSkips {
    groups: usize,
    requests: u32,
}

impl SkipTracker {
    fn tenant_counts(&self, tenant: &Arc<str>) -> TenantSkips {
        self.tenants.get(tenant).copied().unwrap_or_default()
    }

    fn can_add_group(&self, tenant: &Arc<str>) -> bool {
        let tenant_count = self.tenant_counts(tenant).groups;
        let total = self.groups.len();
        tenant_count < MAX_GROUPS_PER_TENANT && total < MAX_GROUPS
            || tenant_count == 0 && total < 2 * MAX_GROUPS
    }

    fn add_group(&mut self, tenant: &Arc<str>, entry_id: EntryId) {
        self.groups.push(entry_id);
        self.tenants.entry(tenant.clone()).or_default().groups += 1;
    }

    /// Counts a skipped request and returns whether its tenant has reached the skip limit.
    fn record_skip(&mut self, tenant: &Arc<str>) -> bool {
        self.num_skipped += 1;
        let tenant_count = &mut self.tenants.entry(tenant.clone()).or_default().requests;
        *tenant_count += 1;
        *tenant_count >= MAX_SKIPS_PER_TENANT
    }
}

/// The requests that one pass has taken from the queue.
#[derive(Debug)]
pub struct DispatchPass<T> {
    /// The requests that were given a worker.
    pub dispatched: Vec<(QueueEntry<T>, RoutingDecision)>,
    /// The sessions that lost their cache while they were queued.
    pub evicted: Vec<T>,
}

/// Dispatches requests in queue order until capacity runs out.
pub fn dispatch_queued<T: Schedulable>(
    queue: &mut FairQueue<T>,
    router: &mut ModelRouter,
    caches: &impl CacheIndex,
    now: Duration,
) -> DispatchPass<T> {
    let mut dispatched = Vec::new();
    let mut evicted = Vec::new();
    let mut skips = SkipTracker::default();
    // Rescore once per dispatched request, not once per skip.
    let mut needs_rescore = true;
    while !queue.is_empty() && skips.num_skipped < MAX_SKIPS && router.has_capacity(now) {
        if std::mem::take(&mut needs_rescore) {
            rescore_queue(queue, router, caches, now);
        }

        let Some(entry_id) = queue.peek(now) else {
            break;
        };
        if skip_if_blocked(queue, router, entry_id, now, &mut skips) {
            continue;
        }
        let Some(entry) = queue.get(entry_id) else {
            break;
        };

        let request = SchedulingRequest {
            exclusions_recorded: true,
            ..entry.payload.scheduling_request()
        };
        let queue_time = now.saturating_sub(entry.enqueued_at);
        let overlaps = caches.overlaps(request.hashes, request.prompt_tokens);
        if entry.payload.must_wait_for_memory(&overlaps, queue_time) {
            evicted.extend(queue.remove(entry_id, now).map(|entry| entry.payload));
            continue;
        }

        let Some(decision) = select_worker(router, caches, request, queue_time, &overlaps, now)
        else {
            if skips.record_skip(&entry.attrs.tenant) {
                queue.suspend_tenant(entry_id);
            }
            queue.park(entry_id);
            continue;
        };

        let is_aged = queue.peek_by_priority(now) != Some(entry_id);
        let Some(entry) = queue.dequeue_with_cost(entry_id, decision.prefill_tokens, now) else {
            break;
        };
        router.record_queue_time(decision.reservation, queue_time, entry.queue_reason);
        // Aging would be pointless if the requests that it passed over could preempt this one.
        if is_aged && queue.has_more_urgent(entry.attrs.priority) {
            router.exempt_from_preemption(decision.reservation);
        }
        dispatched.push((entry, decision));
        needs_rescore = true;
    }

    queue.unpark_all();
    DispatchPass {
        dispatched,
        evicted,
    }
}

/// Parks the request (hides it for the rest of this pass) and returns `true` if its tenant is
/// suspended or its constraints match only saturated workers.
fn skip_if_blocked<T: Schedulable>(
    queue: &mut FairQueue<T>,
    router: &mut ModelRouter,
    entry_id: EntryId,
    now: Duration,
    skips: &mut SkipTracker,
) -> bool {
    let Some(entry) = queue.get(entry_id) else {
        return false;
    };
    let tenant = entry.attrs.tenant.clone();

    // The queue can still return a suspended tenant's request, if it is in another priority class
    // or has been promoted for waiting too long.
    if skips.tenant_counts(&tenant).requests >= MAX_SKIPS_PER_TENANT {
        queue.suspend_tenant(entry_id);
        queue.park(entry_id);
        return true;
    }

    let request = SchedulingRequest {
        exclusions_recorded: true,
        overdue: true,
        ..entry.payload.scheduling_request()
    };
    if !request
        .constraints
        .is_some_and(|constraints| constraints.is_restricted())
    {
        return false;
    }

    // Capacity only shrinks during a pass, so a blocked group stays blocked.
    let is_blocked_group = skips
        .groups
        .iter()
        .filter_map(|entry_id| queue.get(*entry_id))
        .any(|member| same_constraints(&member.payload.scheduling_request(), &request));
    if !is_blocked_group && skips.can_add_group(&tenant) {
        if router.has_capacity_for(&request, now) {
            return false;
        }
        skips.add_group(&tenant, entry_id);
    } else if !is_blocked_group {
        queue.suspend_tenant(entry_id);
    }

    queue.park(entry_id);
    true
}

/// Returns whether the same workers are eligible for both requests.
fn same_constraints(a: &SchedulingRequest<'_>, b: &SchedulingRequest<'_>) -> bool {
    a.constraints == b.constraints
        && a.num_choices == b.num_choices
        && a.exclude == b.exclude
        && a.migration_source == b.migration_source
        && a.origin == b.origin
        && a.tenant_cap == b.tenant_cap
}

/// Reorders the requests near the head of the queue by their current cache hits.
fn rescore_queue<T: Schedulable>(
    queue: &mut FairQueue<T>,
    router: &mut ModelRouter,
    caches: &impl CacheIndex,
    now: Duration,
) {
    let Some(head) = queue.peek(now) else { return };

    let num_slots = router.workers().num_slots().max(1);
    let max_entries = (RESCORE_HEAD + RESCORE_WINDOW) * MAX_WORKERS_FOR_FULL_RESCORE
        / num_slots.max(MAX_WORKERS_FOR_FULL_RESCORE);
    let max_groups = (RESCORE_HEAD * MAX_WORKERS_FOR_FULL_RESCORE / num_slots).max(1);

    // Capacity is computed once per constraint group; usually there is only one.
    let mut groups: Vec<(EntryId, bool, AvailableBlocks)> = Vec::new();
    for entry_id in queue.rescore_candidates(head, max_entries) {
        let Some(entry) = queue.get(entry_id) else {
            continue;
        };
        let request = SchedulingRequest {
            overdue: now.saturating_sub(entry.enqueued_at) >= KV_WAIT_TIMEOUT,
            ..entry.payload.scheduling_request()
        };

        let in_group = |(member, overdue, _): &(EntryId, bool, AvailableBlocks)| {
            *overdue == request.overdue
                && queue.get(*member).is_some_and(|member| {
                    same_constraints(&member.payload.scheduling_request(), &request)
                })
        };
        let group_index = match groups.iter().position(in_group) {
            Some(index) => index,
            None if groups.len() >= max_groups => continue,
            None => {
                let available = router.available_blocks(&request, now);
                groups.push((entry_id, request.overdue, available));
                groups.len() - 1
            }
        };

        let (_, _, available) = &groups[group_index];
        let needs_lookup =
            num_slots < MIN_WORKERS_FOR_HIT_CACHE || queue.cached_hits(entry_id, now).is_none();
        let hits = needs_lookup.then(|| {
            let overlaps = caches.overlaps(request.hashes, request.prompt_tokens);
            router.snapshot_hits(&overlaps, |owner| caches.resolve_owner(owner))
        });
        let current_hits = hits.as_ref().or_else(|| queue.cached_hits(entry_id, now));
        let prefill =
            current_hits.and_then(|hits| router.min_prefill_time(available, &request, hits));

        if let Some(hits) = hits {
            queue.cache_hits(entry_id, hits, now);
        }
        if let Some(prefill) = prefill {
            queue.update_prefill_time(entry_id, prefill);
        }
    }
}

#[cfg(test)]
mod tests;
