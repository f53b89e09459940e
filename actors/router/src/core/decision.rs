//! The result of routing one request.

use starling_ids::Incarnation;
use starling_ids::WorkerId;
use crate::policy::Choice;
use starling_protocol::disagg::KvSource;
use crate::request::Ticket;

/// What was decided; the reservation is held until it is released.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// Names the reservation.
    pub ticket: Ticket,
    /// Who.
    pub worker: WorkerId,
    /// In which life.
    pub incarnation: Incarnation,
    /// Prefix blocks expected in its cache.
    pub hit_blocks: u32,
    /// Prompt tokens that have to be computed for it, by that worker or by the one that computes its prompt; at least 1.
    pub computed_tokens: u64,
    /// Its cost and how many were as good.
    pub choice: Choice,
    /// Where its first blocks are to come from.
    pub source: Option<KvSource>,
}
