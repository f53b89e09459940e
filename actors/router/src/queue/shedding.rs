//! Load shedding for a full queue.
//!
//! A new request displaces the last request of the lowest class if it has higher priority.
//! Otherwise it may displace the last request of the tenant with the most entries per unit of
//! weight.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_protocol::routing::TimeoutRange;

use super::{EntryId, FairQueue, QueueAttributes, ShedReason};

/// One tenant's queue occupancy across all classes.
#[derive(Debug, Default)]
pub(super) struct TenantUsage {
    /// Entries per priority class.
    classes: BTreeMap<i32, usize>,
    pub(super) num_queued: usize,
    weight: u32,
    pub(super) learned_timeouts: Option<TimeoutRange>,
}

impl TenantUsage {
    pub(super) fn highest_priority(&self) -> Option<i32> {
        self.classes.keys().next().copied()
    }

    /// Entries per unit of weight, in thousandths.
    fn weighted_usage(&self) -> u64 {
        self.num_queued as u64 * 1_000 / u64::from(self.weight.max(1))
    }
}

impl<T> FairQueue<T> {
    /// Returns the entry to displace, `None` if the request fits, or the reason to reject it.
    pub(super) fn select_victim(
        &self,
        attrs: &QueueAttributes,
    ) -> Result<Option<EntryId>, ShedReason> {
        if attrs.is_failover || attrs.is_preempted {
            return Ok(None);
        }

        let usage = self.tenants.get(&attrs.tenant);
        let tenant_queued = usage.map_or(0, |usage| usage.num_queued);
        if !attrs.tenant.is_empty() && tenant_queued >= self.config.tenant_capacity {
            return Err(ShedReason::TenantShare);
        }

        if self.entries.len() < self.config.capacity {
            return Ok(None);
        }
        if let Some((priority, class)) = self.classes.last_key_value()
            && *priority > attrs.priority
        {
            return class.last().map(Some).ok_or(ShedReason::Full);
        }

        let Some((weighted_usage, largest)) = self.tenants_by_usage.last() else {
            return Err(ShedReason::Full);
        };
        let new_usage = (tenant_queued as u64 + 1) * 1_000 / u64::from(attrs.weight.max(1));
        if *largest != attrs.tenant && *weighted_usage > new_usage {
            let victim = self.tenant_victim(largest, attrs.priority);
            return victim.map(Some).ok_or(ShedReason::Full);
        }

        Err(if self.tenants.len() > 1 && *largest == attrs.tenant {
            ShedReason::TenantShare
        } else {
            ShedReason::Full
        })
    }

    /// Returns the last request in the tenant's lowest class, unless that class outranks
    /// `priority`.
    fn tenant_victim(&self, tenant: &Arc<str>, priority: i32) -> Option<EntryId> {
        let lowest_priority = *self.tenants.get(tenant)?.classes.last_key_value()?.0;
        if lowest_priority < priority {
            return None;
        }
        self.classes.get(&lowest_priority)?.last_of_tenant(tenant)
    }

    /// Adds a request to its tenant's occupancy, or removes it. Failover requests do not count,
    /// because they were admitted before their worker failed.
    pub(super) fn update_usage(&mut self, attrs: &QueueAttributes, is_insert: bool) {
        if attrs.is_failover {
            return;
        }

        let usage = self.tenants.entry(attrs.tenant.clone()).or_default();
        self.tenants_by_usage
            .remove(&(usage.weighted_usage(), attrs.tenant.clone()));

        usage.weight = attrs.weight;
        let class_count = usage.classes.entry(attrs.priority).or_default();
        if is_insert {
            *class_count += 1;
            usage.num_queued += 1;
        } else {
            *class_count -= 1;
            usage.num_queued -= 1;
        }
        if *class_count == 0 {
            usage.classes.remove(&attrs.priority);
        }

        if usage.num_queued == 0 {
            self.tenants.remove(&attrs.tenant);
        } else {
            self.tenants_by_usage
                .insert((usage.weighted_usage(), attrs.tenant.clone()));
        }
    }
}
