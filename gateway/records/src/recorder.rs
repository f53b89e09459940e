//! Collects records in memory, without ever waiting for the disk.

use std::sync::Weak;

use foldhash::fast::RandomState;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::block::OpenBlock;
use crate::record::RequestRecord;
use crate::usage::{UsageCounts, UsageKey, day_of};

type HashMap<K, V> = std::collections::HashMap<K, V, RandomState>;

/// About 32 MiB, or 100,000 requests. Later records are dropped until the disk has taken these.
const MAX_PENDING_BLOCKS: usize = 128;

/// Callers without a key must not be able to push the records of real clients off the disk. This many
/// of their requests are kept per write.
pub(crate) const MAX_UNIDENTIFIED_REQUESTS: u32 = 25;

/// How a request is counted in usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Attribution {
    /// Not counted: the caller presented no valid API key.
    Unidentified,
    /// Counted for the record's tenant and key.
    Sender,
    /// Counted by the gateway that takes the background response over.
    Successor,
}

/// A request that has not ended.
pub trait RunningRequest: Send + Sync {
    /// Returns what is known of the request so far.
    fn snapshot(&self) -> RequestRecord;
}

/// Identifies a request from [`Recorder::begin`] to [`Recorder::finish`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RunningKey(u64);

/// The running requests of a gateway, and the records and usage that are not yet on disk.
#[derive(Debug, Default)]
pub struct Recorder {
    state: Mutex<State>,
    has_pending: Notify,
}

#[derive(Debug, Default)]
struct State {
    next_key: u64,
    running: HashMap<RunningKey, Weak<dyn RunningRequest>>,
    pending: Pending,
}

/// What the next write adds to the file.
#[derive(Debug, Default)]
pub(crate) struct Pending {
    pub(crate) blocks: Vec<OpenBlock>,
    pub(crate) usage: HashMap<UsageKey, UsageCounts>,
    /// Records dropped because the buffer was full. Their usage is still counted.
    pub(crate) num_dropped: u64,
    num_unidentified: u32,
}

impl Recorder {
    /// Makes a request visible to searches while it runs.
    pub fn begin(&self, request: Weak<dyn RunningRequest>) -> RunningKey {
        let mut state = self.state.lock();
        let key = RunningKey(state.next_key);
        state.next_key += 1;
        state.running.insert(key, request);
        key
    }

    /// Keeps the record of a request that has ended.
    pub fn finish(&self, key: RunningKey, record: RequestRecord, attribution: Attribution) {
        let mut state = self.state.lock();
        state.running.remove(&key);
        let pending = &mut state.pending;
        if pending.blocks.is_empty() {
            self.has_pending.notify_one();
        }

        if attribution == Attribution::Unidentified {
            if pending.num_unidentified == MAX_UNIDENTIFIED_REQUESTS {
                return;
            }
            pending.num_unidentified += 1;
        }
        pending.add_record(&record);
        if attribution == Attribution::Sender && record.is_inference {
            pending.add_usage(record);
        }
    }

    /// Resolves once there is something for [`Self::take_pending`]. It may also resolve without.
    pub(crate) async fn wait_for_pending(&self) {
        self.has_pending.notified().await;
    }

    pub(crate) fn take_pending(&self) -> Pending {
        std::mem::take(&mut self.state.lock().pending)
    }

    pub(crate) fn snapshot_running(&self) -> impl Iterator<Item = RequestRecord> + use<> {
        // Dropping an upgraded reference can finish its request, which takes the lock.
        let running = Vec::from_iter(self.state.lock().running.values().cloned());
        let running = running.into_iter().filter_map(|request| request.upgrade());
        running.map(|request| request.snapshot())
    }
}

impl Pending {
    fn add_record(&mut self, record: &RequestRecord) {
        if self.blocks.last().is_none_or(OpenBlock::is_full) {
            if self.blocks.len() == MAX_PENDING_BLOCKS {
                self.num_dropped += 1;
                return;
            }
            self.blocks.push(OpenBlock::new());
        }
        if let Some(block) = self.blocks.last_mut() {
            block.push(record);
        }
    }

    fn add_usage(&mut self, record: RequestRecord) {
        let counts = UsageCounts::of(&record);
        let key = UsageKey {
            day: day_of(record.arrived_at),
            tenant: record.tenant,
            key: record.key,
            model: (record.model).map_or_else(String::new, |model| model.as_str().to_owned()),
        };
        self.usage.entry(key).or_default().add(counts);
    }
}
