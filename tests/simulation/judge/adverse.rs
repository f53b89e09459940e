//! The fault or overload scenario that justifies each mechanism.

use starling_actors::router::scheduling::mechanisms::Mechanism;
use starling_engine::simulated::faults::InjectedFault;

use super::clients::ClientGroup;
use super::healthy;
use super::trial::{Event, Workload};
use super::verdict::Measure;
use crate::http::TENANTS;

/// No other request of its scenario gets this long.
const POISON_TOKENS: usize = 333;

/// The reason why the simulation cannot show a mechanism's benefit.
pub(super) struct NotSimulated(pub(super) &'static str);

/// Returns the workload in which `mechanism` must improve the measure.
pub(super) fn scenario(mechanism: Mechanism) -> Result<(Workload, Measure), NotSimulated> {
    Ok(match mechanism {
        Mechanism::Saturation => (tenant_backlog(), Measure::MeanLatency),
        Mechanism::EarlyRejection => (declared_timeouts(), Measure::TimeToError),
        Mechanism::LearnedTimeouts => (undeclared_timeouts(), Measure::Goodput),
        Mechanism::TenantCap => (unpreemptible_streams(), Measure::MeanLatency),
        Mechanism::Preemption => (long_streams(), Measure::MeanLatency),
        Mechanism::Sessions => (cache_thrashing(), Measure::Goodput),
        Mechanism::Prefetch => {
            return Err(NotSimulated(
                "needs a disk tier; run `bench/run.py queued-prefetch`",
            ));
        }
        Mechanism::Quarantine => (poison_request(), Measure::Restarts),
        Mechanism::Ejection => (failing_worker(), Measure::MeanLatency),
        Mechanism::Exploration => (recovered_worker(), Measure::MeanLatency),
        Mechanism::Rebalancing => (throttled_worker(), Measure::MeanLatency),
    })
}

/// Measures a tenant with a few short requests beside a `greedy` one. The default tenant cap rounds
/// up to all eight slots.
fn noisy_neighbor(name: &'static str, mut greedy: ClientGroup) -> Workload {
    greedy.is_measured = false;
    let light = ClientGroup {
        tenant: TENANTS[1],
        max_turns: usize::MAX,
        pause_ms: 500..1_000,
        ..ClientGroup::new(1, 0..500)
    };
    Workload {
        max_num_seqs: 4,
        ..Workload::new(name, 10, vec![greedy, light])
    }
}

/// Only the router's queue is fair, so a backlog on the workers delays the other tenant.
fn tenant_backlog() -> Workload {
    let greedy = ClientGroup {
        output_tokens: 5..15,
        is_preemptible: false,
        ..ClientGroup::new(60, 1_000..1_500)
    };
    noisy_neighbor("tenant-backlog", greedy)
}

fn unpreemptible_streams() -> Workload {
    let greedy = ClientGroup {
        output_tokens: 60..70,
        is_preemptible: false,
        ..ClientGroup::new(12, 1_000..1_500)
    };
    Workload {
        // The default cap keeps one of ten slots free.
        max_num_seqs: 5,
        ..noisy_neighbor("unpreemptible-streams", greedy)
    }
}

fn long_streams() -> Workload {
    let greedy = ClientGroup {
        output_tokens: 70..80,
        ..ClientGroup::new(10, 1_000..1_500)
    };
    noisy_neighbor("long-streams", greedy)
}

/// Four slots serve about 1.7 of these requests per second.
fn overload(name: &'static str, mut clients: ClientGroup) -> Workload {
    clients.output_tokens = 18..24;
    Workload {
        max_num_seqs: 2,
        ..Workload::new(name, 40, vec![clients])
    }
}

/// A client that is refused early has time to try elsewhere.
fn declared_timeouts() -> Workload {
    let clients = ClientGroup {
        burst_size: 10,
        declared_timeout_ms: Some(8_000),
        ..ClientGroup::new(12, 0..20_000)
    };
    overload("declared-timeouts", clients)
}

/// A FIFO queue starts each request just before its client leaves.
fn undeclared_timeouts() -> Workload {
    let clients = ClientGroup {
        cancel_after_ms: Some(7_000..7_200),
        ..ClientGroup::new(140, 0..38_000)
    };
    overload("undeclared-timeouts", clients)
}

fn cache_thrashing() -> Workload {
    Workload {
        name: "cache-thrashing",
        ..healthy::agents_beyond_capacity()
    }
}

/// A client keeps retrying a prompt that crashes every engine.
fn poison_request() -> Workload {
    let poison = ClientGroup {
        unique_tokens: POISON_TOKENS..POISON_TOKENS + 1,
        // The retries must have one fingerprint.
        output_tokens: 4..5,
        max_turns: 4,
        pause_ms: 6_000..8_000,
        is_measured: false,
        ..ClientGroup::new(1, 1_000..2_000)
    };
    let others = ClientGroup::new(20, 0..28_000);

    let fault: InjectedFault = format!("poison={POISON_TOKENS}").parse().unwrap();
    let events = (0..4).map(|worker| (0, Event::EngineFault(worker, fault.clone())));
    Workload {
        num_workers: 4,
        has_node_per_worker: true,
        events: events.collect(),
        ..Workload::new("poison-request", 30, vec![poison, others])
    }
}

/// A worker that fails after each prefill has the least load, and so attracts requests.
fn failing_worker() -> Workload {
    let clients = ClientGroup {
        unique_tokens: 400..500,
        output_tokens: 2..5,
        ..ClientGroup::new(50, 0..60_000)
    };
    Workload {
        events: vec![(5, Event::EngineFault(0, InjectedFault::Fail))],
        ..Workload::new("failing-worker", 62, vec![clients])
    }
}

/// A worker measures itself as slow, and recovers while idle. Its peer can bear the load alone.
fn recovered_worker() -> Workload {
    let while_slow = ClientGroup {
        burst_size: 4,
        unique_tokens: 100..120,
        output_tokens: 22..23,
        is_measured: false,
        ..ClientGroup::new(1, 500..1_000)
    };
    let afterwards = ClientGroup {
        unique_tokens: 300..400,
        output_tokens: 8..12,
        ..ClientGroup::new(80, 25_000..80_000)
    };
    Workload {
        max_num_seqs: 16,
        events: vec![
            (0, Event::EngineFault(0, InjectedFault::Slow(8.0))),
            (24, Event::EngineFault(0, InjectedFault::None)),
        ],
        ..Workload::new("recovered-worker", 82, vec![while_slow, afterwards])
    }
}

/// A worker slows down in the middle of long streams.
fn throttled_worker() -> Workload {
    let streams = ClientGroup {
        output_tokens: 110..130,
        ..ClientGroup::new(8, 0..1_000)
    };
    Workload {
        events: vec![(3, Event::EngineFault(0, InjectedFault::Slow(5.0)))],
        ..Workload::new("throttled-worker", 60, vec![streams])
    }
}
