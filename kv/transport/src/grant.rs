//! Access control for KV memory regions. On every transport, a peer needs a *grant*: a time-limited
//! permission to read specific byte ranges.

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::batch::RegionId;
use crate::error::PeerRejection;
use crate::range_lock::RangeSet;

/// Maximum grants per host, including expired or revoked grants that are still in use.
pub const MAX_GRANTS: usize = 65_536;

/// Random 128-bit bearer token for a grant. Distribute it only over authenticated connections.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct GrantToken(pub [u8; 16]);

impl fmt::Debug for GrantToken {
    /// Shows a fingerprint, never the token.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fingerprint = crate::checksum::page_checksum(&self.0) as u32;
        write!(f, "GrantToken(#{fingerprint:08x})")
    }
}

/// Time-limited permission for a peer to read byte ranges of a region.
#[derive(Debug, Clone)]
pub struct Grant {
    /// Identifies the grant in requests.
    pub token: GrantToken,
    /// The region that contains `ranges`.
    pub region: RegionId,
    /// Byte ranges of the region, in any order.
    pub ranges: Vec<Range<u64>>,
    /// When the grant expires, unless it is renewed.
    pub expires: Instant,
}

#[derive(Debug)]
struct GrantEntry {
    region: RegionId,
    ranges: RangeSet,
    expires: Instant,
    in_flight: usize,
    revoked: bool,
}

/// The grants that one data plane instance has issued.
#[derive(Debug, Default)]
pub struct GrantTable {
    table: Mutex<HashMap<GrantToken, GrantEntry>>,
}

impl GrantEntry {
    fn covers(&self, offset: u64, len: u64) -> bool {
        offset
            .checked_add(len)
            .is_some_and(|end| self.ranges.covers(&(offset..end)))
    }

    fn check_valid(&self, now: Instant) -> Result<(), PeerRejection> {
        match (self.revoked, self.expires <= now) {
            (true, _) => Err(PeerRejection::UnknownGrant),
            (false, true) => Err(PeerRejection::Expired),
            (false, false) => Ok(()),
        }
    }
}

impl GrantTable {
    /// Adds a grant. Fails with `Busy` if the table is full or the token already exists.
    pub fn issue(&self, grant: Grant) -> Result<(), PeerRejection> {
        let mut table = self.table.lock();
        if table.len() >= MAX_GRANTS || table.contains_key(&grant.token) {
            return Err(PeerRejection::Busy);
        }
        let entry = GrantEntry {
            region: grant.region,
            ranges: RangeSet::union(grant.ranges),
            expires: grant.expires,
            in_flight: 0,
            revoked: false,
        };
        table.insert(grant.token, entry);
        Ok(())
    }

    /// Sets a new expiry time. Returns `false` if the grant is unknown, revoked or expired.
    pub fn renew(&self, token: GrantToken, expires: Instant, now: Instant) -> bool {
        match self.table.lock().get_mut(&token) {
            Some(entry) if entry.check_valid(now).is_ok() => {
                entry.expires = expires;
                true
            }
            _ => false,
        }
    }

    /// Revokes a grant and returns the number of transfers still using it. The granted memory must
    /// not be reused until [`GrantTable::in_flight`] returns 0.
    pub fn revoke(&self, token: GrantToken) -> usize {
        let mut table = self.table.lock();
        let Some(entry) = table.get_mut(&token) else {
            return 0;
        };
        entry.revoked = true;
        let in_flight = entry.in_flight;
        if in_flight == 0 {
            table.remove(&token);
        }
        in_flight
    }

    /// Number of transfers currently using the grant.
    pub fn in_flight(&self, token: GrantToken) -> usize {
        let table = self.table.lock();
        table.get(&token).map_or(0, |entry| entry.in_flight)
    }

    /// Removes expired, unused grants and returns their tokens.
    pub fn remove_expired(&self, now: Instant) -> Vec<GrantToken> {
        let mut table = self.table.lock();
        let expired = table.extract_if(|_, entry| entry.in_flight == 0 && entry.expires <= now);
        expired.map(|(token, _)| token).collect()
    }

    /// Number of grants in the table.
    #[allow(clippy::len_without_is_empty, reason = "a count for gauges")]
    pub fn len(&self) -> usize {
        self.table.lock().len()
    }

    /// Checks `pages` (offset, length) against the grant, which stays in use until the guard is
    /// dropped.
    pub(crate) fn authorize(
        self: &Arc<Self>,
        token: GrantToken,
        region: RegionId,
        pages: impl IntoIterator<Item = (u64, u32)>,
        now: Instant,
    ) -> Result<GrantGuard, PeerRejection> {
        let mut table = self.table.lock();
        let entry = table.get_mut(&token).ok_or(PeerRejection::UnknownGrant)?;
        entry.check_valid(now)?;
        if entry.region != region {
            return Err(PeerRejection::UnknownRegion);
        }

        let first_denied = pages
            .into_iter()
            .position(|(offset, len)| !entry.covers(offset, u64::from(len)));
        if let Some(page) = first_denied {
            return Err(PeerRejection::NotGranted {
                page: u32::try_from(page).unwrap_or(u32::MAX),
            });
        }

        entry.in_flight += 1;
        Ok(GrantGuard {
            grants: Arc::clone(self),
            token,
        })
    }
}

/// Counts as one in-flight transfer on a grant until dropped.
#[derive(Debug)]
pub(crate) struct GrantGuard {
    grants: Arc<GrantTable>,
    token: GrantToken,
}

impl GrantGuard {
    /// Fails if the grant has expired or been revoked.
    pub(crate) fn check_valid(&self, now: Instant) -> Result<(), PeerRejection> {
        self.remaining(now).map(drop)
    }

    /// Returns the time until expiry. Fails if the grant has expired or been revoked.
    pub(crate) fn remaining(&self, now: Instant) -> Result<Duration, PeerRejection> {
        let table = self.grants.table.lock();
        let entry = table.get(&self.token).ok_or(PeerRejection::UnknownGrant)?;
        entry.check_valid(now).map(|()| entry.expires - now)
    }
}

impl Drop for GrantGuard {
    fn drop(&mut self) {
        let mut table = self.grants.table.lock();
        let Some(entry) = table.get_mut(&self.token) else {
            return;
        };
        entry.in_flight = entry.in_flight.saturating_sub(1);
        if entry.in_flight == 0 && entry.revoked {
            table.remove(&self.token);
        }
    }
}
