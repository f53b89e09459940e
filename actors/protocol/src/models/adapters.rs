//! LoRA adapters that workers load on demand.
//!
//! Behind the gateway, such an adapter is named `NAME@DIGEST`. One name thus never stands for two
//! sets of weights, in a request, an engine or a cache.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use starling_ids::{ModelId, NodeId};

/// Number of hex digits in an adapter's digest.
pub const DIGEST_LEN: usize = 16;

/// What an operator has registered under an adapter's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisteredAdapter {
    /// The base model.
    pub model: ModelId,
    /// An absolute directory, or `ORG/NAME@COMMIT` on the Hugging Face Hub.
    pub source: String,
    /// Content digest of the adapter's files.
    pub digest: String,
    /// The node that read the source, and keeps a copy.
    pub origin: NodeId,
    /// The [start-up weights](crate::status::WorkerStatus::startup_weights) of the engines that may
    /// load it. `None` if they were unknown.
    pub base: Option<String>,
    /// The tenants that see and use it. Empty for all.
    pub tenants: BTreeSet<String>,
}

impl RegisteredAdapter {
    /// Returns whether `tenant` sees and uses the adapter.
    pub fn is_visible_to(&self, tenant: &str) -> bool {
        self.tenants.is_empty() || self.tenants.contains(tenant)
    }
}

/// Returns `NAME@DIGEST`.
pub fn versioned_name(name: &str, digest: &str) -> String {
    format!("{name}@{digest}")
}

/// Splits `NAME@DIGEST`. Returns `None` for an adapter that was loaded by other means.
pub fn split_versioned(adapter: &str) -> Option<(&str, &str)> {
    adapter.rsplit_once('@').filter(|(_, digest)| {
        digest.len() == DIGEST_LEN && digest.bytes().all(|byte| byte.is_ascii_hexdigit())
    })
}

/// Returns whether `adapter` has the form `NAME@DIGEST`.
pub fn is_on_demand(adapter: &str) -> bool {
    split_versioned(adapter).is_some()
}
