//! Caps one tenant's share of a model's sequence slots (`max_num_seqs` summed over its decoding
//! workers).
//!
//! Fair queueing decides only who gets the next free slot. The cap keeps slots free for other
//! tenants, which spares them a preemption, and helps where running requests cannot be preempted.

use std::collections::HashMap;
use std::sync::Arc;

/// The cap that applies to one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TenantCap<'a> {
    /// The request's tenant.
    pub tenant: &'a Arc<str>,
    /// Percentage of all slots, rounded up.
    pub percent: u8,
}

/// Reserved sequences per capped tenant.
#[derive(Debug, Default)]
pub(super) struct TenantSlots {
    held: HashMap<Arc<str>, u64>,
}

impl TenantSlots {
    /// Returns whether the tenant may reserve `sequences` more. A tenant that holds none always
    /// may.
    pub(super) fn allows(
        &self,
        cap: TenantCap<'_>,
        sequences: u32,
        total_slots: impl FnOnce() -> u64,
    ) -> bool {
        let Some(held) = self.held.get(cap.tenant) else {
            return true;
        };
        let total = total_slots();
        let limit = (total * u64::from(cap.percent)).div_ceil(100);
        limit >= total || held + u64::from(sequences) <= limit
    }

    pub(super) fn acquire(&mut self, tenant: &Arc<str>, sequences: u32) {
        *self.held.entry(tenant.clone()).or_default() += u64::from(sequences);
    }

    pub(super) fn release(&mut self, tenant: &str, sequences: u32) {
        debug_assert!(
            self.held.get(tenant) >= Some(&u64::from(sequences)),
            "a tenant released more sequences than it holds"
        );
        match self.held.get_mut(tenant) {
            Some(held) if *held > u64::from(sequences) => *held -= u64::from(sequences),
            _ => _ = self.held.remove(tenant),
        }
    }
}
