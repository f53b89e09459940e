//! The gates that a request passes before it gets a worker. Each is a pure function.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::WorkerId;

use super::route::PendingRoute;
use crate::router::core::effect::RouteRejection;
use crate::router::core::model_router::ModelRouter;
use crate::router::poison::{Attempt, PoisonTracker, Stage, TenantVerdict, Verdict};
use crate::router::request::SchedulingRequest;
use crate::router::scheduling::ledger::{Ledger, Resources};
use crate::router::scheduling::sessions::{Sessions, Turn};
use crate::router::workers::saturation_thresholds::QueueReason;
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// How long a request waits for a canary to succeed, which lets it have the best worker, before it
/// joins the canaries on theirs.
const CANARY_WAIT: Duration = Duration::from_secs(1);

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

/// Returns `None` for a request that is under no suspicion.
pub(super) fn quarantine(
    route: &PendingRoute,
    poison: &PoisonTracker,
    workers: &WorkerTable,
    now: Duration,
) -> Option<Result<Isolation, Blocked>> {
    Some(match poison.verdict(&route.input.key(), now) {
        Verdict::Allow => return None,
        Verdict::Isolate {
            occupied,
            may_share,
        } => Ok(Isolation {
            occupied,
            may_share,
        }),
        Verdict::Join(worker) => {
            let all = workers.iter_slots().map(|(id, _)| id);
            Ok(Isolation {
                occupied: all.filter(|id| **id != worker).cloned().collect(),
                may_share: false,
            })
        }
        Verdict::Wait => Err(Blocked::Hold(QueueReason::Isolation)),
        Verdict::Quarantined {
            fingerprint,
            time_left,
        } => Err(Blocked::Refuse(RouteRejection::Quarantined {
            fingerprint,
            time_left,
        })),
    })
}

/// Returns the only workers that the request's tenant may use, or `None` if it may use any.
pub(super) fn confinement(
    route: &PendingRoute,
    poison: &PoisonTracker,
    router: &mut ModelRouter,
    now: Duration,
) -> Option<Result<Arc<[WorkerId]>, Blocked>> {
    if !route.input.request.constraints.has_other_tenants {
        return None;
    }

    Some(match poison.tenant_verdict(&route.input.key(), now) {
        TenantVerdict::Anywhere => return None,
        // A migrating request is running already.
        TenantVerdict::Canary(_) if route.input.request.migrate_from.is_some() => return None,
        TenantVerdict::Canary(workers) => {
            let request = SchedulingRequest {
                confinement: Some(&workers),
                ..route.scheduling_request(now)
            };
            if now >= route.arrived_at + CANARY_WAIT && router.has_eligible_worker(&request) {
                Ok(workers)
            } else {
                Err(Blocked::Hold(QueueReason::Canaries))
            }
        }
        TenantVerdict::Wait => Err(Blocked::Hold(QueueReason::Isolation)),
        TenantVerdict::Confined(workers) => Ok(workers),
        TenantVerdict::Refused(entry) => Err(Blocked::Refuse(RouteRejection::Confined(entry))),
    })
}

/// Returns the workers that a failover should prefer to those of a confined tenant, in ascending order.
/// If every candidate is in a confinement, excludes only the workers that such tenants have crashed.
pub(super) fn failover_workers(
    route: &PendingRoute,
    poison: &PoisonTracker,
    workers: &WorkerTable,
) -> Option<Vec<WorkerSlot>> {
    let blamed = &route.input.request.blamed;
    if blamed.is_empty() {
        return None;
    }

    let key = route.input.key();
    let to_slot = |worker| workers.slot(worker);
    let mut risky: Vec<_> = poison.risky_workers(&key).filter_map(to_slot).collect();

    // The confinements of an attacker and a bystander can cover all workers between them.
    let mut candidates = workers.iter_slots().filter(|(id, slot)| {
        workers.limits[*slot].role.can_decode() && blamed.iter().all(|it| it.worker != **id)
    });
    if candidates.all(|(_, slot)| risky.contains(&slot)) {
        risky = poison.crashed_workers(&key).filter_map(to_slot).collect();
    }

    let others = workers
        .occupied_slots()
        .filter(|slot| !risky.contains(slot));
    (!risky.is_empty()).then(|| others.collect())
}

/// Returns the workers that a suspect should avoid, in ascending order: those where another tenant
/// with crashes has a request that is not yet decoding.
pub(super) fn workers_likely_to_crash<'a>(
    suspect: &PendingRoute,
    running: impl Iterator<Item = &'a Attempt>,
    poison: &PoisonTracker,
    workers: &WorkerTable,
) -> Vec<WorkerSlot> {
    let tenant = suspect.input.key().tenant;
    let slots = running
        .filter(|other| other.stage == Stage::Dispatched)
        .filter(|other| other.key.tenant != tenant && poison.has_crashes(&other.key.tenant))
        .filter_map(|other| workers.slot(&other.engine.worker));
    Vec::from_iter(BTreeSet::from_iter(slots))
}

/// Returns the workers that a tenant with crashes should leave to other tenants' suspects, in
/// ascending order.
pub(super) fn workers_of_other_tenants_suspects(
    route: &PendingRoute,
    poison: &PoisonTracker,
    workers: &WorkerTable,
    now: Duration,
) -> Vec<WorkerSlot> {
    let tenant = route.input.key().tenant;
    if !poison.has_crashes(&tenant) {
        return Vec::new();
    }

    let isolating = poison.workers_of_other_tenants_suspects(&tenant, now);
    let slots = isolating.filter_map(|worker| workers.slot(worker));
    Vec::from_iter(BTreeSet::from_iter(slots))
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
