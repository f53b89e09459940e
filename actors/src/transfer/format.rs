//! Decides whether two caches can exchange blocks.

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use starling_kv::layout::KvLayout;

/// What determines the bytes of a cache's blocks, apart from weights and tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlockFormat {
    pub(crate) layout_digest: u64,
    /// `None` if the engine does not report its layout.
    pub(crate) kv_layout: Option<KvLayout>,
    /// See [`starling_engine::LoadedModel::numerics_digest`].
    pub(crate) numerics_digest: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
#[error("KV layout mismatch (local {:016x}, remote {:016x}): {}", local.layout_digest, remote.layout_digest, local.describe_difference(remote))]
pub(super) struct FormatMismatch {
    local: BlockFormat,
    remote: BlockFormat,
}

impl BlockFormat {
    /// Returns a format that cannot be converted.
    pub(crate) fn opaque(layout_digest: u64) -> Self {
        Self {
            layout_digest,
            kv_layout: None,
            numerics_digest: None,
        }
    }

    /// Succeeds if the formats are equal, or differ only in their dimension order.
    pub(super) fn check_compatible(self, remote: Self) -> Result<(), Box<FormatMismatch>> {
        let has_same_numerics =
            self.numerics_digest.is_some() && self.numerics_digest == remote.numerics_digest;
        let layouts = self.kv_layout.zip(remote.kv_layout);
        let is_convertible = has_same_numerics
            && layouts.is_some_and(|(local, remote)| remote.differs_only_in_order(&local));

        if self.layout_digest == remote.layout_digest || is_convertible {
            return Ok(());
        }
        Err(Box::new(FormatMismatch {
            local: self,
            remote,
        }))
    }

    fn describe_difference(&self, remote: &Self) -> String {
        let layouts = self.kv_layout.zip(remote.kv_layout);
        match layouts.map(|(local, remote)| local.mismatches(&remote)) {
            None => "the engines differ in their model or KV cache settings".to_owned(),
            Some(fields) if fields.is_empty() => "same layout, different numerics".to_owned(),
            Some(fields) => fields.iter().join("; "),
        }
    }
}
