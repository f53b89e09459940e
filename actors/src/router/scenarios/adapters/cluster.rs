//! Replays a trace through a [`RouterCore`] whose view of the engines is delayed.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::{Incarnation, RequestId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::health::Fingerprint;
use starling_protocol::load::LoadReport;
use starling_protocol::request_kind::RequestKind;
use starling_protocol::routing::{ClientTimeouts, RequestProgress, RouteRequest};

use super::engine::{Engine, Job, LIMITS, RATES};
use crate::catalog::snapshot::{Catalog, CatalogModel, CatalogWorker};
use crate::router::core::{Effect, RouteId, RouteInput, RouterCore, TICK_INTERVAL};
use crate::router::policy::PolicyConfig;
use crate::router::scenarios::fleet::{CachedPrompts, card, model, secs, worker};
use crate::router::scheduling::queue::QueueConfig;

pub(super) const NUM_WORKERS: usize = 16;
/// The first requests fill the slots, and are not measured.
pub(super) const NUM_WARMUP_REQUESTS: usize = 3_000;
const RESOLUTION: Duration = Duration::from_millis(10);
const REPORT_INTERVAL: Duration = Duration::from_millis(100);
/// A label change reaches the router after one to two of these.
const GOSSIP_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Summary {
    pub(super) loads_percent: f64,
    /// A refused request counts as infinitely late.
    pub(super) ttft_p99_ms: f64,
}

pub(super) fn replay(
    trace: &[Job],
    policy: PolicyConfig,
    is_sticky: bool,
    num_slots: usize,
    seed: u64,
) -> Summary {
    let mut core = RouterCore::new(policy, Some(QueueConfig::default()), seed);
    let mut engines: Vec<_> = (0..NUM_WORKERS).map(|_| Engine::new(num_slots)).collect();
    let caches = CachedPrompts::default();
    let mut gossip = catalog(&engines);
    let mut arrivals = trace.iter().peekable();
    let mut ttfts_ms = vec![f64::INFINITY; trace.len()];
    let mut num_ended = 0;
    let mut now = Duration::ZERO;

    while num_ended < trace.len() {
        assert!(now < secs(3_600), "a request is stuck");
        let is_due = |interval: Duration| now.as_millis().is_multiple_of(interval.as_millis());
        if is_due(GOSSIP_INTERVAL) {
            core.update_catalog(std::mem::replace(&mut gossip, catalog(&engines)), now);
        }
        if is_due(REPORT_INTERVAL) {
            report_loads(&mut core, &engines, now);
        }
        if is_due(TICK_INTERVAL) {
            core.tick(&caches, now);
        }
        core.tick_queues(&caches, now);

        while let Some(job) = arrivals.next_if(|job| job.arrived_at <= now) {
            let input = route_input(job, is_sticky);
            core.route(RouteId(job.index as u64), input, &[], &caches, now);
        }
        while let Some(effect) = core.poll_effect() {
            match effect {
                Effect::Routed(id, assignment) => {
                    let engine = usize::from(assignment.decision.worker.index);
                    engines[engine].submit(trace[id.0 as usize].clone(), now);
                }
                Effect::Rejected(..) => num_ended += 1,
                _ => {}
            }
        }

        for engine in &mut engines {
            engine.advance(now);
            for (index, progress) in engine.progress.drain(..) {
                let id = RouteId(index as u64);
                let is_complete = matches!(progress, RequestProgress::Completed(_));
                if matches!(progress, RequestProgress::Prefilled) {
                    ttfts_ms[index] =
                        now.saturating_sub(trace[index].arrived_at).as_secs_f64() * 1e3;
                }
                core.record_progress(id, progress, now);
                if is_complete {
                    core.release(id, &caches, now);
                    num_ended += 1;
                }
            }
        }
        now += RESOLUTION;
    }

    let measured = &mut ttfts_ms[NUM_WARMUP_REQUESTS..];
    measured.sort_unstable_by(f64::total_cmp);
    let loads = engines.iter().flat_map(|engine| &engine.loads);
    let num_loads = loads.filter(|job| **job >= NUM_WARMUP_REQUESTS).count();
    Summary {
        loads_percent: 100.0 * num_loads as f64 / measured.len() as f64,
        ttft_p99_ms: measured[measured.len() * 99 / 100],
    }
}

fn catalog(engines: &[Engine]) -> Arc<Catalog> {
    let describe = |(index, engine): (usize, &Engine)| CatalogWorker {
        id: worker(index),
        incarnation: Incarnation(1),
        limits: LIMITS,
        role: WorkerRole::Both,
        suspect: false,
        attributes: Arc::new(engine.status().into()),
    };
    let served = CatalogModel {
        card: card(),
        bundle: None,
        workers: engines.iter().enumerate().map(describe).collect(),
    };
    Arc::new(Catalog {
        models: [(model(), served)].into(),
        announced: [model().name].into(),
        ..Catalog::default()
    })
}

fn report_loads(core: &mut RouterCore, engines: &[Engine], now: Duration) {
    for (index, engine) in engines.iter().enumerate() {
        let report = LoadReport {
            worker: worker(index),
            incarnation: Incarnation(1),
            draining: false,
            load: engine.load(),
            rates: Some(RATES),
            heartbeat_age_ms: 0,
            admitted: engine.num_admitted,
            transfer_rate: None,
            tiers: None,
            cache_groups: None,
            direct_rates: Vec::new(),
            unreachable_sources: Vec::new(),
        };
        core.update_load(&report.worker, report.incarnation, now, &report);
    }
}

fn route_input(job: &Job, hashes_adapter: bool) -> RouteInput {
    let request = RouteRequest {
        request: RequestId(job.index as u128),
        model: model(),
        hashes: Vec::new(),
        prompt_tokens: job.prompt_tokens,
        max_output_tokens: 1_024,
        exclude: Vec::new(),
        failed: Vec::new(),
        choices: 1,
        session: hashes_adapter.then(|| job.adapter.clone()),
        allow_queueing: true,
        is_resumed: false,
        weight: 1,
        constraints: RoutingConstraints {
            adapter: Some(job.adapter.clone()),
            ..RoutingConstraints::default()
        },
        migrate_from: None,
        best_effort: false,
        fingerprint: Fingerprint(job.index as u64),
        blamed: Vec::new(),
        timeouts: ClientTimeouts::default(),
        is_preemptible: false,
        is_preempted: false,
        shape: Default::default(),
        was_held: false,
        kind: RequestKind::default(),
    };
    RouteInput {
        request,
        tenant: "".into(),
        priority: 0,
        deadline: secs(3_600),
    }
}
