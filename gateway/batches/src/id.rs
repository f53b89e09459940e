//! The IDs of files and batches.

use std::fmt;
use std::str::FromStr;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Distinguishes stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{_0:016x}")]
pub(crate) struct StoreId(u64);

impl FromStr for StoreId {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        parse_hex(text).map(Self)
    }
}

/// The ID of a file or a batch, without the API's prefix. IDs sort by their time of creation, so a
/// list can continue after one that has been deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Id {
    created_us: u64,
    random: u32,
    pub(crate) store: StoreId,
}

/// The text is not an ID.
#[derive(Debug, Error)]
#[error("not an ID")]
pub struct InvalidId;

impl Id {
    pub(crate) fn new(store: StoreId) -> Self {
        Self {
            created_us: UNIX_EPOCH.elapsed().unwrap_or_default().as_micros() as u64,
            random: rand::random(),
            store,
        }
    }

    /// Returns the time of creation, in seconds since the Unix epoch.
    pub fn created_at(self) -> u64 {
        self.created_us / 1_000_000
    }
}

impl fmt::Display for Id {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            created_us,
            random,
            store,
        } = self;
        write!(formatter, "{created_us:014x}{random:08x}{store}")
    }
}

impl FromStr for Id {
    type Err = InvalidId;

    fn from_str(text: &str) -> Result<Self, InvalidId> {
        if text.len() != 38 || !text.is_ascii() {
            return Err(InvalidId);
        }
        Ok(Self {
            created_us: parse_hex(&text[..14])?,
            random: parse_hex(&text[14..22])? as u32,
            store: text[22..].parse()?,
        })
    }
}

impl From<Id> for String {
    fn from(id: Id) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for Id {
    type Error = InvalidId;

    fn try_from(text: String) -> Result<Self, InvalidId> {
        text.parse()
    }
}

fn parse_hex(digits: &str) -> Result<u64, InvalidId> {
    u64::from_str_radix(digits, 16).map_err(|_| InvalidId)
}
