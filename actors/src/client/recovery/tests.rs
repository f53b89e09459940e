//! Drives the state machine with scripted outcomes and a clock that only the test moves.

use std::time::Duration;

use proptest::prelude::*;
use starling_cluster::transport::stream::{Context, RpcError, RpcErrorKind};
use starling_ids::RequestId;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::model::{ModelCard, VersionedModel};
use starling_protocol::routing::{ENGINE_PARAM, INTERRUPTED_PARAM};
use starling_protocol::sampling::{FinishReason, SampledToken};

use super::search::{Candidates, MAX_SENDS, Outcome, QueueWatch, Refusal, Step, WaitReason};
use super::*;
use crate::catalog::snapshot::CatalogModel;
use crate::client::request::route::RouteRequestBuilder;
use crate::client::test_harness::{call, catalog_worker};
use crate::tests::harness::{NEW_WEIGHTS, TestModel, spec};

const HOUR: Duration = Duration::from_secs(3_600);

/// One request in a cluster that the test controls.
struct World {
    now: Instant,
    catalog: Catalog,
    failures: FailureTracker,
    request: ResumableRequest,
    recovery: Recovery,
    search: Search,
}

fn model(card: ModelCard, num_workers: u16) -> (VersionedModel, CatalogModel) {
    let worker = |index| catalog_worker(index, WorkerRole::Both, Default::default());
    let key = VersionedModel::from_card(&card);
    let model = CatalogModel {
        card,
        bundle: None,
        workers: (0..num_workers).map(worker).collect(),
    };
    (key, model)
}

fn attempt(index: u16) -> AttemptState {
    let worker = catalog_worker(index, WorkerRole::Both, Default::default());
    AttemptState {
        worker: worker.id,
        incarnation: worker.incarnation,
        source: None,
        output: OutputProgress::default(),
        is_resumed: false,
        is_from_shard: true,
    }
}

fn refusal(index: u16, error: RpcError) -> Outcome {
    let attempt = attempt(index);
    Outcome::Refused(Refusal {
        worker: attempt.worker,
        incarnation: attempt.incarnation,
        is_from_shard: true,
        error: StreamError::Rejected(error),
    })
}

fn with_param(error: RpcError, param: &str) -> RpcError {
    RpcError {
        param: Some(param.to_owned()),
        ..error
    }
}

fn lost() -> Event {
    Event::Failed(StreamError::Broken("gone".to_owned()))
}

fn interrupted() -> Event {
    let error = with_param(RpcError::unavailable("paused"), INTERRUPTED_PARAM);
    Event::Failed(StreamError::Failed(error))
}

fn no_worker() -> Outcome {
    Outcome::NotRouted(RpcError::not_found("no worker"))
}

impl World {
    fn new() -> Self {
        let now = Instant::now();
        let card = TestModel::new().card;
        let call = call(spec(vec![7; 20], 100));
        let route = RouteRequestBuilder::new(&call.spec, &card).build(&call);
        let context = Context::new(RequestId(1), 24 * HOUR);
        Self {
            now,
            catalog: Catalog {
                models: [model(card.clone(), 4)].into(),
                ..Catalog::default()
            },
            failures: FailureTracker::new(now),
            request: ResumableRequest::new(call.spec, route, card, context, call.origin, now),
            recovery: Recovery::default(),
            search: Search::new(Purpose::Start, None, now),
        }
    }

    /// Returns a world in which a worker has accepted the request.
    fn running() -> Self {
        let mut world = Self::new();
        assert_eq!(world.begin(), Step::AskShard);
        world.accept();
        world
    }

    fn decide<T>(
        &mut self,
        decide: impl FnOnce(&mut Recovery, &mut Search, &mut ResumableRequest, Surroundings<'_>) -> T,
    ) -> T {
        let around = Surroundings {
            now: self.now,
            catalog: &self.catalog,
            failures: &self.failures,
        };
        decide(
            &mut self.recovery,
            &mut self.search,
            &mut self.request,
            around,
        )
    }

    fn begin(&mut self) -> Step {
        self.decide(|_, search, request, around| search.begin(request, around))
    }

    fn next(&mut self, outcome: Outcome) -> Step {
        self.decide(|_, search, request, around| search.next(outcome, request, around))
    }

    fn accept(&mut self) {
        self.search.succeed(&mut self.request);
    }

    fn handle(&mut self, event: Event) -> Decision {
        self.decide(|recovery, _, request, around| {
            if let Event::Failed(error) = &event {
                recovery.record_failure(&attempt(0), error, request, around);
            }
            recovery.handle(event, &attempt(0), request, around)
        })
    }

    /// Returns the first step of the search that `event` starts, if it starts one.
    fn search_after(&mut self, event: Event) -> Option<Step> {
        let Decision::Search(search) = self.handle(event) else {
            return None;
        };
        self.search = *search;
        Some(self.begin())
    }

    /// Lets the time of a sleep or a wait pass.
    fn wait_out(&mut self, step: &Step) -> Step {
        match *step {
            Step::Sleep(duration) => self.now += duration,
            Step::Wait(until, _) => self.now = until,
            _ => panic!("{step:?} does not wait"),
        }
        self.next(Outcome::Woken)
    }

    fn receive(&mut self, choice: u32, finish: Option<FinishReason>) {
        self.request.record_output(&GenerateFrame {
            choice,
            tokens: vec![SampledToken::without_logprobs(9)],
            finish,
            ..GenerateFrame::default()
        });
    }

    fn pause(&mut self) {
        self.catalog.paused = std::mem::take(&mut self.catalog.models);
    }

    /// Counts how often `event` is followed by another attempt, with `between` before each.
    fn count_recoveries(&mut self, event: fn() -> Event, between: fn(&mut Self)) -> usize {
        let recovers = |_: &_| {
            between(self);
            let step = self.search_after(event());
            step.inspect(|_| self.accept()).is_some()
        };
        (0..1_000).take_while(recovers).count()
    }
}

#[test]
fn new_request_tries_three_workers_and_excludes_each() {
    let mut world = World::new();
    world.begin();
    let failure = |index| refusal(index, RpcError::new(RpcErrorKind::Internal, "broken"));

    assert_eq!(world.next(failure(0)), Step::AskShard);
    assert_eq!(world.next(failure(1)), Step::AskShard);
    assert_eq!(world.request.route.exclude.len(), 2);
    let step = world.next(failure(2));
    assert!(matches!(step, Step::GiveUp(GenerateError::Unavailable(_))));
}

#[test]
fn new_request_whose_only_worker_is_lost_waits_only_for_a_standby() {
    for has_standby in [false, true] {
        let mut world = World::new();
        let model = world.request.spec.model.clone();
        (world.catalog.standby_models).extend(has_standby.then_some(model));
        world.begin();

        world.next(refusal(0, RpcError::new(RpcErrorKind::Internal, "broken")));
        let step = world.next(no_worker());

        assert_eq!(matches!(step, Step::Wait(..)), has_standby, "{step:?}");
    }
}

#[test]
fn overloaded_workers_return_a_request_to_the_queue_without_using_its_attempts() {
    let mut world = World::new();
    world.begin();

    let is_requeued =
        |index: &u16| world.next(refusal(*index, RpcError::overloaded("full"))) == Step::AskShard;
    assert_eq!((0..100).take_while(is_requeued).count(), 18);
}

#[test]
fn workers_that_crashed_together_do_not_keep_a_request_from_the_last_one() {
    let mut world = World::new();
    world.begin();

    for index in 0..3 {
        let step = world.next(refusal(index, RpcError::unavailable("starting")));
        assert_eq!(step, Step::AskShard);
    }
}

#[test]
fn worker_that_interrupts_twice_is_avoided_unless_it_is_the_only_one() {
    for (num_workers, num_excluded) in [(1, 0), (2, 1)] {
        let mut world = World::running();
        world.catalog.models = [model(TestModel::new().card, num_workers)].into();
        world.search_after(interrupted());
        assert!(world.request.route.exclude.is_empty());

        world.accept();
        let delay = world.search_after(interrupted()).unwrap();
        assert_eq!(world.wait_out(&delay), Step::AskShard);
        assert_eq!(world.request.route.exclude.len(), num_excluded);
    }
}

#[test]
fn request_is_routed_locally_at_once_unless_it_was_queued() {
    let mut world = World::new();
    world.begin();
    let local = Step::SelectLocally(Candidates::Routable);
    assert_eq!(world.next(Outcome::NoShard), local);

    let mut world = World::new();
    world.begin();
    let mut step = world.next(Outcome::QueueEntryLost { was_held: true });
    let mut num_resubmits = 0;
    while step != local {
        assert_eq!(world.wait_out(&step), Step::AskShard);
        num_resubmits += 1;
        step = world.next(Outcome::NoShard);
    }
    assert_eq!(num_resubmits, 20);
    assert!(world.request.route.was_held);
    assert_eq!(world.request.route.timeouts.elapsed, Duration::from_secs(3));
}

#[test]
fn paused_request_needs_no_timer_and_spends_no_wait_budget() {
    let mut world = World::new();
    world.pause();
    let wait = Step::Wait(world.now + Duration::from_secs(600), WaitReason::Pause);
    assert_eq!(world.begin(), wait);

    world.now += Duration::from_secs(100);
    assert_eq!(world.next(Outcome::Woken), wait);

    world.catalog.models = std::mem::take(&mut world.catalog.paused);
    assert_eq!(world.next(Outcome::Woken), Step::AskShard);
    assert_eq!(world.request.route.timeouts.elapsed, Duration::ZERO);
}

#[test]
fn pause_that_does_not_end_fails_the_request() {
    let mut world = World::new();
    world.pause();
    let wait = world.begin();

    let step = world.wait_out(&wait);
    assert!(matches!(step, Step::GiveUp(GenerateError::Unavailable(_))));
}

#[test]
fn only_a_request_without_output_follows_new_weights() {
    let card = ModelCard {
        weights: NEW_WEIGHTS,
        ..TestModel::new().card
    };
    for has_output in [false, true] {
        let mut world = World::running();
        if has_output {
            world.receive(0, None);
        }
        world.catalog.models = [model(card.clone(), 1)].into();

        assert_eq!(world.search_after(interrupted()), Some(Step::AskShard));
        assert_eq!(world.request.weights().tag == NEW_WEIGHTS, !has_output);
        let gives_up = matches!(world.next(no_worker()), Step::GiveUp(_));
        assert_eq!(gives_up, has_output);
    }
}

#[test]
fn queued_request_leaves_when_its_workers_pause() {
    let mut world = World::new();
    let mut watch = QueueWatch::default();
    let mut must_leave =
        |world: &mut World| world.decide(|_, _, request, around| watch.must_leave(request, around));
    world.begin();
    assert!(!must_leave(&mut world));

    world.pause();
    assert!(must_leave(&mut world));
    let step = world.next(Outcome::LeftQueue);
    assert!(matches!(step, Step::Wait(_, WaitReason::Pause)));
}

#[test]
fn failover_wakes_for_a_new_worker_but_not_for_other_changes() {
    let mut world = World::running();
    world.search_after(lost());
    let wait = world.next(no_worker());
    assert!(matches!(wait, Step::Wait(_, WaitReason::NoWorker)));

    world.catalog.is_syncing = true;
    assert_eq!(world.next(Outcome::Woken), wait);

    world.catalog.models = [model(TestModel::new().card, 5)].into();
    assert_eq!(world.next(Outcome::Woken), Step::AskShard);
}

#[test]
fn failover_backs_off_for_fifteen_seconds_and_reports_its_cause() {
    let mut world = World::running();
    let started_at = world.now;
    world.search_after(lost());

    let mut num_rounds = 1;
    let error = loop {
        match world.next(no_worker()) {
            Step::GiveUp(error) => break error,
            wait => assert_eq!(world.wait_out(&wait), Step::AskShard),
        }
        num_rounds += 1;
    };

    assert_eq!((num_rounds, (world.now - started_at).as_secs()), (19, 15));
    let error = world.search.fail(error, &world.request);
    assert!(matches!(error, GenerateError::WorkerLost { .. }));
}

#[test]
fn preempted_request_waits_as_long_as_there_is_no_capacity() {
    let mut world = World::running();
    world.search_after(Event::Preempted);

    for _ in 0..200 {
        let wait = world.next(Outcome::NotRouted(RpcError::overloaded("full")));
        assert_eq!(world.wait_out(&wait), Step::AskShard);
    }
    assert!(world.request.route.is_preempted);
    world.accept();
    assert!(!world.request.route.is_preempted);
}

#[test]
fn full_workers_do_not_use_up_the_sends_of_a_preempted_request() {
    let mut world = World::running();
    world.search_after(Event::Preempted);

    for _ in 0..2 * MAX_SENDS {
        let step = world.next(refusal(0, RpcError::overloaded("full")));
        assert!(step == Step::AskShard || world.wait_out(&step) == Step::AskShard);
    }
}

#[test]
fn restarted_request_is_routed_without_its_discarded_output() {
    let mut world = World::running();
    world.request.route.kind.is_buffered = true;
    world.receive(0, None);
    world.search_after(lost());
    assert_eq!(world.request.route.prompt_tokens, 21);

    let step = world.next(refusal(1, RpcError::invalid("cannot continue")));

    assert_eq!((step, world.request.num_restarts), (Step::AskShard, 1));
    assert_eq!(world.request.route.prompt_tokens, 20);
}

#[test]
fn preemption_waits_for_the_end_of_a_migration() {
    let mut world = World::running();
    let wanted = [Event::MigrationWanted, Event::MigrationWanted].map(|event| world.handle(event));
    assert!(matches!(wanted, [Decision::Migrate, Decision::Continue]));

    assert_eq!(world.search_after(Event::Preempted), None);
    let step = world.search_after(Event::MigrationFailed);
    assert_eq!(step, Some(Step::AskShard));
}

#[test]
fn accepted_attempts_have_the_documented_limits() {
    let rejected = || {
        let error = with_param(RpcError::invalid("bad"), ENGINE_PARAM);
        Event::Failed(StreamError::Failed(error))
    };
    let busy = || Event::Failed(StreamError::Failed(RpcError::overloaded("busy")));
    let count = |event, between| World::running().count_recoveries(event, between);
    let no_token: fn(&mut World) = |_| {};
    let token: fn(&mut World) = |world| world.receive(0, None);

    assert_eq!(count(lost, no_token), 2);
    assert_eq!(count(busy, no_token), 2);
    assert_eq!(count(busy, token), 16);
    assert_eq!(count(rejected, token), 1);
    assert_eq!(count(interrupted, no_token), 50);
    assert_eq!(count(|| Event::Preempted, token), 1_000);
}

#[test]
fn failover_asks_only_for_the_choices_that_have_not_ended() {
    let mut world = World::running();
    world.request.spec.choices = 2;
    world.receive(0, Some(FinishReason::Length));
    world.receive(1, None);

    world.search_after(lost());

    let route = &world.request.route;
    assert_eq!((route.choices, route.max_output_tokens), (1, 99));
}

proptest! {
    /// The cluster misbehaves in the way that `script` repeats, and never produces a token.
    #[test]
    fn no_script_gets_more_sends_than_the_bound(script in prop::collection::vec(0..6_u8, 1..12)) {
        let mut world = World::running();
        let mut step = world.search_after(Event::Preempted);
        let mut num_sends = 1;

        for (turn, action) in (0..2_000_u16).zip(script.iter().cycle()) {
            step = match step {
                None | Some(Step::GiveUp(_)) => break,
                Some(ref wait @ (Step::Sleep(_) | Step::Wait(..))) => Some(world.wait_out(wait)),
                Some(Step::AskShard | Step::SelectLocally(_)) => {
                    num_sends += u32::from(*action > 0);
                    let refuse = |error| refusal(turn % 4, error);
                    match action {
                        0 => Some(world.next(refuse(RpcError::overloaded("full")))),
                        1 => Some(world.next(refuse(RpcError::unavailable("down")))),
                        2 => Some(world.next(refuse(RpcError::new(RpcErrorKind::Draining, "")))),
                        _ => {
                            world.accept();
                            let events = [lost, interrupted, || Event::Preempted];
                            world.search_after(events[usize::from(action - 3)]())
                        }
                    }
                }
            };
        }

        // Only a preempted request that finds every worker full may still be waiting.
        let is_over = matches!(step, None | Some(Step::GiveUp(_)));
        prop_assert!(is_over || script.contains(&0));
        prop_assert!(num_sends <= MAX_SENDS);
    }
}
