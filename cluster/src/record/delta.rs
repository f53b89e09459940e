//! Changes to a node's service discovery record that are small enough to piggyback on gossip.
//!
//! Deltas cover lifecycle, label and status updates of existing instances (served endpoints). For
//! any other change, peers must pull the record.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::node::endpoint_hash;
use super::{Instance, Lifecycle, NodeRecord};

/// Maximum encoded size of a [`RecordDelta`], chosen so that ten fit in a gossip packet.
pub const MAX_DELTA_BYTES: usize = 120;
/// Maximum number of versions that one delta spans.
const MAX_HISTORY: usize = 16;

/// A change to one instance, identified by its [`endpoint_hash`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum InstanceChange {
    /// Sets the lifecycle state.
    #[serde(rename = "c")]
    Lifecycle(u64, Lifecycle),
    /// Inserts or overwrites a label.
    #[serde(rename = "l")]
    Label(u64, String, String),
    /// Replaces the status.
    #[serde(rename = "s")]
    Status(u64, Bytes),
}

/// All changes between `base_version` and the version of the enclosing broadcast.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordDelta {
    /// Oldest version the delta applies to.
    pub base_version: u64,
    /// Latest value of each changed field.
    pub changes: Vec<InstanceChange>,
}

impl RecordDelta {
    /// Returns the record at `version`, or `None` if the delta does not apply to `current`.
    pub fn apply(&self, current: &NodeRecord, version: u64) -> Option<NodeRecord> {
        if current.version < self.base_version || current.version >= version || current.version == 0
        {
            return None;
        }

        let mut record = current.clone();
        for change in &self.changes {
            let (InstanceChange::Lifecycle(hash, _)
            | InstanceChange::Label(hash, ..)
            | InstanceChange::Status(hash, _)) = change;
            let target = record
                .instances
                .iter_mut()
                .find(|instance| endpoint_hash(&instance.endpoint) == *hash)?;

            match change {
                InstanceChange::Lifecycle(_, lifecycle) => target.lifecycle = *lifecycle,
                InstanceChange::Label(_, key, value) if !current.partial => {
                    target.labels.insert(key.clone(), value.clone());
                }
                InstanceChange::Status(_, status) if !current.partial => {
                    target.status = status.clone();
                }
                // A partial record has no labels or status yet. They arrive with the full record.
                InstanceChange::Label(..) | InstanceChange::Status(..) => {}
            }
            target.modified_version = version;
        }

        record.version = version;
        Some(record)
    }
}

/// History of the local record since the last change that a delta cannot express.
#[derive(Debug, Default)]
pub(crate) struct RecentChanges {
    /// `(base version, changes)`, oldest first.
    changes: VecDeque<(u64, Vec<InstanceChange>)>,
}

impl RecentChanges {
    pub(crate) fn record(&mut self, before: &NodeRecord, after: &NodeRecord) {
        match diff_instances(before, after) {
            Some(changes) => {
                self.changes.push_back((before.version, changes));
                if self.changes.len() > MAX_HISTORY {
                    self.changes.pop_front();
                }
            }
            None => self.changes.clear(),
        }
    }

    /// Merges as many recent versions as fit in [`MAX_DELTA_BYTES`].
    pub(crate) fn delta(&self) -> Option<RecordDelta> {
        let mut best = None;
        let mut latest: BTreeMap<(u64, Option<&str>), &InstanceChange> = BTreeMap::new();
        for (base_version, changes) in self.changes.iter().rev() {
            for change in changes.iter().rev() {
                let key = match change {
                    InstanceChange::Lifecycle(hash, _) => (*hash, None),
                    InstanceChange::Label(hash, key, _) => (*hash, Some(key.as_str())),
                    // No label has an empty key.
                    InstanceChange::Status(hash, _) => (*hash, Some("")),
                };
                latest.entry(key).or_insert(change);
            }
            let delta = RecordDelta {
                base_version: *base_version,
                changes: latest.values().map(|change| (*change).clone()).collect(),
            };
            if encoded_len(&delta) > MAX_DELTA_BYTES {
                break;
            }
            best = Some(delta);
        }
        best
    }
}

/// Returns `None` unless all changes are instance lifecycle transitions, label upserts or statuses.
fn diff_instances(before: &NodeRecord, after: &NodeRecord) -> Option<Vec<InstanceChange>> {
    let same_node_fields = before.http == after.http
        && before.uses_api_keys == after.uses_api_keys
        && before.roles == after.roles
        && before.software == after.software
        && before.protocol == after.protocol
        && before.labels == after.labels
        && before.status == after.status
        && before.write_errors == after.write_errors
        && before.removals == after.removals
        && before.address == after.address
        && before.instances.len() == after.instances.len();
    if !same_node_fields {
        return None;
    }

    let mut changes = Vec::new();
    for (old, new) in before.instances.iter().zip(&after.instances) {
        let hash = endpoint_hash(&new.endpoint);
        if new.lifecycle != old.lifecycle {
            changes.push(InstanceChange::Lifecycle(hash, new.lifecycle));
        }
        if new.status != old.status {
            changes.push(InstanceChange::Status(hash, new.status.clone()));
        }
        for (key, value) in &new.labels {
            if old.labels.get(key) != Some(value) {
                changes.push(InstanceChange::Label(hash, key.clone(), value.clone()));
            }
        }

        let label_removed = old.labels.keys().any(|key| !new.labels.contains_key(key));
        let reverted = Instance {
            lifecycle: old.lifecycle,
            modified_version: old.modified_version,
            labels: old.labels.clone(),
            status: old.status.clone(),
            ..new.clone()
        };
        if label_removed || reverted != *old {
            return None;
        }
    }

    Some(changes)
}

/// Returns the MessagePack size of `value`, or `usize::MAX` if encoding fails.
pub(crate) fn encoded_len<T: Serialize>(value: &T) -> usize {
    struct ByteCounter(usize);
    impl std::io::Write for ByteCounter {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let mut count = ByteCounter(0);
    rmp_serde::encode::write(&mut count, value).map_or(usize::MAX, |()| count.0)
}
