//! A fixed capacity shared by tenants, with dynamic thresholds (Choudhury and Hahne, 1998).
//!
//! A tenant may hold a percentage of the capacity that the other tenants leave. At 50%, one greedy
//! tenant gets half and two converge on a third each, so capacity remains for the next tenant
//! without being partitioned in advance.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use thiserror::Error;

/// The tenant that a request is accounted to.
#[derive(Debug, Clone)]
pub(crate) struct Tenant {
    pub(crate) name: Arc<str>,
    /// Percentage of the capacity unused by other tenants that this tenant may hold; 100 on a
    /// gateway with a single tenant.
    pub(crate) share_percent: usize,
}

impl Tenant {
    /// The tenant's share of `capacity`, rounded up.
    pub(crate) fn share_of(&self, capacity: usize) -> usize {
        capacity.saturating_mul(self.share_percent).div_ceil(100)
    }
}

/// Describes a limited resource in error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Resource {
    pub(crate) capacity: usize,
    pub(crate) unit: &'static str,
    /// The command-line flag that sets the capacity, without the leading dashes.
    pub(crate) flag: &'static str,
}

/// Why a reservation was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum QuotaError {
    #[error("this gateway is at its limit of {} {} (--{}); retry later", .0.capacity, .0.unit, .0.flag)]
    Exhausted(Resource),
    #[error(
        "this tenant is using its whole share of the gateway's {} {} (--{}, --tenant-share-percent); retry later",
        .0.capacity, .0.unit, .0.flag
    )]
    TenantShare(Resource),
    /// The reservation would not fit on an idle gateway either.
    #[error(
        "this request needs more than its tenant's share of the gateway's {} {} (--{}); send fewer or shorter prompts, lower `n`, \
         `max_tokens` or `logprobs`, or set `stream`",
        .0.capacity, .0.unit, .0.flag
    )]
    TooLarge(Resource),
}

/// The usage of one resource, per tenant.
#[derive(Debug)]
pub(crate) struct Quota {
    resource: Resource,
    usage: Mutex<Usage>,
}

#[derive(Debug, Default)]
struct Usage {
    total: usize,
    by_tenant: HashMap<Arc<str>, usize>,
}

/// An amount of a [`Quota`], released on drop.
#[derive(Debug)]
pub(crate) struct Reservation {
    quota: Arc<Quota>,
    tenant: Tenant,
    amount: usize,
}

impl Quota {
    pub(crate) fn new(resource: Resource) -> Arc<Self> {
        Arc::new(Self {
            resource,
            usage: Mutex::default(),
        })
    }

    /// Returns a reservation of zero, to be resized later.
    pub(crate) fn empty_reservation(self: &Arc<Self>, tenant: &Tenant) -> Reservation {
        Reservation {
            quota: self.clone(),
            tenant: tenant.clone(),
            amount: 0,
        }
    }

    /// Reserves `amount` for `tenant`. Never waits.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        tenant: &Tenant,
        amount: usize,
    ) -> Result<Reservation, QuotaError> {
        let mut reservation = self.empty_reservation(tenant);
        reservation.resize(amount)?;
        Ok(reservation)
    }

    #[cfg(test)]
    pub(crate) fn available(&self) -> usize {
        self.resource.capacity - self.usage.lock().total
    }
}

impl Reservation {
    pub(crate) fn tenant(&self) -> &Tenant {
        &self.tenant
    }

    /// Returns an empty reservation of the same quota for the same tenant.
    pub(crate) fn sibling(&self) -> Self {
        self.quota.empty_reservation(&self.tenant)
    }

    /// Changes the reserved amount. Shrinking always succeeds; an error leaves the amount
    /// unchanged.
    pub(crate) fn resize(&mut self, amount: usize) -> Result<(), QuotaError> {
        if amount <= self.amount {
            self.release(self.amount - amount);
            return Ok(());
        }

        let resource = self.quota.resource;
        if amount > self.tenant.share_of(resource.capacity) {
            return Err(QuotaError::TooLarge(resource));
        }

        let extra = amount - self.amount;
        let mut usage = self.quota.usage.lock();
        if usage.total + extra > resource.capacity {
            return Err(QuotaError::Exhausted(resource));
        }
        let held = usage.by_tenant.get(&self.tenant.name).copied().unwrap_or(0);
        let held_by_others = usage.total - held;
        if held + extra > self.tenant.share_of(resource.capacity - held_by_others) {
            return Err(QuotaError::TenantShare(resource));
        }

        usage.total += extra;
        usage
            .by_tenant
            .insert(self.tenant.name.clone(), held + extra);
        self.amount = amount;
        Ok(())
    }

    fn release(&mut self, amount: usize) {
        if amount == 0 {
            return;
        }
        self.amount -= amount;
        let mut usage = self.quota.usage.lock();
        usage.total -= amount;
        match usage.by_tenant.get_mut(&self.tenant.name) {
            Some(held) if *held > amount => *held -= amount,
            _ => _ = usage.by_tenant.remove(&self.tenant.name),
        }
        debug_assert_eq!(usage.total, usage.by_tenant.values().sum::<usize>());
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release(self.amount);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESOURCE: Resource = Resource {
        capacity: 100,
        unit: "units",
        flag: "units-max",
    };

    #[test]
    fn greedy_tenants_leave_capacity_for_the_next_tenant() {
        let quota = Quota::new(RESOURCE);
        let held = ["a", "b", "c"].map(|name| {
            let tenant = Tenant {
                name: name.into(),
                share_percent: 50,
            };
            std::iter::from_fn(|| quota.reserve(&tenant, 1).ok()).collect::<Vec<_>>()
        });
        assert_eq!(held.each_ref().map(Vec::len), [50, 25, 13]);
        drop(held);
        assert_eq!(quota.available(), 100);
        assert!(quota.usage.lock().by_tenant.is_empty());
    }

    #[test]
    fn failed_resize_keeps_the_reservation() {
        let quota = Quota::new(RESOURCE);
        let tenant = Tenant {
            name: "only".into(),
            share_percent: 100,
        };
        let _other = quota.reserve(&tenant, 60).unwrap();
        let mut reservation = quota.reserve(&tenant, 40).unwrap();
        assert_eq!(reservation.resize(41), Err(QuotaError::Exhausted(RESOURCE)));
        assert_eq!(reservation.resize(101), Err(QuotaError::TooLarge(RESOURCE)));
        assert_eq!(quota.available(), 0);
        reservation.resize(10).unwrap();
        assert_eq!(quota.available(), 30);
    }
}
