//! Splits a model's traffic between its versions in proportion to their capacity.
//!
//! Uses weighted rendezvous hashing (Schindelhauer and Schomaker, "Weighted Distributed Hash
//! Tables", 2005): each version scores `capacity / -ln(u)`, where `u` in (0, 1) is a hash of the
//! version and the request's key. Gateways agree on the order without coordination, and a capacity
//! change moves only as many keys as it must.

use twox_hash::XxHash3_64;

use crate::model::{ModelVersion, ServedModel};

/// Sorts the versions of one model by preference for `key`. Versions without capacity come last.
pub fn rank(versions: &mut [ServedModel], key: u64) {
    versions.sort_by(|a, b| {
        score(b.version, b.capacity, key).total_cmp(&score(a.version, a.capacity, key))
    });
}

fn score(version: ModelVersion, capacity: u32, key: u64) -> f64 {
    let hash = XxHash3_64::oneshot_with_seed(version.0, &key.to_le_bytes());
    let uniform = ((hash >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    f64::from(capacity) / -uniform.ln()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys_on_new_version(old_capacity: u32, new_capacity: u32) -> Vec<u64> {
        let prefers_new = |key: &u64| {
            score(ModelVersion(2), new_capacity, *key) > score(ModelVersion(1), old_capacity, *key)
        };
        (0..4_000).filter(prefers_new).collect()
    }

    #[test]
    fn traffic_is_split_by_capacity() {
        assert!((900..1_100).contains(&keys_on_new_version(48, 16).len()));
        assert!(keys_on_new_version(48, 0).is_empty());
    }

    #[test]
    fn keys_never_move_back_during_a_rollout() {
        let later = keys_on_new_version(16, 32);
        assert!(
            keys_on_new_version(32, 16)
                .iter()
                .all(|key| later.contains(key))
        );
    }
}
