//! The lines of batches, which get only the capacity that other requests leave.

use starling_protocol::decision::RequestOutcome;
use starling_protocol::routing::{BATCH_PRIORITY, LATE_BATCH_PRIORITY, RequestProgress};
use starling_protocol::session::TurnEnding;

use super::*;

const ITL_TARGET_MS: f64 = 50.0;

fn line(prompt_tokens: u32) -> RouteInput {
    edited(request("t", BATCH_PRIORITY, prompt_tokens), |request| {
        request.is_preemptible = true;
        request.max_output_tokens = 16;
        request.constraints.worker = Some(worker(0));
    })
}

fn interactive(prompt_tokens: u32) -> RouteInput {
    RouteInput {
        priority: 0,
        ..line(prompt_tokens)
    }
}

/// One worker in use, whose step takes 10 ms and `decode_ms` for each sequence.
struct Worker {
    fixture: Fixture,
    rates: StepRates,
    num_started: usize,
}

impl Worker {
    fn new(decode_ms: f64) -> Self {
        let mut worker = Self {
            fixture: Fixture::new(),
            rates: StepRates {
                prefill_ms_per_token: 1.0,
                decode_ms_per_sequence: decode_ms,
                step_ms: 10.0,
            },
            num_started: 0,
        };
        worker.run_for(ms(10));
        worker
    }

    fn progress(&mut self, id: u64, progress: RequestProgress) {
        self.fixture.run(|scheduler, cx| {
            scheduler.record_progress(RouteId(id), progress, &model().name, cx.shared, cx.now);
        });
    }

    /// Lets every dispatched request start at once, and ends none.
    fn run_for(&mut self, time: Duration) {
        let end = self.fixture.now + time;
        while self.fixture.now < end {
            self.fixture.now += QUEUE_TICK_INTERVAL;
            while let Some(&(id, _)) = self.fixture.routed.get(self.num_started) {
                self.progress(id, RequestProgress::Prefilled);
                self.num_started += 1;
            }
            for index in 0..2 {
                let report = ReportedLoad {
                    rates: Some(self.rates),
                    ..ReportedLoad::default()
                };
                self.fixture.report(index, report);
            }
            self.fixture.run(Scheduler::tick_queue);
        }
    }

    fn complete(&mut self, id: u64, ending: TurnEnding) {
        let outcome = RequestOutcome {
            ending,
            output_tokens: 16,
            ..RequestOutcome::default()
        };
        self.progress(id, RequestProgress::Completed(outcome));
        self.fixture.release(id);
    }

    fn num_running(&self) -> usize {
        self.fixture.scheduler.num_running()
    }
}

#[test]
fn lines_leave_slots_that_an_interactive_request_takes_at_once() {
    let mut worker = Worker::new(0.1);
    worker.fixture.submit_many(100, || line(1));
    worker.run_for(secs(1));
    assert_eq!(worker.num_running(), 56);

    let id = worker.fixture.submit(interactive(1));
    assert_eq!(worker.fixture.routed.last().map(|(id, _)| *id), Some(id));
}

#[test]
fn interactive_request_goes_where_it_delays_lines_rather_than_streams() {
    let on = |index: Option<usize>, input| {
        edited(input, |request| {
            request.constraints.worker = index.map(worker)
        })
    };
    let mut worker = Worker::new(0.1);
    worker.fixture.submit_many(40, || line(1));
    worker.run_for(secs(1));
    worker
        .fixture
        .submit_many(4, || on(Some(1), interactive(1)));
    worker.run_for(secs(5));
    let place = |worker: &mut Worker| {
        let id = worker.fixture.submit(on(None, interactive(2_000)));
        let chosen = worker.fixture.routed.last().unwrap().1.worker.clone();
        worker.fixture.release(id);
        chosen
    };
    assert_eq!(place(&mut worker), self::worker(0));

    // Lines that have ended no longer offset the streams that follow them.
    (0..40).for_each(|id| worker.fixture.release(id));
    worker.fixture.submit_many(8, || interactive(1));
    worker.run_for(secs(5));
    assert_eq!(place(&mut worker), self::worker(1));
}

#[test]
fn only_lines_that_are_behind_schedule_count_as_demand() {
    let mut worker = Worker::new(0.1);
    worker.fixture.submit_many(100, || line(1));
    worker.run_for(secs(1));
    let late = worker.fixture.submit(RouteInput {
        priority: LATE_BATCH_PRIORITY,
        ..line(1)
    });

    let scheduler = &worker.fixture.scheduler;
    assert_eq!(
        (scheduler.num_queued(), scheduler.num_batch_seqs()),
        (1, 56)
    );
    assert_eq!(worker.fixture.shared.traffic_of(&model().name).arrivals, 0);

    worker.fixture.release(0);
    assert_eq!(worker.fixture.routed.last().map(|(id, _)| *id), Some(late));
}

#[test]
fn prefills_of_lines_keep_a_streams_latency_within_the_target() {
    let mut worker = Worker::new(0.0);
    worker.fixture.submit(interactive(1));
    worker.fixture.submit_many(50, || line(500));
    worker.run_for(secs(10));

    // Each line stops the stream for 500 ms, and a token takes 10 ms in the rest of the time.
    let prefill_secs = (worker.num_running() - 1) as f64 * 0.5;
    let itl_ms = 10.0 / (1.0 - prefill_secs / 10.0);
    assert!(
        (0.7 * ITL_TARGET_MS..=ITL_TARGET_MS + 0.1).contains(&itl_ms),
        "{itl_ms}"
    );
}

#[test]
fn newest_lines_yield_until_a_step_meets_the_target() {
    let mut worker = Worker::new(1.0);
    worker.fixture.submit_many(56, || line(1));
    worker.run_for(secs(1));
    worker.fixture.run(Scheduler::tick);
    assert_eq!(
        (worker.num_running(), worker.fixture.preempted.len()),
        (56, 0)
    );

    worker.fixture.submit(interactive(1));
    for _ in 0..2 {
        worker.fixture.run(Scheduler::tick);
    }
    // 40 sequences take 50 ms.
    assert_eq!(worker.fixture.preempted, Vec::from_iter(39..56));
}

#[test]
fn long_prefill_yields_to_a_first_token() {
    for (prompt_tokens, yields) in [(500, false), (5_000, true)] {
        let mut worker = Worker::new(0.1);
        worker.fixture.submit(line(prompt_tokens));
        let report = ReportedLoad {
            received_at: secs(5),
            rates: Some(worker.rates),
            ..ReportedLoad::default()
        };
        worker.fixture.report(0, report);
        worker.fixture.submit(interactive(1));
        worker.fixture.run(Scheduler::tick);

        assert_eq!(worker.fixture.preempted == [0], yields);
    }
}

#[test]
fn lines_stop_before_they_would_evict_a_paused_agent() {
    let mut worker = Worker::new(0.0);
    let pinned = |mut input: RouteInput, priority| {
        input.request.constraints.worker = Some(self::worker(0));
        input.request.max_output_tokens = 16;
        RouteInput { priority, ..input }
    };
    // The second turn shows that the session is an agent's.
    for blocks in [3_990, 4_000] {
        let id = worker
            .fixture
            .submit(pinned(with_prompt("t", chain(1, blocks)), 0));
        worker.run_for(ms(10));
        worker.complete(id, TurnEnding::ToolCall);
        worker.fixture.store(0, chain(1, blocks));
    }

    // Lines that have ended still fill the cache, ahead of the agent in LRU order.
    let mut num_lines = 0;
    for content in 2..12 {
        let id = worker.fixture.submit(pinned(
            with_prompt("t", chain(content, 999)),
            BATCH_PRIORITY,
        ));
        worker.run_for(ms(10));
        if worker.num_running() == 1 {
            worker.complete(id, TurnEnding::Answer);
            num_lines += 1;
        }
    }
    // Of 10,000 blocks, the agent has 4,000 and the headroom is 1,250.
    assert_eq!(num_lines, 4);

    worker.fixture.now += secs(200);
    worker.fixture.run(Scheduler::tick);
    worker.run_for(ms(10));
    assert!(
        worker.num_running() > 0,
        "an agent that never returns frees its memory"
    );
}

#[test]
fn lines_with_a_common_prefix_go_to_the_worker_that_is_computing_it() {
    let mut worker = Worker::new(0.0);
    worker.fixture.submit(interactive(1));
    for document in [1, 2] {
        for suffix in 10..15 {
            let mut hashes = chain(document, 600);
            hashes.extend(chain(100 * document + suffix, 4));
            let input = edited(with_prompt("t", hashes), |request| {
                request.max_output_tokens = 16
            });
            worker.fixture.submit(RouteInput {
                priority: BATCH_PRIORITY,
                ..input
            });
        }
    }
    worker.run_for(ms(100));

    let workers = Vec::from_iter(
        worker.fixture.routed[1..]
            .iter()
            .map(|(_, decision)| &decision.worker),
    );
    let runs = workers.chunk_by(|first, second| first == second);
    assert_eq!(Vec::from_iter(runs.map(<[_]>::len)), [5, 5]);
}

#[test]
fn line_that_needs_an_idle_worker_does_not_hold_up_the_others() {
    let mut worker = Worker::new(0.0);
    worker.fixture.submit(interactive(1));
    worker.fixture.submit(line(9_500 * BLOCK_SIZE));
    let small = worker.fixture.submit(line(1));
    worker.run_for(ms(100));

    let routed = worker.fixture.routed.iter().map(|(id, _)| *id);
    assert_eq!(Vec::from_iter(routed), [0, small]);
}
