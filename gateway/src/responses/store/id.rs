//! Response and item IDs, which identify the gateway that stores the response.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use starling_ids::NodeId;

const OWNER_BYTES: usize = 8;
const ID_BYTES: usize = OWNER_BYTES + size_of::<u128>();

/// A hash of the owning node's name, followed by 128 random bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ResponseId([u8; ID_BYTES]);

impl ResponseId {
    /// Creates an ID. A response that is not stored has no owner.
    pub(crate) fn new(owner: Option<&NodeId>, random: u128) -> Self {
        let mut bytes = [0; ID_BYTES];
        if let Some(owner) = owner {
            bytes[..OWNER_BYTES].copy_from_slice(&Sha256::digest(owner.as_str())[..OWNER_BYTES]);
        }
        bytes[OWNER_BYTES..].copy_from_slice(&random.to_le_bytes());
        Self(bytes)
    }

    /// Whether `node` created the response.
    pub fn is_owned_by(&self, node: &NodeId) -> bool {
        Sha256::digest(node.as_str()).starts_with(&self.0[..OWNER_BYTES])
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        Self::from_hex(text.strip_prefix("resp_")?)
    }

    /// Returns the ID of the item at `position` in the response's conversation.
    pub(crate) fn item_id(&self, prefix: &str, position: usize) -> String {
        format!("{prefix}_{}{position}", hex::encode(self.0))
    }

    /// The inverse of [`Self::item_id`].
    pub(crate) fn parse_item_id(text: &str) -> Option<(Self, usize)> {
        let (_prefix, digits) = text.split_once('_')?;
        let (id, position) = digits.split_at_checked(2 * ID_BYTES)?;
        Some((Self::from_hex(id)?, position.parse().ok()?))
    }

    fn from_hex(digits: &str) -> Option<Self> {
        let mut bytes = [0; ID_BYTES];
        hex::decode_to_slice(digits, &mut bytes).ok()?;
        Some(Self(bytes))
    }
}

impl fmt::Display for ResponseId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "resp_{}", hex::encode(self.0))
    }
}
