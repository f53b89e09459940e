//! Wire format of updates to a node's service discovery record: the full record, a summary, or the
//! changes since a version.
//!
//! Any node with a replica of a record can produce patches for it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_ids::{EndpointName, Incarnation, ModelId, NodeId};
use thiserror::Error;

use super::{Instance, InstanceKind, Lifecycle, NodeRecord};
use crate::record::delta::encoded_len;
use crate::record::{BlobDigest, RemovalLog, endpoint_hash};

/// Maximum encoded record size, chosen so that a patch always fits in one RPC message.
pub const MAX_RECORD_BYTES: usize = 192 * 1024;

/// An update to one node's record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPatch {
    /// Node that the record describes.
    pub node: NodeId,
    /// Incarnation (boot counter) of that node.
    pub incarnation: Incarnation,
    /// Version of the resulting record.
    pub version: u64,
    /// Oldest version the patch applies to, or 0 if the patch is self-contained.
    pub base_version: u64,
    /// Number of instances (served endpoints) in the resulting record.
    pub num_instances: u32,
    pub(super) address: SocketAddr,
    http: Option<SocketAddr>,
    roles: Vec<String>,
    software: String,
    summaries: Vec<InstanceSummary>,
    /// `None` in a summary patch.
    record_details: Option<RecordDetails>,
    protocol: Option<(u16, u16)>,
    uses_api_keys: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct InstanceSummary {
    endpoint: EndpointName,
    kind: InstanceKind,
    lifecycle: Lifecycle,
    model: Option<ModelId>,
    modified_version: u64,
}

/// Fields omitted from a summary. `instance_details` is parallel to the patch's `summaries`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct RecordDetails {
    labels: BTreeMap<String, String>,
    removals: RemovalLog,
    instance_details: Vec<InstanceDetails>,
    status: Bytes,
    write_errors: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct InstanceDetails {
    labels: BTreeMap<String, String>,
    card: Option<BlobDigest>,
    bundle: Option<BlobDigest>,
    capacity: Option<u32>,
    layout: Option<u64>,
    status: Bytes,
}

/// Failure to apply a patch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PatchError {
    /// The local replica does not match the patch's base version.
    #[error("base version of the patch is missing")]
    VersionGap,
    /// The patch is inconsistent, or the result exceeds [`MAX_RECORD_BYTES`].
    #[error("malformed record patch")]
    Malformed,
}

impl RecordPatch {
    /// Builds a patch with all changes since `base_version`. Includes the entire record if
    /// `base_version` is 0 or no diff can be computed.
    pub fn full(record: &NodeRecord, base_version: u64) -> Self {
        let can_diff = base_version > 0
            && base_version >= record.removals.truncated_version
            && base_version <= record.version
            && !record.partial;
        let base_version = if can_diff { base_version } else { 0 };

        let included: Vec<&Instance> = record
            .instances
            .iter()
            .filter(|instance| base_version == 0 || instance.modified_version > base_version)
            .collect();
        let instance_details = included.iter().map(|instance| InstanceDetails {
            labels: instance.labels.clone(),
            card: instance.card,
            bundle: instance.bundle,
            capacity: instance.capacity,
            layout: instance.layout,
            status: instance.status.clone(),
        });
        let record_details = RecordDetails {
            labels: record.labels.clone(),
            removals: record.removals.clone(),
            instance_details: instance_details.collect(),
            status: record.status.clone(),
            write_errors: record.write_errors.clone(),
        };
        // A replica built from a summary has no details to send.
        let record_details = (!record.partial).then_some(record_details);

        Self {
            base_version,
            record_details,
            ..Self::with_instances(record, &included)
        }
    }

    /// Builds a summary: the identity, addresses and endpoints that a joining node needs first.
    pub fn summary(record: &NodeRecord) -> Self {
        Self::with_instances(record, &record.instances.iter().collect::<Vec<_>>())
    }

    fn with_instances(record: &NodeRecord, included: &[&Instance]) -> Self {
        let summarize = |instance: &&Instance| InstanceSummary {
            endpoint: instance.endpoint.clone(),
            kind: instance.kind,
            lifecycle: instance.lifecycle,
            model: instance.model.clone(),
            modified_version: instance.modified_version,
        };
        Self {
            node: record.node.clone(),
            incarnation: record.incarnation,
            version: record.version,
            base_version: 0,
            num_instances: u32::try_from(record.instances.len()).unwrap_or(u32::MAX),
            address: record.address,
            http: record.http,
            roles: record.roles.clone(),
            software: record.software.clone(),
            summaries: included.iter().map(summarize).collect(),
            record_details: None,
            protocol: record.protocol,
            uses_api_keys: record.uses_api_keys,
        }
    }

    /// Returns `false` for a summary patch.
    pub const fn is_full(&self) -> bool {
        self.record_details.is_some()
    }

    /// Applies the patch to `current`, which must belong to the same incarnation.
    pub fn apply(self, current: &NodeRecord) -> Result<NodeRecord, PatchError> {
        if self.base_version > 0
            && (current.version < self.base_version
                || current.version > self.version
                || current.partial)
        {
            return Err(PatchError::VersionGap);
        }

        let partial = self.record_details.is_none();
        let details = match self.record_details {
            Some(details) if details.instance_details.len() == self.summaries.len() => details,
            None if self.base_version == 0 => RecordDetails::default(),
            _ => return Err(PatchError::Malformed),
        };
        let removals = details.removals;

        let mut instances: BTreeMap<EndpointName, Instance> = BTreeMap::new();
        if self.base_version > 0 {
            let is_retained = |instance: &&Instance| {
                let hash = endpoint_hash(&instance.endpoint);
                !removals.recent.iter().any(|(removed, version)| {
                    *removed == hash && *version >= instance.modified_version
                })
            };
            let retained = current.instances.iter().filter(is_retained);
            instances
                .extend(retained.map(|instance| (instance.endpoint.clone(), instance.clone())));
        }

        let mut instance_details = details.instance_details.into_iter();
        for summary in self.summaries {
            let details = instance_details.next().unwrap_or_default();
            let instance = Instance {
                endpoint: summary.endpoint.clone(),
                kind: summary.kind,
                lifecycle: summary.lifecycle,
                model: summary.model,
                modified_version: summary.modified_version,
                labels: details.labels,
                card: details.card,
                bundle: details.bundle,
                capacity: details.capacity,
                layout: details.layout,
                status: details.status,
            };
            instances.insert(summary.endpoint, instance);
        }

        if instances.len() != self.num_instances as usize
            || removals.recent.len() > RemovalLog::MAX_ENTRIES
        {
            return Err(if self.base_version > 0 {
                PatchError::VersionGap
            } else {
                PatchError::Malformed
            });
        }

        let record = NodeRecord {
            node: self.node,
            incarnation: self.incarnation,
            version: self.version,
            address: self.address,
            http: self.http,
            roles: self.roles,
            software: self.software,
            protocol: self.protocol,
            labels: details.labels,
            instances: instances.into_values().collect(),
            removals,
            partial,
            uses_api_keys: self.uses_api_keys,
            status: details.status,
            write_errors: details.write_errors,
        };

        if encoded_len(&record) > MAX_RECORD_BYTES {
            Err(PatchError::Malformed)
        } else {
            Ok(record)
        }
    }
}
