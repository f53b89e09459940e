//! Compares the autoscaler with a fixed pool over a simulated day, request by request.
//!
//! Arrivals are a seeded Poisson process whose rate follows a sine wave. Workers run continuous
//! batching with chunked prefill under a linear step time model, and each request goes to the
//! worker with the fewest sequences. There is no prefix cache, KV limit or migration. A worker is
//! billed from the scale-up request until its removal.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::f64::consts::TAU;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::load::StepRates;

use super::simulated_cluster::{FluidCluster, idle_worker};
use crate::planner::policy::{
    Autoscaler, AutoscalerConfig, DrainState, DrainingWorker, Observation, ScalingAction,
    TrafficCounters, WorkerObservation,
};

const HOUR_US: u64 = 3_600_000_000;
const DAY_US: u64 = 24 * HOUR_US;
const COLD_START_US: u64 = 120_000_000;

/// Requests per second at noon. Midnight has a fifth of that.
const PEAK_RATE: f64 = 30.0;
const PROMPT_TOKENS: Range<u64> = 200..1_800;
const OUTPUT_TOKENS: Range<u64> = 50..450;

const STEP_US: u64 = 10_000;
const PREFILL_US_PER_TOKEN: u64 = 100;
const DECODE_US_PER_SEQUENCE: u64 = 500;
const MAX_NUM_SEQS: usize = 128;
const MAX_NUM_BATCHED_TOKENS: u64 = 2_048;

/// The SLO attainment that a peak-sized pool reaches in the busiest hour.
const PEAK_ATTAINMENT: f64 = 0.99;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    arrived_us: u64,
    first_token_us: u64,
    prompt_tokens_left: u64,
    output_tokens: u64,
}

#[derive(Debug, Default)]
struct Worker {
    id: u16,
    ready_us: u64,
    is_draining: bool,
    /// End of the last step.
    clock_us: u64,
    steps: u64,
    waiting: VecDeque<Request>,
    /// Keyed by the step that produces the last token.
    running: BinaryHeap<Reverse<(u64, Request)>>,
    prefilled: u64,
    generated: u64,
}

impl Worker {
    fn num_sequences(&self) -> usize {
        self.waiting.len() + self.running.len()
    }

    fn accepts_requests(&self, now_us: u64) -> bool {
        !self.is_draining && self.ready_us <= now_us
    }

    /// Runs the steps that start before `until_us`.
    fn advance(&mut self, until_us: u64, stats: &mut Stats) {
        while self.clock_us < until_us && self.num_sequences() > 0 {
            self.step(until_us);
            while let Some(&Reverse((last_step, request))) = self.running.peek()
                && last_step <= self.steps
            {
                self.running.pop();
                stats.record_completion(&request, self.clock_us);
            }
        }
        self.clock_us = self.clock_us.max(until_us);
    }

    /// Runs one step with prefill, or a series of identical decode steps.
    fn step(&mut self, until_us: u64) {
        let batch = self.running.len() as u64;
        let decode_us = STEP_US + batch * DECODE_US_PER_SEQUENCE;
        let free_slots = MAX_NUM_SEQS - self.running.len();
        let mut prefill_tokens = 0;
        for request in self.waiting.iter_mut().take(free_slots) {
            let budget = MAX_NUM_BATCHED_TOKENS - batch - prefill_tokens;
            let chunk = request.prompt_tokens_left.min(budget);
            request.prompt_tokens_left -= chunk;
            prefill_tokens += chunk;
        }

        let steps = match self.running.peek() {
            Some(Reverse((last_step, _))) if prefill_tokens == 0 => {
                (last_step - self.steps).min((until_us - self.clock_us).div_ceil(decode_us))
            }
            _ => 1,
        };

        self.steps += steps;
        self.clock_us += steps * decode_us + prefill_tokens * PREFILL_US_PER_TOKEN;
        self.prefilled += prefill_tokens;
        self.generated += steps * batch;

        while let Some(&(mut request)) = self.waiting.front()
            && request.prompt_tokens_left == 0
        {
            self.waiting.pop_front();
            request.first_token_us = self.clock_us;
            let last_step = self.steps + request.output_tokens - 1;
            self.running.push(Reverse((last_step, request)));
        }
    }

    /// Reports the worker's state and resets its token counters.
    fn observe(&mut self) -> WorkerObservation {
        let queued = self
            .waiting
            .iter()
            .map(|request| request.prompt_tokens_left);
        WorkerObservation {
            rates: Some(StepRates {
                prefill_ms_per_token: to_ms(PREFILL_US_PER_TOKEN),
                decode_ms_per_sequence: to_ms(DECODE_US_PER_SEQUENCE),
                step_ms: to_ms(STEP_US),
            }),
            max_num_seqs: MAX_NUM_SEQS as u32,
            max_num_batched_tokens: MAX_NUM_BATCHED_TOKENS as u32,
            running: self.running.len() as u32,
            waiting: self.waiting.len() as u32,
            queued_tokens: queued.sum(),
            prefilled: std::mem::take(&mut self.prefilled),
            generated: std::mem::take(&mut self.generated),
            ..idle_worker(self.id, WorkerRole::Both)
        }
    }
}

#[derive(Debug, Default)]
struct Stats {
    /// Holds the latency targets.
    config: AutoscalerConfig,
    /// Counters of the current interval.
    traffic: TrafficCounters,
    requests: u64,
    within_slo: u64,
    worker_hours: f64,
    cold_starts: usize,
}

impl Stats {
    fn record_completion(&mut self, request: &Request, now_us: u64) {
        let ttft_ms = to_ms(request.first_token_us - request.arrived_us);
        let itl_ms = to_ms(now_us - request.first_token_us) / (request.output_tokens - 1) as f64;
        self.traffic.completed += 1;
        self.traffic.output_tokens += request.output_tokens;
        self.traffic.ttft.record(ttft_ms);
        self.traffic.itl.record(itl_ms);
        self.within_slo +=
            u64::from(ttft_ms <= self.config.ttft_ms && itl_ms <= self.config.itl_ms);
    }

    /// Returns the share of requests that met both the TTFT and the ITL target.
    fn attainment(&self) -> f64 {
        self.within_slo as f64 / self.requests as f64
    }
}

#[derive(Debug, Default)]
struct Pool {
    workers: Vec<Worker>,
    next_id: u16,
    stats: Stats,
}

impl Pool {
    fn grow_to(&mut self, replicas: usize, ready_us: u64) {
        while self.workers.len() < replicas {
            self.workers.push(Worker {
                id: self.next_id,
                ready_us,
                ..Worker::default()
            });
            self.next_id += 1;
        }
    }

    fn advance(&mut self, until_us: u64) {
        for worker in &mut self.workers {
            worker.advance(until_us, &mut self.stats);
        }
    }

    fn route(&mut self, request: Request) {
        self.advance(request.arrived_us);
        self.stats.requests += 1;
        self.stats
            .traffic
            .record_arrival(request.prompt_tokens_left as u32);
        self.workers
            .iter_mut()
            .filter(|worker| worker.accepts_requests(request.arrived_us))
            .min_by_key(|worker| worker.num_sequences())
            .expect("a worker accepts requests")
            .waiting
            .push_back(request);
    }

    fn observe(&mut self, now_us: u64, window: Duration) -> Observation {
        let draining = self.workers.iter().filter(|worker| worker.is_draining);
        let draining = draining.map(|worker| DrainingWorker {
            id: idle_worker(worker.id, WorkerRole::Both).id,
            state: match worker.num_sequences() {
                0 => DrainState::Complete,
                _ => DrainState::InProgress,
            },
        });
        let draining = draining.collect();
        let workers = self.workers.iter_mut();
        let workers = workers.filter(|worker| worker.accepts_requests(now_us));
        Observation {
            window,
            traffic: std::mem::take(&mut self.stats.traffic),
            missing: Vec::new(),
            workers: workers.map(Worker::observe).collect(),
            draining,
            paused: Vec::new(),
            has_held_requests: false,
            block_size: 16,
        }
    }

    fn apply(&mut self, action: &ScalingAction, now_us: u64) {
        match action {
            ScalingAction::Drain { worker, .. } => {
                for candidate in &mut self.workers {
                    candidate.is_draining |= candidate.id == worker.index;
                }
            }
            ScalingAction::Scale { desired, remove } => {
                self.workers
                    .retain(|worker| remove.iter().all(|removed| removed.index != worker.id));
                self.grow_to(desired.total() as usize, now_us + COLD_START_US);
            }
            other => panic!("unexpected action: {other}"),
        }
    }
}

fn to_ms(us: u64) -> f64 {
    us as f64 / 1e3
}

/// Draws the request that follows one at `previous_us`.
fn next_request(rng: &mut StdRng, previous_us: u64) -> Request {
    let rate = PEAK_RATE * (0.6 - 0.4 * (previous_us as f64 / DAY_US as f64 * TAU).cos());
    let gap_secs = -(1.0 - rng.random::<f64>()).ln() / rate;
    Request {
        arrived_us: previous_us + (gap_secs * 1e6) as u64,
        first_token_us: 0,
        prompt_tokens_left: rng.random_range(PROMPT_TOKENS),
        output_tokens: rng.random_range(OUTPUT_TOKENS),
    }
}

/// Serves the requests of `period_us`, starting with `replicas` ready workers.
fn simulate(period_us: Range<u64>, replicas: usize, mut autoscaler: Option<Autoscaler>) -> Stats {
    let mut pool = Pool::default();
    pool.grow_to(replicas, 0);
    let interval = pool.stats.config.interval;
    let interval_us = interval.as_micros() as u64;
    let mut rng = StdRng::seed_from_u64(1);
    let mut request = next_request(&mut rng, period_us.start);

    for start_us in period_us.step_by(interval_us as usize) {
        let now_us = start_us + interval_us;
        while request.arrived_us < now_us {
            pool.route(request);
            request = next_request(&mut rng, request.arrived_us);
        }
        pool.advance(now_us);
        pool.stats.worker_hours += pool.workers.len() as f64 * interval.as_secs_f64() / 3_600.0;

        let Some(autoscaler) = &mut autoscaler else {
            continue;
        };
        let now = Duration::from_micros(now_us);
        let evaluation = autoscaler.evaluate(&pool.observe(now_us, interval), now);
        if autoscaler.should_apply(&evaluation.decision.action) {
            pool.apply(&evaluation.decision.action, now_us);
            autoscaler.on_action_succeeded(now);
        }
    }

    pool.advance(u64::MAX);
    pool.stats.cold_starts = usize::from(pool.next_id) - replicas;
    pool.stats
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn autoscaled_day_matches_a_peak_sized_pool_with_fewer_worker_hours() {
    let peak_hour = (DAY_US - HOUR_US) / 2..(DAY_US + HOUR_US) / 2;
    let meets_peak = |replicas: &usize| {
        simulate(peak_hour.clone(), *replicas, None).attainment() >= PEAK_ATTAINMENT
    };

    // Fewer workers cannot sustain the peak rate at any latency.
    assert!(!meets_peak(&7));
    let peak_replicas = (8..).find(meets_peak).expect("an unbounded search");
    let fixed = simulate(0..DAY_US, peak_replicas, None);

    let config = AutoscalerConfig {
        max_replicas: 64,
        ..FluidCluster::act_config()
    };
    let autoscaler = Autoscaler::new(config, Duration::ZERO);
    let scaled = simulate(0..DAY_US, peak_replicas, Some(autoscaler));

    let describe = |stats: &Stats| {
        let attainment = stats.attainment();
        format!(
            "SLO attainment {attainment:.4}, {:.1} worker-hours, {} cold starts",
            stats.worker_hours, stats.cold_starts
        )
    };
    eprintln!("{} requests", fixed.requests);
    eprintln!("{peak_replicas} fixed workers: {}", describe(&fixed));
    eprintln!("autoscaled: {}", describe(&scaled));

    assert!(scaled.attainment() >= 0.95 * fixed.attainment());
    assert!(scaled.worker_hours <= 0.7 * fixed.worker_hours);
}
