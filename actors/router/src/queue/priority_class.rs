//! Weighted fair queueing among the tenants of one priority class.
//!
//! A tenant's virtual time is its served tokens divided by its weight, and the tenant with the
//! lowest goes next. This equals deficit round robin with a one-token quantum: the service of two
//! backlogged tenants never differs by more than one request of each. A tenant whose queue was
//! empty resumes at the later of its own and the class's virtual time, so it cannot reset its usage
//! by sending one request at a time.

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;

use super::{EntryId, QueueAttributes};

const MAX_IDLE_TENANTS: usize = 4_096;

/// Fixed-point units of virtual time per token.
const VIRTUAL_TIME_SCALE: u64 = 1_024;

#[derive(Debug, Default)]
pub(super) struct TenantQueue {
    virtual_time: u64,
    weight: u32,
    /// Entries by sort key, except those that are parked (skipped for the current dispatch pass).
    entries: BTreeSet<(u64, EntryId)>,
    num_parked: usize,
    /// The total cost of all entries, including parked ones.
    tokens: u64,
    /// Where the rotating window of `rescore_candidates` last ended, or `None` at the start of a
    /// rotation.
    rescore_cursor: Option<(u64, EntryId)>,
    suspended: bool,
}

impl TenantQueue {
    fn is_backlogged(&self) -> bool {
        !self.entries.is_empty() || self.num_parked > 0
    }

    fn is_ready(&self) -> bool {
        !self.suspended && !self.entries.is_empty()
    }

    /// Selects entries whose sort keys should be recomputed: the first `head_len`, and a rotating
    /// window of `window_len` more whose keys are within `key_span` of the first.
    pub(super) fn rescore_candidates(
        &mut self,
        head: EntryId,
        head_len: usize,
        window_len: usize,
        key_span: u64,
    ) -> Vec<EntryId> {
        let entries = &self.entries;
        // If `head` is not first, it was promoted for waiting too long and goes next regardless of
        // the order.
        let Some((first_key, _)) = entries.first().filter(|(_, id)| *id == head) else {
            return Vec::new();
        };

        let mut candidates: Vec<_> = entries.iter().take(head_len).map(|(_, id)| *id).collect();
        let Some(last) = entries.iter().nth(head_len - 1).copied() else {
            return candidates;
        };

        // Resume at the cursor. Rescoring changes a key by at most `key_span`, so entries further
        // back cannot become first.
        let from = self.rescore_cursor.map_or(last, |cursor| last.max(cursor));
        let max_key = first_key.saturating_add(key_span);
        let rest = entries
            .range((Excluded(from), Unbounded))
            .take_while(|(key, _)| *key <= max_key);
        let window: Vec<(u64, EntryId)> = rest.take(window_len).copied().collect();

        // Wrap around after a partial window.
        let is_full = window.len() == window_len;
        self.rescore_cursor = window.last().copied().filter(|_| is_full);
        candidates.extend(window.into_iter().map(|(_, entry_id)| entry_id));
        candidates
    }
}

#[derive(Debug, Default)]
pub(super) struct PriorityClass {
    tenants: HashMap<Arc<str>, TenantQueue>,
    /// Tenants with a dispatchable request, by virtual time.
    ready: BTreeSet<(u64, Arc<str>)>,
    /// Tenants without requests whose virtual time is ahead of the class's.
    idle: BTreeSet<(u64, Arc<str>)>,
    /// The lowest virtual time among ready tenants at the last dispatch.
    virtual_time: u64,
    num_queued: usize,
    tokens: u64,
    /// The total weight of tenants with queued requests.
    total_weight: u64,
}

impl PriorityClass {
    pub(super) fn is_empty(&self) -> bool {
        self.num_queued == 0
    }

    /// Returns the total cost of all queued requests.
    pub(super) fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Estimates the tokens dispatched before a new request if every tenant uses its share.
    pub(super) fn tokens_ahead(&self, attrs: &QueueAttributes) -> u64 {
        let backlog = self
            .tenants
            .get(&attrs.tenant)
            .filter(|tenant| tenant.is_backlogged());
        let tenant_tokens = backlog.map_or(0, |tenant| tenant.tokens);
        let weight = u64::from(attrs.weight.max(1));
        let total_weight = if backlog.is_some() {
            self.total_weight
        } else {
            self.total_weight + weight
        };
        let other_tokens =
            (tenant_tokens + attrs.cost_tokens).saturating_mul(total_weight - weight) / weight;
        (tenant_tokens + other_tokens).min(self.tokens)
    }

    pub(super) fn peek(&self) -> Option<EntryId> {
        let (_, tenant) = self.ready.first()?;
        let (_, entry_id) = self.tenants.get(tenant)?.entries.first()?;
        Some(*entry_id)
    }

    /// Returns the last request of the tenant with the highest virtual time.
    pub(super) fn last(&self) -> Option<EntryId> {
        let (_, tenant) = self.ready.last()?;
        self.last_of_tenant(tenant)
    }

    /// Iterates over a tenant's requests in dispatch order.
    pub(super) fn entries_of_tenant(&self, tenant: &Arc<str>) -> impl Iterator<Item = EntryId> {
        let entries = self.tenants.get(tenant).map(|tenant| &tenant.entries);
        entries.into_iter().flatten().map(|(_, entry_id)| *entry_id)
    }

    pub(super) fn last_of_tenant(&self, tenant: &Arc<str>) -> Option<EntryId> {
        let (_, entry_id) = self.tenants.get(tenant)?.entries.last()?;
        Some(*entry_id)
    }

    pub(super) fn insert(&mut self, attrs: &QueueAttributes, key: u64, entry_id: EntryId) {
        let name = attrs.tenant.clone();
        let tenant = self.tenants.entry(name.clone()).or_default();
        if tenant.is_backlogged() {
            self.total_weight -= u64::from(tenant.weight);
        } else {
            self.idle.remove(&(tenant.virtual_time, name.clone()));
            tenant.virtual_time = tenant.virtual_time.max(self.virtual_time);
        }
        tenant.weight = attrs.weight.max(1);
        self.total_weight += u64::from(tenant.weight);
        tenant.entries.insert((key, entry_id));
        tenant.tokens += attrs.cost_tokens;
        if tenant.is_ready() {
            self.ready.insert((tenant.virtual_time, name));
        }
        self.tokens += attrs.cost_tokens;
        self.num_queued += 1;
    }

    /// Advances the tenant's virtual time by `tokens / weight`.
    pub(super) fn charge(&mut self, name: &Arc<str>, tokens: u64) {
        let Some(tenant) = self.tenants.get_mut(name) else {
            return;
        };

        // Advance the class to the lowest virtual time among ready tenants. That may not be this
        // tenant's, if its request was promoted for waiting too long.
        let min_time = self
            .ready
            .first()
            .map_or(tenant.virtual_time, |(virtual_time, _)| *virtual_time);
        self.virtual_time = self.virtual_time.max(min_time);

        let was_ready = self.ready.remove(&(tenant.virtual_time, name.clone()));
        tenant.virtual_time +=
            tokens.max(1).saturating_mul(VIRTUAL_TIME_SCALE) / u64::from(tenant.weight.max(1));
        if was_ready {
            self.ready.insert((tenant.virtual_time, name.clone()));
        }

        while let Some((idle_time, _)) = self.idle.first()
            && (*idle_time <= self.virtual_time || self.idle.len() > MAX_IDLE_TENANTS)
            && let Some((_, name)) = self.idle.pop_first()
        {
            self.tenants.remove(&name);
        }
    }

    pub(super) fn remove(
        &mut self,
        attrs: &QueueAttributes,
        key: u64,
        entry_id: EntryId,
        parked: bool,
    ) {
        let Some(tenant) = self.tenants.get_mut(&attrs.tenant) else {
            return;
        };

        if parked {
            tenant.num_parked -= 1;
        } else {
            tenant.entries.remove(&(key, entry_id));
        }
        tenant.tokens -= attrs.cost_tokens;
        self.tokens -= attrs.cost_tokens;
        self.num_queued -= 1;

        let tenant_key = (tenant.virtual_time, attrs.tenant.clone());
        if tenant.entries.is_empty() {
            self.ready.remove(&tenant_key);
        }
        if !tenant.is_backlogged() {
            self.total_weight -= u64::from(tenant.weight);
            if tenant.virtual_time > self.virtual_time {
                tenant.suspended = false;
                self.idle.insert(tenant_key);
            } else {
                self.tenants.remove(&attrs.tenant);
            }
        }
    }

    pub(super) fn tenant_mut(&mut self, name: &str) -> Option<&mut TenantQueue> {
        self.tenants.get_mut(name)
    }

    /// Changes the sort key of an unparked entry.
    pub(super) fn rekey(
        &mut self,
        attrs: &QueueAttributes,
        old_key: u64,
        new_key: u64,
        entry_id: EntryId,
    ) {
        if let Some(tenant) = self.tenants.get_mut(&attrs.tenant)
            && tenant.entries.remove(&(old_key, entry_id))
        {
            tenant.entries.insert((new_key, entry_id));
        }
    }

    pub(super) fn park(&mut self, attrs: &QueueAttributes, key: u64, entry_id: EntryId) {
        let Some(tenant) = self.tenants.get_mut(&attrs.tenant) else {
            return;
        };
        tenant.entries.remove(&(key, entry_id));
        tenant.num_parked += 1;
        if tenant.entries.is_empty() {
            self.ready
                .remove(&(tenant.virtual_time, attrs.tenant.clone()));
        }
    }

    pub(super) fn unpark(&mut self, attrs: &QueueAttributes, key: u64, entry_id: EntryId) {
        let Some(tenant) = self.tenants.get_mut(&attrs.tenant) else {
            return;
        };
        tenant.entries.insert((key, entry_id));
        tenant.num_parked -= 1;
        if tenant.is_ready() {
            self.ready
                .insert((tenant.virtual_time, attrs.tenant.clone()));
        }
    }

    pub(super) fn set_suspended(&mut self, name: &Arc<str>, suspended: bool) {
        let Some(tenant) = self.tenants.get_mut(name) else {
            return;
        };
        tenant.suspended = suspended;
        let tenant_key = (tenant.virtual_time, name.clone());
        if tenant.is_ready() {
            self.ready.insert(tenant_key);
        } else {
            self.ready.remove(&tenant_key);
        }
    }
}
