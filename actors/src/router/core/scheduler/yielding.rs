//! Selects the running lines of batches that slow an interactive request on their worker.
//!
//! Ordinary preemption acts once a request lacks a slot or memory. A line must also yield when it
//! lengthens the steps beyond the target, or when its prefill delays a first token.

use std::collections::BTreeMap;
use std::time::Duration;

use super::allocator::Allocator;
use super::running::RunningRoute;
use crate::router::request::ReservationId;

/// A line may finish a prefill that has at most this time left. A longer one is stopped, which loses
/// little, because an engine's prefix cache keeps the chunks that it has computed.
const MAX_PREFILL_LEFT: Duration = Duration::from_secs(1);

pub(super) fn select_victims(allocator: &Allocator, now: Duration) -> Vec<ReservationId> {
    let running = || allocator.running.values();
    if !allocator.spare.has_interactive_traffic(now) || !running().any(RunningRoute::is_batch_line)
    {
        return Vec::new();
    }

    let mut by_worker = BTreeMap::<_, Vec<_>>::new();
    for route in running() {
        if let Some(slot) = allocator.router.reserved_slot(route.reservation) {
            by_worker.entry(slot).or_default().push(route);
        }
    }

    let mut victims = Vec::new();
    for (slot, routes) in by_worker {
        let (mut lines, interactive): (Vec<_>, Vec<_>) =
            routes.into_iter().partition(|route| route.is_batch_line());
        if interactive.is_empty() {
            continue;
        }

        let is_prefilling = |route: &RunningRoute| route.attempt.first_token_at.is_none();
        let awaits_first_token = interactive.into_iter().any(is_prefilling);
        let yielding = lines.extract_if(.., |line| line.is_yielding(now));
        let leaving = yielding.map(|line| line.num_choices).sum();
        let excess = allocator
            .spare
            .excess_seqs(allocator.router.workers(), slot);
        let mut excess = excess.saturating_sub(leaving);

        // The newest lines have the least work to lose.
        lines.sort_unstable_by_key(|line| line.reservation);
        for line in lines.into_iter().rev().filter(|line| line.is_preemptible) {
            let has_long_prefill =
                is_prefilling(line) && line.prefilled_at > now + MAX_PREFILL_LEFT;
            if excess > 0 || (awaits_first_token && has_long_prefill) {
                excess = excess.saturating_sub(line.num_choices);
                victims.push(line.reservation);
            }
        }
    }
    victims
}
