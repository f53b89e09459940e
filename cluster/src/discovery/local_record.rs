//! Validates and versions updates to this node's service discovery record, which lists its
//! addresses and its instances (the endpoints it serves).

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use starling_ids::EndpointName;
use thiserror::Error;

use super::patch::MAX_RECORD_BYTES;
use super::{InvalidTransition, NodeRecord};
use crate::limits::MAX_LABEL_BYTES;
use crate::record::delta::{RecentChanges, encoded_len};
use crate::record::{RecordDelta, endpoint_hash};

/// A rejected update of the local record. The record is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum PublishError {
    /// The encoded record would exceed [`MAX_RECORD_BYTES`].
    #[error("node record of {len} bytes exceeds the limit of {MAX_RECORD_BYTES}")]
    TooLarge {
        /// Encoded size in bytes.
        len: usize,
    },
    /// An instance attempted an invalid lifecycle transition.
    #[error("{endpoint}: {transition}")]
    InvalidTransition {
        /// Endpoint of the instance.
        endpoint: EndpointName,
        /// The rejected transition.
        transition: InvalidTransition,
    },
    /// A label key is empty, or a key or value exceeds [`MAX_LABEL_BYTES`].
    #[error("the label {0:?} has an empty key, or a key or value over {MAX_LABEL_BYTES} bytes")]
    InvalidLabel(String),
}

/// Shared, thread-safe handle to this node's record.
#[derive(Debug, Clone)]
pub struct LocalRecord {
    shared: Arc<Mutex<Shared>>,
}

#[derive(Debug)]
struct Shared {
    record: Arc<NodeRecord>,
    recent: RecentChanges,
}

impl LocalRecord {
    /// Wraps the initial record, raising its version to at least 1.
    pub fn new(mut record: NodeRecord) -> Self {
        record.version = record.version.max(1);
        let shared = Shared {
            record: Arc::new(record),
            recent: RecentChanges::default(),
        };
        Self {
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Returns the current record.
    pub fn get(&self) -> Arc<NodeRecord> {
        self.shared.lock().record.clone()
    }

    /// Returns the current record, plus a delta of its recent changes if that fits in a gossip
    /// message.
    pub fn get_with_delta(&self) -> (Arc<NodeRecord>, Option<RecordDelta>) {
        let shared = self.shared.lock();
        (shared.record.clone(), shared.recent.delta())
    }

    /// Applies `change` and increments the version. Changes to the node ID and incarnation are
    /// ignored. Instances are sorted and deduplicated by endpoint.
    pub fn update(
        &self,
        change: impl FnOnce(&mut NodeRecord),
    ) -> Result<Arc<NodeRecord>, PublishError> {
        let mut shared = self.shared.lock();
        let before = shared.record.clone();
        let mut record = NodeRecord::clone(&before);
        change(&mut record);

        record.node = before.node.clone();
        record.incarnation = before.incarnation;
        record.version = before.version + 1;
        record.partial = false;
        record.removals = before.removals.clone();
        record.roles.sort_unstable();
        record.instances.sort_by(|a, b| a.endpoint.cmp(&b.endpoint));
        record
            .instances
            .dedup_by(|later, first| later.endpoint == first.endpoint);

        validate_and_track_changes(&before, &mut record)?;
        let len = encoded_len(&record);
        if len > MAX_RECORD_BYTES {
            return Err(PublishError::TooLarge { len });
        }

        shared.recent.record(&before, &record);
        shared.record = Arc::new(record);
        Ok(shared.record.clone())
    }
}

/// Validates labels and lifecycle transitions, and records the version at which each instance was
/// changed or removed.
fn validate_and_track_changes(
    before: &NodeRecord,
    record: &mut NodeRecord,
) -> Result<(), PublishError> {
    check_labels(&record.labels)?;

    for instance in &mut record.instances {
        check_labels(&instance.labels)?;
        let previous = before.instance(&instance.endpoint);
        if let Some(previous) = previous {
            let mut lifecycle = previous.lifecycle;
            lifecycle
                .transition_to(instance.lifecycle)
                .map_err(|transition| PublishError::InvalidTransition {
                    endpoint: instance.endpoint.clone(),
                    transition,
                })?;
            instance.modified_version = previous.modified_version;
        }

        if previous != Some(&*instance) {
            instance.modified_version = record.version;
        }
    }

    for previous in &before.instances {
        if record.instance(&previous.endpoint).is_none() {
            let hash = endpoint_hash(&previous.endpoint);
            record.removals.add(hash, record.version);
        }
    }

    Ok(())
}

fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), PublishError> {
    let is_invalid = |(key, value): &(&String, &String)| {
        key.is_empty() || key.len() > MAX_LABEL_BYTES || value.len() > MAX_LABEL_BYTES
    };
    match labels.iter().find(is_invalid) {
        Some((key, _)) => Err(PublishError::InvalidLabel(key.chars().take(80).collect())),
        None => Ok(()),
    }
}
