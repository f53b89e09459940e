//! The state that a server's tasks share.

use std::time::Duration;

use parking_lot::Mutex;
use starling_engine::simulated::SimulatedModel;
use starling_engine::{LoadedModel, ModelOptions, StepOutput};
use tokenizers::Tokenizer;
use tokio::sync::{Notify, RwLock, mpsc, oneshot};

use crate::control::{Command, Outcome};
use crate::options::{Fault, ServerOptions};
use crate::rank::Rank;
use crate::request::{ReceivedRequest, Request};
use crate::weights::Weights;

/// Gives 256 blocks, which a few prompts fill.
const KV_BYTES: usize = 16 << 20;

type Call = (Command, oneshot::Sender<Outcome>);

pub(crate) struct Shared {
    pub(crate) options: ServerOptions,
    pub(crate) tokenizer: Tokenizer,
    pub(crate) state: Mutex<State>,
    /// Read during a step, and written while the weights change.
    pub(crate) steps: RwLock<()>,
    /// By rank.
    pub(crate) wakeups: Vec<Notify>,
    commands: mpsc::UnboundedSender<Call>,
    /// Taken by the task that runs the commands.
    pub(crate) pending_commands: Mutex<Option<mpsc::UnboundedReceiver<Call>>>,
}

pub(crate) struct State {
    pub(crate) ranks: Vec<Rank>,
    pub(crate) weights: Weights,
    pub(crate) is_paused: bool,
    pub(crate) fault: Fault,
    pub(crate) is_unhealthy: bool,
    pub(crate) omits_cached_tokens: bool,
    pub(crate) num_health_checks: usize,
    pub(crate) requests: Vec<ReceivedRequest>,
}

impl Shared {
    pub(crate) fn new(options: ServerOptions) -> Self {
        let model_options = ModelOptions {
            path: None,
            overrides: Default::default(),
            served_name: None,
            kv_bytes: KV_BYTES,
            max_num_seqs: options.max_num_seqs,
            max_waiting: u32::MAX,
            max_num_batched_tokens: 512,
            identity: Default::default(),
        };
        let model = SimulatedModel::with_timing(&model_options, options.timing).unwrap();

        let ranks = (0..options.num_ranks).map(|rank| Rank::new(&model, &options, rank));
        let mut state = State {
            ranks: ranks.collect(),
            weights: Weights::new(&options.model),
            is_paused: false,
            fault: Fault::None,
            is_unhealthy: false,
            omits_cached_tokens: false,
            num_health_checks: 0,
            requests: Vec::new(),
        };
        state.apply_weights();

        let (commands, pending_commands) = mpsc::unbounded_channel();
        Self {
            tokenizer: tokenizers::from_str(&model.bundle().tokenizer_json).unwrap(),
            state: Mutex::new(state),
            steps: RwLock::default(),
            wakeups: (0..options.num_ranks).map(|_| Notify::new()).collect(),
            commands,
            pending_commands: Mutex::new(Some(pending_commands)),
            options,
        }
    }

    /// Queues a command, which runs even if its caller goes away.
    pub(crate) fn submit(&self, command: Command) -> oneshot::Receiver<Outcome> {
        let (reply, outcome) = oneshot::channel();
        self.commands.send((command, reply)).ok();
        outcome
    }

    pub(crate) fn wake_all(&self) {
        self.wakeups.iter().for_each(Notify::notify_one);
    }
}

impl State {
    /// Returns the output of a rank's next step and its duration, or `None` if it has no work.
    pub(crate) fn start_step(&mut self, rank: usize) -> Option<(StepOutput, Duration)> {
        let slowdown = match self.fault {
            Fault::Hang => return None,
            Fault::Slow(factor) => factor,
            _ => 1.0,
        };

        if self.fault == Fault::AbortRequests {
            let has_output =
                |request: &Request| request.tokens.len() > request.sequence.prompt.len();
            self.ranks[rank].abort_requests(has_output);
        }

        let output = self.ranks[rank].start_step(&self.weights, self.is_paused)?;
        let duration = output.simulated_time.mul_f64(slowdown);
        Some((output, duration))
    }

    pub(crate) fn apply_weights(&mut self) {
        for rank in &mut self.ranks {
            rank.set_weights(&self.weights);
        }
    }
}
