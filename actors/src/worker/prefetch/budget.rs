//! The limits that all handover passes of one drain share.

use std::time::Instant;

use super::placement::Placement;
use crate::transfer::TransferPeer;

/// The time and room that are left to one drain.
#[derive(Debug)]
pub(crate) struct HandoverBudget {
    pub(super) deadline: Instant,
    pub(super) placement: Placement<TransferPeer>,
}
