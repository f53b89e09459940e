//! Response and item IDs.

use std::fmt;

use serde::{Deserialize, Serialize};

const ID_BYTES: usize = 24;

/// The random ID of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ResponseId([u8; ID_BYTES]);

impl ResponseId {
    /// Creates an ID that cannot be guessed.
    pub fn random() -> Self {
        Self(rand::random())
    }

    /// Returns 64 of the random bits.
    pub fn seed(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|index| self.0[index]))
    }

    /// Parses `resp_` followed by the hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        Self::from_hex(text.strip_prefix("resp_")?)
    }

    /// Returns the ID of the item at `position` in the response's conversation.
    pub fn item_id(&self, prefix: &str, position: usize) -> String {
        format!("{prefix}_{}{position}", hex::encode(self.0))
    }

    /// The inverse of [`Self::item_id`].
    pub fn parse_item_id(text: &str) -> Option<(Self, usize)> {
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
