use std::cell::RefCell;
use std::collections::HashMap;

use starling_ids::{Incarnation, NodeId, RequestId};
use starling_kv::events::KvEvent;
use starling_kv::index::{IndexLimits, PrefixIndex};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::load::StepRates;

use super::*;
use crate::policy::PolicyConfig;
use crate::queue::QueueConfig;
use crate::workers::saturation_thresholds::QueueReason;
use crate::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

const INCARNATION: Incarnation = Incarnation(1);
const BLOCK_SIZE: u32 = 16;

fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

fn worker(index: u16) -> WorkerId {
    WorkerId {
        node: NodeId::new("n").expect("valid name"),
        index,
    }
}

struct TestRequest {
    request_id: u128,
    chain: Vec<BlockHash>,
    constraints: RoutingConstraints,
    exclude: Vec<WorkerId>,
    migration_source: Option<WorkerId>,
}

impl TestRequest {
    fn new(request_id: u128, chain: &[BlockHash]) -> Self {
        Self {
            request_id,
            chain: chain.to_vec(),
            constraints: RoutingConstraints::default(),
            exclude: Vec::new(),
            migration_source: None,
        }
    }
}

impl Schedulable for TestRequest {
    fn scheduling_request(&self) -> SchedulingRequest<'_> {
        let prompt_tokens = self.chain.len() as u32 * BLOCK_SIZE;
        let request_id = RequestId(self.request_id);
        let constraints = Some(&self.constraints);
        let migration_source = self.migration_source.as_ref();
        let exclude = &self.exclude[..];
        let failed = &self.exclude[..];
        let request = SchedulingRequest {
            id: request_id,
            prompt_tokens,
            block_size: BLOCK_SIZE,
            hashes: &self.chain,
            ..SchedulingRequest::default()
        };
        SchedulingRequest {
            constraints,
            exclude,
            failed,
            migration_source,
            ..request
        }
    }
}

struct TestIndex {
    index: PrefixIndex,
    lookups: RefCell<usize>,
}

impl TestIndex {
    fn store(&self, index: u16, chain: &[BlockHash]) {
        let event = KvEvent::Stored {
            parent: None,
            blocks: chain.to_vec(),
        };
        self.index
            .apply(&worker(index), INCARNATION, &event)
            .expect("event applies");
    }
}

impl CacheIndex for TestIndex {
    fn overlaps(&self, chain: &[BlockHash], _prompt_tokens: u32) -> Vec<Overlap> {
        *self.lookups.borrow_mut() += 1;
        let mut overlaps = Vec::new();
        self.index.overlaps(chain, &mut overlaps);
        overlaps
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.index.resolve_owner(owner).map(|(worker, ..)| worker)
    }

    fn record_dispatch(&self, _: &RoutingDecision, _: &SchedulingRequest<'_>, _: u32) {}
}

/// A queue and two workers that prefill at 1 ms per token in steps of 512 tokens.
struct Fixture {
    queue: FairQueue<TestRequest>,
    router: ModelRouter,
    caches: TestIndex,
}

impl Fixture {
    fn new() -> Self {
        let config = QueueConfig::default();
        let caches = TestIndex {
            index: PrefixIndex::new(IndexLimits::default()),
            lookups: RefCell::default(),
        };

        let mut router =
            ModelRouter::new(PolicyConfig::default().build().expect("valid policy"), 1)
                .with_thresholds(config.thresholds);
        for index in 0..2 {
            caches
                .index
                .add_worker(worker(index), INCARNATION)
                .expect("worker is added");
            let limits = WorkerLimits {
                max_num_seqs: 64,
                max_waiting: 64,
                max_num_batched_tokens: 512,
                kv_blocks: 10_000,
                ..WorkerLimits::default()
            };
            router.add_worker(&worker(index), INCARNATION, limits, WorkerHealth::Healthy);
        }

        Self {
            queue: FairQueue::new(config),
            router,
            caches,
        }
    }

    /// Reports each worker's queued prefill tokens.
    fn report_load(&mut self, queued: [u64; 2], admitted: u64, now: Duration) {
        let rates = Some(StepRates {
            prefill_ms_per_token: 1.0,
            ..StepRates::default()
        });
        for (index, prefill_tokens) in queued.into_iter().enumerate() {
            let report = ReportedLoad {
                received_at: now,
                running: 1,
                prefill_tokens,
                admitted,
                rates,
                ..ReportedLoad::default()
            };
            self.router
                .update_load(&worker(index as u16), INCARNATION, report);
        }
    }

    fn enqueue_prompt(&mut self, request_id: u128, chain: &[BlockHash], now: Duration) {
        self.enqueue(TestRequest::new(request_id, chain), now);
    }

    fn enqueue(&mut self, request: TestRequest, now: Duration) {
        let overlaps = self.caches.overlaps(&request.chain, u32::MAX);
        let base = QueueAttributes {
            weight: 1,
            deadline: now + ms(60_000),
            ..QueueAttributes::default()
        };
        let attrs = estimate_attributes(
            &mut self.router,
            &self.caches,
            &request.scheduling_request(),
            &overlaps,
            base,
        );
        let reason = self.router.queue_reason();
        assert!(
            self.queue
                .enqueue_with_reason(attrs, reason, request, now)
                .is_ok()
        );
    }

    fn dispatch(&mut self, now: Duration) -> Vec<(u128, u16, u32)> {
        let dispatched =
            dispatch_queued(&mut self.queue, &mut self.router, &self.caches, now).dispatched;
        let summarize = |(entry, decision): (QueueEntry<TestRequest>, RoutingDecision)| {
            (
                entry.payload.request_id,
                decision.worker.index,
                decision.hit_blocks,
            )
        };
        dispatched.into_iter().map(summarize).collect()
    }
}

fn chain(prefix_id: u128, blocks: u128) -> Vec<BlockHash> {
    (0..blocks)
        .map(|index| BlockHash((prefix_id << 64) + index))
        .collect()
}

#[test]
fn queued_request_uses_cache_state_at_dispatch() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));
    assert!(!fixture.router.has_capacity(ms(0)));

    let uncached = chain(1, 40);
    let document = chain(2, 40);
    fixture.enqueue_prompt(1, &uncached, ms(0));
    fixture.enqueue_prompt(2, &document, ms(5));
    assert!(fixture.dispatch(ms(6)).is_empty());

    // Another request caches the document on worker 1 in the meantime.
    fixture.caches.store(1, &document);
    fixture.report_load([1_535, 1_535], 0, ms(10));
    let dispatched = fixture.dispatch(ms(10));
    assert_eq!(
        dispatched[0],
        (2, 1, 40),
        "the cached request should go first, to the worker that caches it: {dispatched:?}"
    );
    assert_eq!(
        dispatched
            .get(1)
            .map(|(request_id, worker, _)| (*request_id, *worker)),
        Some((1, 0))
    );

    let record = fixture.router.explain(RequestId(2)).remove(0);
    assert_eq!(
        (record.waited_ms, record.queue_reason.as_str()),
        (5.0, QueueReason::PrefillBacklog.label())
    );
}

#[test]
fn full_kv_cache_accepts_only_requests_for_its_prefixes() {
    let mut fixture = Fixture::new();
    for (index, running, blocks_pinned) in [(0, 20, 5_000), (1, 10, 10_890)] {
        let report = ReportedLoad {
            running,
            blocks_pinned,
            ..ReportedLoad::default()
        };
        fixture
            .router
            .update_load(&worker(index), INCARNATION, report);
    }
    fixture.caches.store(1, &chain(1, 40));
    fixture.enqueue_prompt(1, &chain(1, 44), ms(0));
    fixture.enqueue_prompt(2, &chain(2, 44), ms(1));
    assert_eq!(fixture.dispatch(ms(2)), [(1, 1, 40), (2, 0, 0)]);
}

#[test]
fn requests_pinned_to_saturated_worker_do_not_block_others() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));

    let pinned = RoutingConstraints {
        worker: Some(worker(0)),
        ..RoutingConstraints::default()
    };
    for request_id in 0..300u128 {
        let request = TestRequest {
            constraints: pinned.clone(),
            ..TestRequest::new(request_id, &chain(request_id, 4))
        };
        fixture.enqueue(request, ms(request_id as u64));
    }
    fixture.enqueue_prompt(999, &chain(999, 4), ms(300));

    fixture.report_load([1_536, 0], 0, ms(301));
    assert_eq!(fixture.dispatch(ms(301)), [(999, 1, 0)]);

    fixture.report_load([1_000, 1_536], 1, ms(302));
    let dispatched = fixture.dispatch(ms(302));
    assert!(
        !dispatched.is_empty()
            && dispatched
                .iter()
                .all(|(request_id, worker, _)| (*request_id < 300, *worker) == (true, 0)),
        "{dispatched:?}"
    );
}

#[test]
fn queued_request_exclusions_do_not_penalize_workers() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));

    let failed = vec![worker(0)];
    let source = Some(worker(0));
    fixture.enqueue(
        TestRequest {
            exclude: failed,
            ..TestRequest::new(1, &chain(1, 4))
        },
        ms(0),
    );
    fixture.enqueue(
        TestRequest {
            migration_source: source,
            ..TestRequest::new(2, &chain(2, 4))
        },
        ms(1),
    );
    fixture.enqueue_prompt(3, &chain(3, 4), ms(2));

    fixture.report_load([0, 1_536], 0, ms(3));
    assert_eq!(
        fixture.dispatch(ms(3)),
        [(3, 0, 0)],
        "worker 0 should serve the request that does not exclude it"
    );

    fixture.report_load([1_536, 0], 1, ms(4));
    let dispatched: Vec<_> = fixture
        .dispatch(ms(4))
        .into_iter()
        .map(|(request_id, worker, _)| (request_id, worker))
        .collect();
    assert_eq!(dispatched, [(1, 1), (2, 1)]);
}

#[test]
fn evicted_prefix_loses_its_priority() {
    let mut fixture = Fixture::new();
    let uncached = chain(1, 40);
    let document = chain(2, 40);
    fixture.caches.store(0, &document);
    fixture.report_load([1_536, 1_536], 0, ms(0));
    fixture.enqueue_prompt(1, &uncached, ms(0));
    fixture.enqueue_prompt(2, &document, ms(5));
    let removed = KvEvent::Removed {
        blocks: document.clone(),
    };
    fixture
        .caches
        .index
        .apply(&worker(0), INCARNATION, &removed)
        .expect("event applies");
    fixture.report_load([1_535, 1_536], 0, ms(10));
    assert_eq!(fixture.dispatch(ms(10)), [(1, 0, 0)]);
}

#[test]
fn requests_with_shared_prefix_are_dispatched_together() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));

    let document = chain(2, 200);
    for request_id in 0..6u128 {
        let prompt: Vec<BlockHash> = document
            .iter()
            .copied()
            .chain(chain(10 + request_id, 2))
            .collect();
        fixture.enqueue_prompt(request_id, &prompt, ms(request_id as u64));
        fixture.enqueue_prompt(
            100 + request_id,
            &chain(100 + request_id, 200),
            ms(request_id as u64),
        );
    }

    let mut order = Vec::new();
    for step in 0..12 {
        // Each iteration frees capacity for one request and completes it.
        let now = ms(20 + 20 * step);
        fixture.report_load([1_535, 1_536], 0, now);
        for (entry, decision) in dispatch_queued(
            &mut fixture.queue,
            &mut fixture.router,
            &fixture.caches,
            now,
        )
        .dispatched
        {
            order.push(entry.payload.request_id);
            fixture
                .caches
                .store(decision.worker.index, &entry.payload.chain);
            assert!(fixture.router.release(decision.reservation));
        }
    }

    assert_eq!(order.len(), 12);
    let last_sibling = order
        .iter()
        .rposition(|request_id| *request_id < 6)
        .expect("siblings were dispatched");
    assert!(last_sibling <= 7, "{order:?}");
}

#[test]
fn index_lookups_are_bounded_and_skipped_when_saturated() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));
    for request_id in 0..500 {
        fixture.enqueue_prompt(request_id, &chain(request_id, 4), ms(0));
    }
    *fixture.caches.lookups.borrow_mut() = 0;
    assert!(fixture.dispatch(ms(1)).is_empty());
    assert_eq!(*fixture.caches.lookups.borrow(), 0);
    fixture.report_load([1_535, 1_536], 0, ms(2));
    assert_eq!(fixture.dispatch(ms(2)).len(), 1);
    assert!(
        *fixture.caches.lookups.borrow()
            <= crate::queue::ordering::RESCORE_HEAD + crate::queue::ordering::RESCORE_WINDOW + 1
    );
}

#[test]
fn prefix_hits_of_queued_requests_are_cached() {
    let mut fixture = Fixture::new();
    // Add draining workers to reach `MIN_WORKERS_FOR_HIT_CACHE` without adding capacity.
    for index in 2..64 {
        fixture.router.add_worker(
            &worker(index),
            INCARNATION,
            WorkerLimits::default(),
            WorkerHealth::Draining,
        );
    }

    fixture.report_load([1_536, 1_536], 0, ms(0));
    for request_id in 0..20 {
        fixture.enqueue_prompt(request_id, &chain(request_id, 4), ms(0));
    }

    let lookups = |fixture: &mut Fixture, now| {
        *fixture.caches.lookups.borrow_mut() = 0;
        fixture.report_load([1_535, 9_000], 0, ms(now));
        let dispatched = dispatch_queued(
            &mut fixture.queue,
            &mut fixture.router,
            &fixture.caches,
            ms(now),
        )
        .dispatched;
        assert_eq!(dispatched.len(), 1);
        assert!(fixture.router.release(dispatched[0].1.reservation));
        *fixture.caches.lookups.borrow()
    };

    assert_eq!(
        lookups(&mut fixture, 1),
        20 + 1,
        "one per queued request plus one for the dispatch"
    );
    for now in 2..10 {
        assert_eq!(lookups(&mut fixture, now), 1, "only the dispatch");
    }

    fixture.enqueue_prompt(99, &chain(99, 4), ms(10));
    assert_eq!(
        lookups(&mut fixture, 10),
        1 + 1,
        "the new request and the dispatch"
    );
    assert_eq!(
        lookups(&mut fixture, 21),
        10 + 1,
        "all cached hits expired except the newest"
    );
}

#[test]
fn canceled_requests_are_not_dispatched() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));
    fixture.enqueue_prompt(1, &chain(1, 4), ms(0));
    fixture.enqueue_prompt(2, &chain(2, 4), ms(1));
    let first = fixture.queue.peek(ms(1)).expect("request is queued");
    fixture
        .queue
        .remove(first, ms(1))
        .expect("request is queued");
    fixture.report_load([0, 0], 0, ms(2));
    assert_eq!(
        fixture
            .dispatch(ms(2))
            .into_iter()
            .map(|(request_id, ..)| request_id)
            .collect::<Vec<_>>(),
        [2]
    );
    assert!(fixture.queue.is_empty());
}

fn enqueue_for_tenant(fixture: &mut Fixture, tenant: &str, request: TestRequest) {
    let prompt = request.chain.len() as u64 * u64::from(BLOCK_SIZE);
    let base = QueueAttributes {
        tenant: tenant.into(),
        weight: 1,
        deadline: ms(60_000),
        ..QueueAttributes::default()
    };
    let attrs = QueueAttributes {
        cost_tokens: prompt,
        uncached_tokens: prompt,
        ..base
    };
    assert!(fixture.queue.enqueue(attrs, request, ms(0)).is_ok());
}

#[test]
fn tenants_are_charged_for_tokens_uncached_at_dispatch() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));

    let document = chain(7, 30);
    for request_id in 0..60u128 {
        // Costs are equal on arrival, but 75% of each of one tenant's prompts is cached by dispatch
        // time.
        let suffix = chain(1_000 + request_id, 10);
        enqueue_for_tenant(
            &mut fixture,
            "cached",
            TestRequest::new(request_id, &[&document[..], &suffix[..]].concat()),
        );
        enqueue_for_tenant(
            &mut fixture,
            "plain",
            TestRequest::new(500 + request_id, &chain(100 + request_id, 40)),
        );
    }
    fixture.caches.store(0, &document);

    let mut served: HashMap<bool, (usize, u64)> = HashMap::new();
    for step in 0..40 {
        fixture.report_load([1_535, 1_536], 0, ms(step));
        for (entry, decision) in dispatch_queued(
            &mut fixture.queue,
            &mut fixture.router,
            &fixture.caches,
            ms(step),
        )
        .dispatched
        {
            let (dispatches, tokens) = served.entry(&*entry.attrs.tenant == "cached").or_default();
            *dispatches += 1;
            *tokens += decision.prefill_tokens;
            assert!(fixture.router.release(decision.reservation));
        }
    }

    let (dispatches, cached) = served[&true];
    let (uncached_dispatches, uncached) = served[&false];
    assert!(
        cached.abs_diff(uncached) <= 2 * 640 && dispatches >= 3 * uncached_dispatches,
        "{served:?}"
    );
}

#[test]
fn tenant_with_too_many_constraint_groups_is_suspended() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));

    for request_id in 0..400u128 {
        // A distinct exclusion puts each request in its own constraint group.
        let exclude = vec![worker(100 + request_id as u16)];
        let constraints = RoutingConstraints {
            worker: Some(worker(0)),
            ..RoutingConstraints::default()
        };
        let tenant = format!("picky-{}", request_id % 4);
        enqueue_for_tenant(
            &mut fixture,
            &tenant,
            TestRequest {
                constraints,
                exclude,
                ..TestRequest::new(request_id, &chain(request_id, 4))
            },
        );
    }

    enqueue_for_tenant(
        &mut fixture,
        "modest",
        TestRequest::new(999, &chain(999, 4)),
    );
    let constraints = RoutingConstraints {
        worker: Some(worker(1)),
        ..RoutingConstraints::default()
    };
    let exclude = vec![worker(7)];
    enqueue_for_tenant(
        &mut fixture,
        "pinned",
        TestRequest {
            constraints,
            exclude,
            ..TestRequest::new(998, &chain(998, 4))
        },
    );

    fixture.report_load([1_536, 0], 0, ms(1));
    let mut dispatched: Vec<_> = fixture
        .dispatch(ms(1))
        .into_iter()
        .map(|(request_id, worker, _)| (request_id, worker))
        .collect();
    dispatched.sort_unstable();
    assert_eq!(dispatched, [(998, 1), (999, 1)]);

    fixture.report_load([0, 1_536], 2, ms(2));
    let dispatched = fixture.dispatch(ms(2));
    assert!(
        !dispatched.is_empty()
            && dispatched
                .iter()
                .all(|(request_id, worker, _)| *request_id < 400 && *worker == 0),
        "{dispatched:?}"
    );
}

#[test]
fn unroutable_tenant_does_not_block_others() {
    let mut fixture = Fixture::new();
    fixture.report_load([1_536, 1_536], 0, ms(0));

    for request_id in 0..40u128 {
        let exclude = vec![worker(1)];
        enqueue_for_tenant(
            &mut fixture,
            "failed",
            TestRequest {
                exclude,
                ..TestRequest::new(request_id, &chain(request_id, 4))
            },
        );
    }
    enqueue_for_tenant(
        &mut fixture,
        "modest",
        TestRequest::new(999, &chain(999, 40)),
    );

    let rates = Some(StepRates {
        prefill_ms_per_token: 1.0,
        ..StepRates::default()
    });
    let full = ReportedLoad {
        received_at: ms(1),
        running: 128,
        prefill_tokens: 1_536,
        rates,
        ..ReportedLoad::default()
    };
    fixture.router.update_load(&worker(0), INCARNATION, full);
    fixture.router.update_load(
        &worker(1),
        INCARNATION,
        ReportedLoad {
            running: 1,
            prefill_tokens: 1_535,
            ..full
        },
    );

    assert_eq!(
        fixture.dispatch(ms(1)),
        [(999, 1, 0)],
        "the other requests are eligible only for the full worker"
    );
}
