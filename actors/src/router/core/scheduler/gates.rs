//! The gates that a request passes before it gets a worker. Each is a pure function.

use std::collections::BTreeSet;
use std::time::Duration;

use starling_ids::WorkerId;

use super::route::PendingRoute;
use crate::router::core::effect::RouteRejection;
use crate::router::poison::{
    Attempt, ISOLATION_TIMEOUT, PoisonTracker, RequestVerdict, Stage, SuspectPlacement,
    TenantVerdict,
};
use crate::router::scheduling::ledger::{Ledger, Resources};
use crate::router::scheduling::sessions::{Sessions, Turn};
use crate::router::workers::saturation_thresholds::QueueReason;
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// How long an untested request waits for another to succeed, which lets it have the best worker,
/// before it joins them on theirs.
const UNTESTED_WAIT: Duration = Duration::from_secs(1);

/// Why a request gets no worker now.
#[derive(Debug)]
pub(super) enum Blocked {
    Hold(QueueReason),
    Refuse(RouteRejection),
}

/// The workers that a request must avoid because it may crash engines.
#[derive(Debug)]
pub(super) struct Isolation {
    pub(super) occupied: Vec<WorkerId>,
    /// Whether the request may run on one of them if no other is left.
    pub(super) may_share: bool,
}

/// A session's standing among those that wait for the same workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// Earlier sessions wait, and get the next room.
    Behind,
    First,
    /// The session may not be held any longer.
    Due,
}

/// Applies the crash rule for requests. Returns `None` for a request that is no suspect.
pub(super) fn quarantine(
    route: &PendingRoute,
    poison: &PoisonTracker,
    workers: &WorkerTable,
    now: Duration,
) -> Option<Result<Isolation, Blocked>> {
    let key = route.input.key();
    Some(match poison.request_verdict(&key, now) {
        RequestVerdict::Allow => return None,
        RequestVerdict::Suspect(SuspectPlacement::Apart {
            mut occupied,
            may_share,
        }) => {
            occupied.extend(poison.workers_of_other_tenants(&key.tenant).cloned());
            occupied.extend(prefill_pool(workers).cloned());
            Ok(Isolation {
                occupied,
                may_share,
            })
        }
        RequestVerdict::Suspect(SuspectPlacement::With(worker)) => {
            let all = workers.iter_slots().map(|(id, _)| id);
            Ok(Isolation {
                occupied: all.filter(|id| **id != worker).cloned().collect(),
                may_share: false,
            })
        }
        RequestVerdict::Wait => Err(Blocked::Hold(QueueReason::Isolation)),
        RequestVerdict::Quarantined {
            fingerprint,
            time_left,
        } => Err(Blocked::Refuse(RouteRejection::Quarantined {
            fingerprint,
            time_left,
        })),
    })
}

/// Iterates over the workers that only compute prompts for others. They are no place of isolation,
/// because a suspect would generate its whole output there, or take its crash to a decode worker.
fn prefill_pool(workers: &WorkerTable) -> impl Iterator<Item = &WorkerId> {
    let can_decode = |slot: WorkerSlot| workers.limits[slot].role.can_decode();
    let has_decode_pool = workers.occupied_slots().any(can_decode);
    (workers.iter_slots())
        .filter(move |(_, slot)| has_decode_pool && !can_decode(*slot))
        .map(|(id, _)| id)
}

/// Applies the crash rule for tenants. Returns the only workers that the request may use, or `None`
/// if it may use any.
pub(super) fn confinement(
    route: &PendingRoute,
    is_suspect: bool,
    poison: &PoisonTracker,
    now: Duration,
) -> Option<Result<Vec<WorkerId>, Blocked>> {
    if !route.input.request.constraints.has_other_tenants {
        return None;
    }

    // Workers that run untested requests are the likeliest to give a suspect its last strike.
    let wait = if is_suspect {
        ISOLATION_TIMEOUT
    } else {
        UNTESTED_WAIT
    };
    Some(match poison.tenant_verdict(&route.input.key(), now) {
        TenantVerdict::Anywhere => return None,
        // A migrating request is running already.
        TenantVerdict::Untested(_) if route.input.request.migrate_from.is_some() => return None,
        TenantVerdict::Untested(_) if now < route.arrived_at + wait => {
            Err(Blocked::Hold(QueueReason::Untested))
        }
        TenantVerdict::Untested(workers) | TenantVerdict::Only(workers) => Ok(workers),
        TenantVerdict::Wait => Err(Blocked::Hold(QueueReason::Isolation)),
        TenantVerdict::Refused(entry) => Err(Blocked::Refuse(RouteRejection::Confined(entry))),
    })
}

/// Returns the workers that the request should avoid while others have capacity, in ascending order. This
/// keeps one tenant's next crash from becoming the next strike of another's request.
pub(super) fn workers_to_avoid<'a>(
    route: &PendingRoute,
    is_suspect: bool,
    running: impl Iterator<Item = &'a Attempt>,
    poison: &PoisonTracker,
    workers: &WorkerTable,
) -> Vec<WorkerSlot> {
    let tenant = route.input.key().tenant;
    let to_slot = |worker: &WorkerId| workers.slot(worker);
    let mut avoided = BTreeSet::new();

    if is_suspect {
        let risky = running
            .filter(|other| other.stage == Stage::Dispatched && other.key.tenant != tenant)
            .filter(|other| poison.has_strikes(&other.key.tenant));
        avoided.extend(risky.filter_map(|other| to_slot(&other.engine.worker)));
    } else {
        if poison.has_strikes(&tenant) {
            let of_suspects = poison.workers_of_other_tenants_requests(&tenant);
            avoided.extend(of_suspects.filter_map(to_slot));
        }
        if !route.input.request.blamed.is_empty() {
            avoided.extend(poison.workers_of_other_tenants(&tenant).filter_map(to_slot));
        }
    }
    Vec::from_iter(avoided)
}

/// Returns whether the request would take its tenant over its cap on sequence slots. Migration and
/// failover are exempt, because they replace a reservation, and so is a tenant that runs nothing.
/// So is a request that can be preempted, for which an idle slot would be a loss without a gain.
pub(super) fn exceeds_tenant_cap(
    route: &PendingRoute,
    ledger: &Ledger,
    workers: &WorkerTable,
) -> bool {
    let request = &route.input.request;
    let Some(percent) = request.constraints.tenant_slots_percent else {
        return false;
    };
    let held = ledger.running.of(&route.claim.tenant).sequences;
    let is_replacement = request.migrate_from.is_some() || !request.failed.is_empty();
    let stays_preemptible = request.is_preemptible && request.kind.is_preemptible_after_output();
    if held == 0 || is_replacement || stays_preemptible {
        return false;
    }

    let total = decode_capacity(workers).sequences;
    let limit = (total * u64::from(percent)).div_ceil(100);
    limit < total && held + route.claim.resources.sequences > limit
}

/// Returns the workers among `holders` that an evicted agent should join, or `None` if it must wait.
pub(super) fn session(
    turn: &Turn,
    may_displace: bool,
    holders: &[WorkerSlot],
    sessions: &Sessions,
    workers: &WorkerTable,
) -> Option<Vec<WorkerSlot>> {
    // A full worker would pass the session on to one without room.
    let mut with_room = sessions.with_room(turn, workers, holders);
    if with_room.len() < holders.len() {
        with_room.retain(|slot| workers.free_seqs(*slot) > 0);
    }
    if !with_room.is_empty() {
        return Some(with_room);
    }
    may_displace.then(|| Vec::from_iter(sessions.roomiest(turn, workers, holders)))
}

/// Returns the sequence slots and KV blocks of the workers that generate output.
pub(super) fn decode_capacity(workers: &WorkerTable) -> Resources {
    let decoding = workers
        .limits
        .iter()
        .filter(|limits| limits.role.can_decode());
    decoding.fold(Resources::default(), |sum, limits| {
        sum.plus(Resources {
            sequences: limits.max_num_seqs.into(),
            blocks: limits.kv_blocks.into(),
        })
    })
}
