//! Remembers models whose workers have all left, so that their requests get a retryable error
//! instead of "not found".

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use starling_ids::ModelId;

const RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
const MAX_MODELS: usize = 1_024;

/// The models that had a worker within the last 24 hours; at most 1,024.
#[derive(Debug, Clone, Default)]
pub struct RecentModels {
    last_seen: BTreeMap<ModelId, Instant>,
}

impl RecentModels {
    /// Records that `model` had a worker at `now`, evicting the least recently seen model if full.
    pub fn record(&mut self, model: &ModelId, now: Instant) {
        self.last_seen.insert(model.clone(), now);
        if self.last_seen.len() > MAX_MODELS
            && let Some((oldest, _)) = self.last_seen.iter().min_by_key(|(_, seen)| **seen)
        {
            let oldest = oldest.clone();
            self.last_seen.remove(&oldest);
        }
    }

    /// Returns whether no model has ever been recorded.
    pub fn is_empty(&self) -> bool {
        self.last_seen.is_empty()
    }

    /// Returns whether `model` had a worker within the retention period.
    pub fn contains(&self, model: &ModelId, now: Instant) -> bool {
        self.last_seen
            .get(model)
            .is_some_and(|seen| now.saturating_duration_since(*seen) < RETENTION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn models_expire_and_the_oldest_is_evicted_first() {
        let start = Instant::now();
        let model = |index: usize| ModelId::new(&index.to_string()).unwrap();
        let mut recent = RecentModels::default();
        for index in 0..=MAX_MODELS {
            recent.record(&model(index), start + Duration::from_millis(index as u64));
        }
        assert!(!recent.contains(&model(0), start));
        assert!(recent.contains(&model(1), start + RETENTION / 2));
        assert!(!recent.contains(&model(1), start + RETENTION * 2));
    }
}
