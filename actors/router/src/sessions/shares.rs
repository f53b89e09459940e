//! Divides KV memory among sessions: strictly by priority, and within a priority by tenant weight.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use super::turn::Claim;

#[derive(Debug, Clone, Copy, Default)]
struct TenantUsage {
    blocks: u64,
    weight: u32,
}

/// The blocks in working sets, by priority and tenant. Shared prefixes count for every session.
#[derive(Debug, Default)]
pub(super) struct Usage(BTreeMap<(i32, Arc<str>), TenantUsage>);

impl Usage {
    pub(super) fn acquire(&mut self, claim: &Claim) {
        let usage = self.0.entry(key(claim)).or_default();
        usage.blocks += claim.blocks;
        usage.weight = claim.weight;
    }

    pub(super) fn release(&mut self, claim: &Claim) {
        let key = key(claim);
        if let Some(usage) = self.0.get_mut(&key) {
            usage.blocks -= claim.blocks;
            if usage.blocks == 0 {
                self.0.remove(&key);
            }
        }
    }

    /// Divides `capacity` blocks among the tenants that use memory or wait for it.
    pub(super) fn shares<'a>(
        &self,
        capacity: u64,
        waiting: impl Iterator<Item = &'a Claim>,
    ) -> Shares<'_> {
        let mut classes = BTreeMap::<i32, ClassUsage>::new();
        for ((priority, _), usage) in &self.0 {
            let class = classes.entry(*priority).or_default();
            class.blocks += usage.blocks;
            class.weight += u64::from(usage.weight);
        }

        let mut counted = HashSet::new();
        for claim in waiting {
            if !self.0.contains_key(&key(claim)) && counted.insert(key(claim)) {
                classes.entry(claim.priority).or_default().weight += u64::from(claim.weight);
            }
        }

        Shares {
            usage: self,
            capacity,
            classes,
        }
    }

    fn blocks_of(&self, claim: &Claim) -> u64 {
        self.0.get(&key(claim)).map_or(0, |usage| usage.blocks)
    }
}

fn key(claim: &Claim) -> (i32, Arc<str>) {
    (claim.priority, claim.tenant.clone())
}

#[derive(Debug, Clone, Copy, Default)]
struct ClassUsage {
    blocks: u64,
    weight: u64,
}

#[derive(Debug)]
pub(super) struct Shares<'a> {
    usage: &'a Usage,
    capacity: u64,
    classes: BTreeMap<i32, ClassUsage>,
}

impl Shares<'_> {
    /// Returns whether a claim lies within its tenant's share, so that only others' excess keeps it out.
    pub(super) fn covers(&self, claim: &Claim) -> bool {
        let more_urgent = self.classes.range(..claim.priority);
        let more_urgent: u64 = more_urgent.map(|(_, class)| class.blocks).sum();
        let class_weight = self
            .classes
            .get(&claim.priority)
            .map_or(1, |class| class.weight);
        let share = self.capacity.saturating_sub(more_urgent) / class_weight.max(1);
        let share = share.saturating_mul(claim.weight.into());

        let own = self.usage.blocks_of(claim);
        let contested = self.classes.range(claim.priority..);
        let contested: u64 = contested.map(|(_, class)| class.blocks).sum();
        own + claim.blocks <= share && contested > own
    }

    /// Returns the order in which claims are served: by priority, then the least served tenant first.
    pub(super) fn rank(&self, claim: &Claim) -> (i32, u64) {
        let served = self.usage.blocks_of(claim) / u64::from(claim.weight);
        (claim.priority, served)
    }
}
