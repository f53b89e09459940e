//! Counts of a worker's requests and failures over the last minute.

use std::collections::VecDeque;
use std::time::Duration;

/// How long counts and evidence are kept.
pub(crate) const RETENTION: Duration = Duration::from_secs(60);

/// Event counts by second, oldest first. Seconds without an event are left out.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentCount(VecDeque<(u64, u32)>);

impl RecentCount {
    pub(crate) fn increment(&mut self, now: Duration) {
        match self.0.back_mut() {
            Some((second, count)) if *second >= now.as_secs() => *count += 1,
            _ => {
                self.0.retain(|(second, _)| is_recent(*second, now));
                self.0.push_back((now.as_secs(), 1));
            }
        }
    }

    pub(crate) fn get(&self, now: Duration) -> u32 {
        let recent = self.0.iter().filter(|(second, _)| is_recent(*second, now));
        recent.map(|(_, count)| count).sum()
    }
}

fn is_recent(second: u64, now: Duration) -> bool {
    second >= now.saturating_sub(RETENTION).as_secs()
}
