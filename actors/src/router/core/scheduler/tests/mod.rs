//! Tests of one scheduler, whose workers' load is set by hand.

mod batch_lines;
mod dispatch;
mod invariants;
mod order;
mod shedding;

use std::cell::Cell;
use std::time::Duration;

use starling_ids::{BlockHash, Incarnation, RequestId, WorkerId};
use starling_kv::events::KvEvent;
use starling_kv::index::{CacheOwner, LocalIndex, Overlap};
use starling_protocol::load::StepRates;
use starling_protocol::routing::RouteRequest;

use super::{QUEUE_TICK_INTERVAL, RouteInput, Scheduler};
use crate::router::core::context::{CacheIndex, Context, SharedState};
use crate::router::core::decision::RoutingDecision;
use crate::router::core::effect::{Effect, RouteRejection};
use crate::router::core::model_router::ModelRouter;
use crate::router::policy::PolicyConfig;
use crate::router::request::RouteId;
use crate::router::scenarios::fleet::{model, secs, worker};
use crate::router::scheduling::mechanisms::Mechanism;
use crate::router::scheduling::queue::{QueueConfig, QueueRejection, ShedReason};
use crate::router::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

const INCARNATION: Incarnation = Incarnation(1);
const BLOCK_SIZE: u32 = 16;

/// Prefill backlogs that leave a worker room for no request, and for one.
const FULL: u64 = 1_536;
const ROOM_FOR_ONE: u64 = FULL - 1;

const fn ms(value: u64) -> Duration {
    Duration::from_millis(value)
}

fn chain(content: u128, blocks: u128) -> Vec<BlockHash> {
    let hashes = (0..blocks).map(|index| BlockHash(content << 96 | index));
    hashes.collect()
}

fn with_prompt(tenant: &str, hashes: Vec<BlockHash>) -> RouteInput {
    RouteInput {
        request: RouteRequest {
            prompt_tokens: hashes.len() as u32 * BLOCK_SIZE,
            hashes,
            ..RouteRequest::new(RequestId(0), model())
        },
        tenant: tenant.into(),
        priority: 0,
        deadline: secs(3_600),
    }
}

/// A request that shares no prefix with another.
fn request(tenant: &str, priority: i32, prompt_tokens: u32) -> RouteInput {
    let mut input = with_prompt(tenant, Vec::new());
    input.request.prompt_tokens = prompt_tokens;
    RouteInput { priority, ..input }
}

fn edited(mut input: RouteInput, edit: impl FnOnce(&mut RouteRequest)) -> RouteInput {
    edit(&mut input.request);
    input
}

struct TestIndex {
    index: LocalIndex,
    num_lookups: Cell<usize>,
}

impl CacheIndex for TestIndex {
    fn overlaps(&self, chain: &[BlockHash], prompt_tokens: u32) -> Vec<Overlap> {
        self.num_lookups.update(|count| count + 1);
        self.index.overlaps(chain, prompt_tokens as usize)
    }

    fn resolve_owner(&self, owner: CacheOwner) -> Option<WorkerId> {
        self.index.resolve_owner(owner)
    }
}

/// Two workers that prefill at 1 ms per token, and start out full. Requests are numbered from 0.
struct Fixture {
    scheduler: Scheduler,
    shared: SharedState,
    caches: TestIndex,
    now: Duration,
    num_submitted: u64,
    routed: Vec<(u64, RoutingDecision)>,
    rejected: Vec<(u64, QueueRejection)>,
    preempted: Vec<u64>,
    interventions: Vec<Mechanism>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_config(|_| {})
    }

    fn with_config(edit: impl FnOnce(&mut QueueConfig)) -> Self {
        let mut config = QueueConfig::default();
        edit(&mut config);

        let mut index = LocalIndex::default();
        let policy = PolicyConfig::default().build();
        let mut router = ModelRouter::new(policy, 1).with_thresholds(config.thresholds);
        let limits = WorkerLimits {
            max_num_seqs: 64,
            max_waiting: 64,
            max_num_batched_tokens: 512,
            kv_blocks: 10_000,
            ..WorkerLimits::default()
        };
        for id in [0, 1].map(worker) {
            router.add_worker(&id, INCARNATION, limits, WorkerHealth::Healthy);
            index.owner(&id);
        }

        let mut fixture = Self {
            scheduler: Scheduler::new(router, config, BLOCK_SIZE),
            shared: SharedState::default(),
            caches: TestIndex {
                index,
                num_lookups: Cell::new(0),
            },
            now: Duration::ZERO,
            num_submitted: 0,
            routed: Vec::new(),
            rejected: Vec::new(),
            preempted: Vec::new(),
            interventions: Vec::new(),
        };
        fixture.report_backlogs([FULL; 2]);
        fixture
    }

    fn report(&mut self, index: usize, report: ReportedLoad) {
        let router = self.scheduler.router_mut();
        router.update_load(&worker(index), INCARNATION, report);
    }

    fn report_backlogs(&mut self, backlogs: [u64; 2]) {
        let rates = Some(StepRates {
            prefill_ms_per_token: 1.0,
            decode_ms_per_sequence: 0.1,
            step_ms: 6.4,
        });
        for (index, prefill_tokens) in backlogs.into_iter().enumerate() {
            let report = ReportedLoad {
                running: 1,
                prefill_tokens,
                rates,
                ..ReportedLoad::default()
            };
            self.report(index, report);
        }
    }

    fn apply(&mut self, index: usize, event: &KvEvent) {
        self.caches.index.apply(&worker(index), event);
    }

    fn store(&mut self, index: usize, blocks: Vec<BlockHash>) {
        let parent = None;
        self.apply(index, &KvEvent::Stored { parent, blocks });
    }

    fn run(&mut self, operation: impl FnOnce(&mut Scheduler, &mut Context<'_>)) {
        let mut cx = self.shared.context(&self.caches, self.now);
        operation(&mut self.scheduler, &mut cx);

        for effect in self.shared.effects.drain(..) {
            match effect {
                Effect::Routed(id, assignment) => self.routed.push((id.0, assignment.decision)),
                Effect::Rejected(id, RouteRejection::Queue(why)) => self.rejected.push((id.0, why)),
                Effect::Rejected(..) => panic!("{effect:?}"),
                Effect::Preempt(id) => self.preempted.push(id.0),
                Effect::Intervened(mechanism, _) => self.interventions.push(mechanism),
                _ => {}
            }
        }
    }

    /// Submits a request whose deadline counts from now.
    fn submit(&mut self, mut input: RouteInput) -> u64 {
        let id = self.num_submitted;
        self.num_submitted += 1;
        input.request.request = RequestId(id.into());
        input.deadline += self.now;

        let overlaps = self.caches.overlaps(&input.request.hashes, u32::MAX);
        self.run(|scheduler, cx| scheduler.submit(RouteId(id), input, &overlaps, cx));
        id
    }

    fn submit_many(&mut self, count: usize, input: impl Fn() -> RouteInput) {
        for _ in 0..count {
            self.submit(input());
        }
    }

    fn release(&mut self, id: u64) {
        self.run(|scheduler, cx| scheduler.release(RouteId(id), cx));
    }

    /// Runs a pass at these backlogs, and ends what it dispatches. Returns the requests and workers.
    fn dispatch(&mut self, backlogs: [u64; 2]) -> Vec<(u64, u16)> {
        let first = self.routed.len();
        self.now += QUEUE_TICK_INTERVAL;
        self.report_backlogs(backlogs);
        self.run(Scheduler::tick_queue);
        self.report_backlogs([FULL; 2]);

        let new = self.routed[first..].iter();
        let new: Vec<_> = new.map(|(id, to)| (*id, to.worker.index)).collect();
        new.iter().for_each(|(id, _)| self.release(*id));
        new
    }

    /// Serves the next request.
    fn pop(&mut self) -> Option<u64> {
        let dispatched = self.dispatch([ROOM_FOR_ONE, 10 * FULL]);
        assert!(dispatched.len() <= 1, "{dispatched:?}");
        dispatched.first().map(|(id, _)| *id)
    }

    fn drain(&mut self) -> Vec<u64> {
        std::iter::from_fn(|| self.pop()).collect()
    }

    fn take_rejected(&mut self) -> Vec<(u64, ShedReason)> {
        let rejected = self.rejected.drain(..);
        rejected.map(|(id, why)| (id, why.reason)).collect()
    }
}
