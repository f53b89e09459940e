//! Whether another worker should compute a prompt, or give what it has of it: the joint choice of both.
//!
//! Called by [`crate::core::model_router`] once its policy has chosen. What computing a prompt costs elsewhere, moving its blocks, and
//! waiting for a place here are added up in milliseconds and compared with computing it here. A prompt is computed for
//! another worker only when one of the two has a role of its own; cached blocks are pulled between any two.
//! Pure. Never: chooses a worker that failed this request, or two of the same.

use starling_protocol::disagg::Role;

use peer_pull::Holders;
use peer_pull::pull;
use peer_pull::pull_elsewhere;
use crate::workers::offloaded_hits::Reads;
use crate::workers::table::Slot;
use crate::workers::table::Standing;
use super::policy::Cost;
use super::policy::Question;
use starling_protocol::constraints::Wishes;

/// Fewer tokens to compute are computed where they are needed.
pub const SHORT_TOKENS: u32 = 256;
/// What a second worker costs besides: messages, tickets, the last tokens computed again.
const OVERHEAD_MS: f64 = 5.0;
/// A worker with a role of its own is kept to it while that costs at most this many times as much.
const ROLE_SLACK: f64 = 1.5;
/// Where the first blocks of a request come from.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Source {
    /// From whom.
    pub slot: Slot,
    /// It computes the prompt; else it gives what it has.
    pub compute: bool,
    /// Leading blocks expected from there.
    pub blocks: u32,
    /// What the whole way is expected to cost, milliseconds.
    pub ms: f64,
    /// Of blocks that it gives, what it reads from its slower tiers.
    pub reads: Reads,
}

/// The joint choice: who answers, and where its first blocks come from. `by_ms` says that the policy that chose goes by
/// time: then another worker may answer, when with the cached blocks of a peer it is sooner than the chosen one.
#[must_use]
pub fn join(question: &Question<'_>, eligible: &[Slot], chosen: Slot, by_ms: bool) -> (Slot, Option<Source>) {
    // One that runs brings its own blocks.
    if question.ask.choices > 1 || question.ask.leaves.is_some() {
        return (chosen, None);
    }
    // Among workers that all do everything, no prompt waits to be computed by a second one.
    if question.fleet.has_specialists()
        && let Some((decode, source)) = split(question, eligible, chosen)
    {
        return (decode, Some(source));
    }
    // Most requests end here: nobody has enough of it.
    let Some(holders) = Holders::of(question) else { return (chosen, None) };
    if by_ms && let Some((slot, source)) = pull_elsewhere(question, &holders, eligible, chosen) {
        return (slot, Some(source));
    }
    (chosen, pull(question, &holders, chosen))
}

/// A pair of workers of which at least one has a role of its own, when it is worth it.
fn split(question: &Question<'_>, eligible: &[Slot], chosen: Slot) -> Option<(Slot, Source)> {
    let fleet = question.fleet;
    let role = |slot: Slot| fleet.places[slot].role;
    let blocks = question.ask.prompt_tokens / question.ask.block_tokens.max(1);
    let long = |slot: Slot| {
        let missed = question.missed_tokens(slot);
        missed >= SHORT_TOKENS && missed >= question.ask.prompt_tokens / 4
    };
    if !long(chosen) {
        return None;
    }
    let cost = Cost::default();
    let whole = |slot: Slot| cost.judge(question, slot).total();
    let able = |slot: &Slot| usable(question, *slot) && role(*slot).prefills();
    // Cheapest first; a dedicated one before others that cost as much.
    let prefills = (0..fleet.width()).filter(able).map(|slot| (whole(slot), slot));
    let mut prefills: Vec<(f64, Slot)> = prefills.collect();
    prefills.sort_by(|a, b| a.0.total_cmp(&b.0).then(role_rank(role(a.1)).cmp(&role_rank(role(b.1)))));
    prefills.truncate(8);
    let answer = |slot: Slot| {
        let terms = cost.judge(question, slot);
        let lacking = blocks.saturating_sub(question.hits[slot]);
        Some(terms.place + terms.blocks + fleet.heard[slot].link.transfer_ms(lacking)? + OVERHEAD_MS)
    };
    let decodes = eligible.iter().copied().filter(|slot| role(*slot).decodes() && long(*slot));
    let mut best: Option<(f64, Slot, Slot)> = None;
    for decode in decodes {
        let Some(answer) = answer(decode) else { continue };
        let dedicated = |prefill: Slot| role(prefill) == Role::Prefill || role(decode) == Role::Decode;
        let partner = prefills.iter().find(|(_, prefill)| *prefill != decode && dedicated(*prefill));
        let Some((prefill_ms, prefill)) = partner else { continue };
        let total = prefill_ms + answer;
        // The policy's own choice is kept among equals: it spreads them.
        let better = best.is_none_or(|(known, _, at)| {
            total < known - 1e-6 || (decode == chosen && at != chosen && total <= known + 1e-6)
        });
        if better {
            best = Some((total, decode, *prefill));
        }
    }
    let (ms, decode, slot) = best?;
    let slack = if role(decode) == Role::Decode || role(slot) == Role::Prefill { ROLE_SLACK } else { 1.0 };
    let worth = ms <= whole(chosen) * slack + OVERHEAD_MS;
    worth.then_some((decode, Source { slot, compute: true, blocks, ms, reads: Reads::default() }))
}

fn role_rank(role: Role) -> u8 {
    u8::from(role != Role::Prefill)
}

/// Whether a worker can give blocks to this request at all.
fn usable(question: &Question<'_>, slot: Slot) -> bool {
    let fleet = question.fleet;
    let reachable = fleet.heard[slot].link.block_bytes > 0;
    let barred = |worker| question.ask.exclude.contains(worker) || question.ask.leaves == Some(worker);
    let life = fleet.life(slot).is_some_and(|(worker, _)| !barred(worker));
    fleet.standing[slot] == Standing::Sound && reachable && life && borne(question, slot)
}

/// Whether the request bears what taints a worker has.
fn borne(question: &Question<'_>, slot: Slot) -> bool {
    if !question.fleet.tainted() {
        return true;
    }
    let none = Wishes::default();
    let wishes = question.ask.wishes.unwrap_or(&none);
    question.fleet.labels(slot).is_none_or(|labels| wishes.tolerates(labels))
}

mod peer_pull;
#[cfg(test)]
mod tests;
