//! Seeded synthetic workloads: multi-turn conversations and branching agents.

use std::time::Duration;

use super::trace::{PromptSegment, TraceRequest, mix};

/// Multi-turn chat workload. Lengths are uniform within 50% of their means.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct SessionWorkload {
    /// Number of sessions.
    pub count: usize,
    /// Poisson arrival rate in sessions per second.
    pub rate: f64,
    /// Mean turns per session (geometric), at least 1.
    pub turns: f64,
    /// Number of distinct system prompts.
    pub applications: u64,
    /// System prompt length.
    pub system_tokens: u32,
    /// Mean length of the first user message.
    pub first_turn_tokens: u32,
    /// Mean length of later user messages.
    pub follow_up_tokens: u32,
    /// Mean output length.
    pub output_tokens: u32,
    /// Mean delay between turns (exponential).
    pub think_time: Duration,
}

impl Default for SessionWorkload {
    fn default() -> Self {
        Self {
            count: 1_000,
            rate: 10.0,
            turns: 4.0,
            applications: 16,
            system_tokens: 512,
            first_turn_tokens: 1_536,
            follow_up_tokens: 96,
            output_tokens: 128,
            think_time: Duration::from_secs(5),
        }
    }
}

/// Agentic workload in which each agent forks parallel subagents that share its context. Lengths
/// are uniform within 50% of their means.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AgentWorkload {
    /// Number of agents.
    pub count: usize,
    /// Poisson arrival rate in agents per second.
    pub rate: f64,
    /// Steps before the fork, and again after the join.
    pub steps: u32,
    /// Subagents per agent.
    pub branches: u32,
    /// Steps per subagent.
    pub depth: u32,
    /// Length of the shared instructions and tool definitions.
    pub system_tokens: u32,
    /// Mean tool result length.
    pub tool_result_tokens: u32,
    /// Mean output length.
    pub output_tokens: u32,
    /// Mean tool call duration (exponential).
    pub tool_latency: Duration,
}

impl Default for AgentWorkload {
    fn default() -> Self {
        Self {
            count: 200,
            rate: 1.0,
            steps: 3,
            branches: 4,
            depth: 3,
            system_tokens: 4_096,
            tool_result_tokens: 768,
            output_tokens: 160,
            tool_latency: Duration::from_secs(2),
        }
    }
}

/// Generates a chat trace in which each session's requests are contiguous.
pub fn generate_sessions(workload: &SessionWorkload, seed: u64) -> Vec<TraceRequest> {
    let mut rng = WorkloadRng(mix(seed, 1));
    let mut trace = Vec::new();
    let mut start_secs = 0.0;

    for session in 0..workload.count as u64 {
        start_secs += rng.exponential(1.0 / workload.rate.max(1e-9));
        let application = rng.next_bounded(workload.applications.max(1));
        let segment_seed = mix(mix(seed, 2), session);
        let system = PromptSegment {
            id: mix(mix(seed, 3), application),
            tokens: workload.system_tokens,
        };
        let mut segments = vec![system];
        let mut last: Option<usize> = None;

        for turn in 0u64.. {
            let (id, mean_tokens) = match turn {
                0 => (segment_seed, workload.first_turn_tokens),
                _ => (mix(segment_seed, turn), workload.follow_up_tokens),
            };
            let tokens = rng.sample_length(mean_tokens);
            segments.push(PromptSegment { id, tokens });

            let arrival_offset = match last {
                None => Duration::from_secs_f64(start_secs),
                Some(_) => rng.sample_delay(workload.think_time),
            };
            let output_tokens = rng.sample_length(workload.output_tokens);
            trace.push(build_request(
                &trace,
                std::mem::take(&mut segments),
                last.into_iter().collect(),
                arrival_offset,
                output_tokens,
            ));

            if rng.next_f64() >= 1.0 - 1.0 / workload.turns.max(1.0) {
                break;
            }
            last = Some(trace.len() - 1);
        }
    }
    trace
}

/// Generates an agentic trace.
pub fn generate_agents(workload: &AgentWorkload, seed: u64) -> Vec<TraceRequest> {
    let mut rng = WorkloadRng(mix(seed, 11));
    let mut trace = Vec::new();
    let mut start_secs = 0.0;

    for agent in 0..workload.count as u64 {
        start_secs += rng.exponential(1.0 / workload.rate.max(1e-9));
        let mut builder = AgentTraceBuilder {
            workload,
            rng: &mut rng,
            trace: &mut trace,
            segment_seed: mix(mix(seed, 12), agent),
            num_segments: 0,
        };

        let system = PromptSegment {
            id: mix(seed, 13),
            tokens: workload.system_tokens,
        };
        let task = builder.next_segment();
        let start = Duration::from_secs_f64(start_secs);
        let first = builder.add_request(vec![system, task], Vec::new(), start);
        let fork_point = builder.add_steps(first, workload.steps.saturating_sub(1));

        let subagents: Vec<usize> = (0..workload.branches)
            .map(|_| builder.add_subagent(fork_point))
            .collect();

        // Join: append the subagents' results to the agent's context.
        let results: Vec<PromptSegment> = (0..workload.branches.max(1))
            .map(|_| builder.next_segment())
            .collect();
        let pause = builder.rng.sample_delay(workload.tool_latency);
        let dependencies = std::iter::once(fork_point).chain(subagents).collect();
        let joined = builder.add_request(results, dependencies, pause);
        builder.add_steps(joined, workload.steps.saturating_sub(1));
    }

    trace
}

/// Appends one agent's requests to a trace.
struct AgentTraceBuilder<'a> {
    workload: &'a AgentWorkload,
    rng: &'a mut WorkloadRng,
    trace: &'a mut Vec<TraceRequest>,
    segment_seed: u64,
    num_segments: u64,
}

impl AgentTraceBuilder<'_> {
    fn next_segment(&mut self) -> PromptSegment {
        self.num_segments += 1;
        PromptSegment {
            id: mix(self.segment_seed, self.num_segments),
            tokens: self.rng.sample_length(self.workload.tool_result_tokens),
        }
    }

    fn add_request(
        &mut self,
        segments: Vec<PromptSegment>,
        dependencies: Vec<usize>,
        arrival_offset: Duration,
    ) -> usize {
        let output_tokens = self.rng.sample_length(self.workload.output_tokens);
        self.trace.push(build_request(
            self.trace,
            segments,
            dependencies,
            arrival_offset,
            output_tokens,
        ));
        self.trace.len() - 1
    }

    /// Appends sequential steps and returns the index of the last.
    fn add_steps(&mut self, parent: usize, steps: u32) -> usize {
        (0..steps).fold(parent, |last, _| {
            let segment = self.next_segment();
            let pause = self.rng.sample_delay(self.workload.tool_latency);
            self.add_request(vec![segment], vec![last], pause)
        })
    }

    /// Forks a subagent from `parent` and returns the index of its last step.
    fn add_subagent(&mut self, parent: usize) -> usize {
        let task = self.next_segment();
        let first = self.add_request(vec![task], vec![parent], Duration::from_millis(10));
        self.add_steps(first, self.workload.depth.saturating_sub(1))
    }
}

fn build_request(
    earlier: &[TraceRequest],
    segments: Vec<PromptSegment>,
    dependencies: Vec<usize>,
    arrival_offset: Duration,
    output_tokens: u32,
) -> TraceRequest {
    let base = dependencies
        .first()
        .and_then(|base| earlier.get(*base))
        .map_or(0, |base| base.prompt_tokens + base.output_tokens);
    let prompt_tokens = base + segments.iter().map(|segment| segment.tokens).sum::<u32>();
    TraceRequest {
        arrival_offset,
        prompt_tokens,
        output_tokens,
        segments,
        dependencies,
        ..TraceRequest::default()
    }
}

/// Counter-based pseudorandom number generator.
#[derive(Debug)]
struct WorkloadRng(u64);

impl WorkloadRng {
    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(1);
        mix(self.0, 0x5eed)
    }

    /// Samples uniformly from `[0, 1)`.
    fn next_f64(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1u64 << 53) as f64
    }

    fn next_bounded(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    fn exponential(&mut self, mean: f64) -> f64 {
        -mean * (1.0 - self.next_f64()).ln()
    }

    fn sample_delay(&mut self, mean: Duration) -> Duration {
        Duration::from_secs_f64(self.exponential(mean.as_secs_f64()))
    }

    /// Samples uniformly within 50% of `mean`, with a minimum of 1.
    fn sample_length(&mut self, mean: u32) -> u32 {
        (f64::from(mean) * (0.5 + self.next_f64())).round().max(1.0) as u32
    }
}
