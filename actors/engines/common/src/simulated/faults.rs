//! Fault injection for simulated engines.
//!
//! [`FaultyEngine`] checks a shared [`FaultSwitch`] on every step. One fault is active at a time.

use std::collections::{HashMap, HashSet};
use std::str::FromStr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};

use derive_more::Display;
use itertools::Itertools;
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use starling_ids::{BlockHash, TokenId};
use starling_kv::events::KvEvent;
use starling_protocol::load::EngineLoad;
use starling_protocol::model::Capabilities;
use starling_protocol::sampling::FinishReason;
use thiserror::Error;

use super::server::{ServerState, SimulatedServer};
use crate::{
    CacheInventory, DisaggPhase, Engine, EngineError, EngineIdentity, KvCache, SequenceDelta,
    SequenceError, SequenceId, SequenceRequest, StepOutput, SubmitError, UnavailableError, Waker,
};

/// Maximum factor of [`InjectedFault::Slow`].
pub const MAX_SLOWDOWN: f64 = 1_000.0;

/// Maximum length of [`InjectedFault::FixedOutput`].
pub const MAX_FIXED_OUTPUT_TOKENS: usize = 1_024;

/// A failure mode to inject into an engine.
#[derive(Debug, Clone, Default, Display, PartialEq, Serialize, Deserialize)]
pub enum InjectedFault {
    /// Normal operation.
    #[default]
    #[display("none")]
    None,
    /// The next step blocks until the fault is changed.
    #[display("hang")]
    Hang,
    /// The next step panics and clears the fault.
    #[display("crash")]
    Crash,
    /// Multiplies step time by a factor above 1 and at most [`MAX_SLOWDOWN`].
    #[display("slow={_0}")]
    Slow(f64),
    /// Rejects new sequences as if the queue were full.
    #[display("reject")]
    Reject,
    /// Drops KV removal events and corrupts the hashes in store events.
    #[display("wrong-events")]
    WrongEvents,
    /// Replaces every output with these 1 to [`MAX_FIXED_OUTPUT_TOKENS`] tokens, for example to
    /// split a character or stop string across tokens.
    #[display("output={}", _0.iter().format(","))]
    FixedOutput(Vec<TokenId>),
    /// Fails every sequence at its next token, as a server that is up but broken does.
    #[display("fail")]
    Fail,
    /// Keeps the running sequences without advancing them, as a paused server does.
    #[display("pause")]
    Pause,
    /// Finishes the running sequences, and then serves other weights as another model version.
    /// The default weights are 0. Unlike the other variants, this does not replace the active fault.
    #[display("weights={_0}")]
    Weights(u32),
    /// Panics instead of returning a token for a prompt of exactly this many tokens, not counting
    /// resumed output. The fault stays active.
    #[display("poison={_0}")]
    Poison(usize),
}

/// An invalid fault specification.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("invalid fault {0:?}; expected {syntax}", syntax = InjectedFault::syntax())]
pub struct ParseFaultError(String);

impl FromStr for InjectedFault {
    type Err = ParseFaultError;

    fn from_str(text: &str) -> Result<Self, ParseFaultError> {
        let invalid = || ParseFaultError(text.to_owned());
        let fault = match text.split_once('=') {
            // The documentation of 0.2.0 shows both spellings.
            Some(("output" | "say", ids)) => {
                let tokens = ids.split(',').map(|id| id.trim().parse::<TokenId>());
                Self::FixedOutput(tokens.try_collect().map_err(|_| invalid())?)
            }
            Some(("slow", factor)) => Self::Slow(factor.parse().map_err(|_| invalid())?),
            Some(("poison", length)) => Self::Poison(length.parse().map_err(|_| invalid())?),
            Some(("weights", number)) => Self::Weights(number.parse().map_err(|_| invalid())?),
            _ => match text {
                "none" => Self::None,
                "hang" => Self::Hang,
                "crash" => Self::Crash,
                "fail" => Self::Fail,
                "pause" => Self::Pause,
                "reject" => Self::Reject,
                "wrong-events" => Self::WrongEvents,
                _ => return Err(invalid()),
            },
        };
        fault.validated().ok_or_else(invalid)
    }
}

impl InjectedFault {
    /// Describes the text that parses to a fault.
    pub fn syntax() -> String {
        format!(
            "none, hang, crash, fail, pause, poison=LENGTH, slow=FACTOR (above 1, at most {MAX_SLOWDOWN}), reject, weights=NUMBER, wrong-events or output=ID,ID (1 to {MAX_FIXED_OUTPUT_TOKENS} token IDs)"
        )
    }

    /// Returns `None` if a parameter is out of range.
    pub fn validated(self) -> Option<Self> {
        match self {
            // NaN fails both comparisons.
            Self::Slow(factor) if !(factor > 1.0 && factor <= MAX_SLOWDOWN) => None,
            Self::FixedOutput(tokens) if !(1..=MAX_FIXED_OUTPUT_TOKENS).contains(&tokens.len()) => {
                None
            }
            valid => Some(valid),
        }
    }
}

/// Shared handle to an engine's injected fault. The fault persists across engine restarts.
#[derive(Debug, Clone, Default)]
pub struct FaultSwitch {
    fault: Arc<Mutex<InjectedFault>>,
    changed: Arc<Condvar>,
    weights: Arc<AtomicU32>,
    server: Arc<OnceLock<(Arc<SimulatedServer>, u16)>>,
}

impl FaultSwitch {
    /// Makes the engine a rank of `server`. Must precede the engine's start.
    pub fn attach(&self, server: Arc<SimulatedServer>, rank: u16) {
        self.server.get_or_init(|| (server, rank));
    }

    /// Sets the fault and returns the previous one.
    pub fn set(&self, fault: InjectedFault) -> InjectedFault {
        if let InjectedFault::Weights(weights) = fault {
            return InjectedFault::Weights(self.weights.swap(weights, Ordering::Relaxed));
        }

        let previous = std::mem::replace(&mut *self.fault.lock(), fault);
        self.changed.notify_all();
        previous
    }

    /// Returns the active fault.
    pub fn current(&self) -> InjectedFault {
        self.fault.lock().clone()
    }

    /// Returns the fault for the next step, blocking while it is `Hang`.
    fn for_step(&self) -> InjectedFault {
        let mut fault = self.fault.lock();
        while *fault == InjectedFault::Hang {
            self.changed.wait(&mut fault);
        }
        let current = fault.clone();
        if current == InjectedFault::Crash {
            *fault = InjectedFault::None;
        }
        current
    }
}

/// An engine wrapper that injects the fault selected by a [`FaultSwitch`].
#[derive(derive_more::Debug)]
#[debug("FaultyEngine({})", switch.current())]
pub struct FaultyEngine {
    inner: Box<dyn Engine>,
    switch: FaultSwitch,
    weights: u32,
    server_state: Option<ServerState>,
    /// Replaces the capabilities of `inner`.
    reloaded: Option<Capabilities>,
    /// Number of `FixedOutput` tokens that each sequence has emitted so far.
    emitted: HashMap<SequenceId, usize>,
    /// The sequences that match a `Poison` fault.
    poisoned: HashSet<SequenceId>,
    /// Whether one of them has run. The next step panics, so that the prefill takes its time.
    has_run_poison: bool,
}

impl FaultyEngine {
    /// Wraps `inner`.
    pub fn new(inner: Box<dyn Engine>, switch: FaultSwitch) -> Self {
        let mut engine = Self {
            inner,
            switch,
            weights: 0,
            server_state: None,
            reloaded: None,
            emitted: HashMap::new(),
            poisoned: HashSet::new(),
            has_run_poison: false,
        };
        engine.reload_if_idle();
        engine
    }

    fn pending_weights(&self) -> Option<u32> {
        Some(self.switch.weights.load(Ordering::Relaxed)).filter(|wanted| *wanted != self.weights)
    }

    fn reload_if_idle(&mut self) {
        let Some(weights) = self.pending_weights() else {
            return;
        };
        let load = self.inner.load();
        if load.running + load.waiting > 0 {
            return;
        }

        self.weights = weights;
        self.apply_weights();
    }

    fn apply_weights(&mut self) {
        let state = self.server_state.clone().unwrap_or_default();
        let weights = state.weights.unwrap_or(self.weights);
        self.inner.set_simulated_weights(weights, &state.adapters);

        let capabilities = self.reloaded.insert(self.inner.capabilities().clone());
        let card = &mut capabilities.card;
        card.weights = state.tag;
        if weights != 0 {
            card.checkpoint = format!("weights-{weights}");
            card.hash_seed = card.hash_seed.scoped(None, Some(&card.checkpoint));
        }
    }

    /// Applies the server's state, and returns the engine's identity if that state has changed.
    fn follow_server(&mut self) -> Option<EngineIdentity> {
        let (server, rank) = self.switch.server.get()?.clone();
        let state = server.state.lock();
        let is_member = server.ranks.lock().contains_key(&rank);
        assert!(is_member, "injected crash: another rank has restarted");
        if self.server_state.as_ref() == Some(&*state) {
            return None;
        }

        self.server_state = Some(state.clone());
        self.apply_weights();
        Some(server.identity(&state))
    }

    fn interruption(&self) -> Option<UnavailableError> {
        match &self.server_state {
            Some(state) if state.is_asleep => Some(UnavailableError::Asleep),
            Some(state) if state.is_paused => Some(UnavailableError::Paused),
            _ if self.switch.current() == InjectedFault::Pause => Some(UnavailableError::Paused),
            _ => self.pending_weights().map(|_| UnavailableError::Updating),
        }
    }

    /// Replaces sampled tokens with `tokens` and finishes sequences that have emitted all of them.
    fn override_output(&mut self, tokens: &[TokenId], deltas: &mut [SequenceDelta]) {
        for delta in deltas {
            let emitted = self.emitted.entry(delta.id).or_default();
            let remaining = tokens.get(*emitted..).unwrap_or_default();
            delta.tokens.truncate(remaining.len());
            for (sampled, id) in delta.tokens.iter_mut().zip(remaining) {
                sampled.id = *id;
                sampled.top.clear();
            }
            *emitted += delta.tokens.len();
            let complete = *emitted >= tokens.len();
            if complete && delta.finish.is_none() {
                delta.finish = Some(FinishReason::Length);
                self.inner.cancel(delta.id);
            }
            if delta.finish.is_some() {
                self.emitted.remove(&delta.id);
            }
        }
    }

    fn fail_sequences(&mut self, output: &mut StepOutput) {
        for delta in &mut output.deltas {
            self.inner.cancel(delta.id);
            delta.tokens.clear();
            delta.finish = Some(FinishReason::Error);
            let error = SequenceError::Unavailable("injected failure".to_owned());
            output.errors.insert(delta.id, error);
        }
    }

    fn apply_submit_fault(
        &mut self,
        mut request: SequenceRequest,
    ) -> Result<SequenceRequest, SubmitError> {
        if let Some(reason) = self.interruption() {
            return Err(SubmitError::Interrupted(reason.to_string()));
        }

        match self.switch.current() {
            InjectedFault::Reject => {
                let waiting = self.inner.load().waiting as usize;
                let limit = waiting;
                return Err(SubmitError::QueueFull { waiting, limit });
            }
            // A grammar could end the sequence before the fixed output is complete.
            InjectedFault::FixedOutput(_) => request.structured_output = None,
            InjectedFault::Poison(length)
                if request
                    .prompt
                    .len()
                    .checked_sub(request.resumed_tokens as usize)
                    == Some(length) =>
            {
                self.poisoned.insert(request.id);
            }
            _ => {}
        }
        Ok(request)
    }

    fn apply_event_fault(&self, events: Vec<KvEvent>) -> Vec<KvEvent> {
        if self.switch.current() == InjectedFault::WrongEvents {
            events.into_iter().filter_map(corrupt_event).collect()
        } else {
            events
        }
    }
}

fn corrupt_event(event: KvEvent) -> Option<KvEvent> {
    match event {
        KvEvent::Stored { parent, blocks } => {
            let blocks = blocks.iter().map(|hash| BlockHash(hash.0 ^ 1)).collect();
            Some(KvEvent::Stored { parent, blocks })
        }
        KvEvent::Removed { .. } => None,
        other => Some(other),
    }
}

impl Engine for FaultyEngine {
    fn capabilities(&self) -> &Capabilities {
        self.reloaded.as_ref().unwrap_or(self.inner.capabilities())
    }

    fn submit(&mut self, request: SequenceRequest) -> Result<(), SubmitError> {
        let request = self.apply_submit_fault(request)?;
        self.inner.submit(request)
    }

    fn submit_phase(
        &mut self,
        request: SequenceRequest,
        phase: DisaggPhase,
    ) -> Result<(), SubmitError> {
        let request = self.apply_submit_fault(request)?;
        self.inner.submit_phase(request, phase)
    }

    fn cancel(&mut self, id: SequenceId) -> bool {
        self.emitted.remove(&id);
        self.poisoned.remove(&id);
        self.inner.cancel(id)
    }

    fn step(&mut self) -> Result<StepOutput, EngineError> {
        let fault = self.switch.for_step();
        assert!(
            fault != InjectedFault::Crash && !self.has_run_poison,
            "injected crash"
        );

        let identity = self.follow_server();
        if let Some(UnavailableError::Paused | UnavailableError::Asleep) = self.interruption() {
            return Ok(StepOutput {
                idle: true,
                identity,
                ..StepOutput::default()
            });
        }

        self.reload_if_idle();
        let mut output = self.inner.step()?;
        output.identity = output.identity.or(identity);
        output.events = self.apply_event_fault(output.events);
        let is_poisoned = |delta: &SequenceDelta| self.poisoned.contains(&delta.id);
        if output.deltas.iter().any(is_poisoned) {
            self.has_run_poison = true;
            output.deltas.clear();
        }
        if fault == InjectedFault::Fail {
            self.fail_sequences(&mut output);
        }
        if let InjectedFault::Slow(factor) = fault {
            output.simulated_time = output.simulated_time.mul_f64(factor);
        }
        match &fault {
            InjectedFault::FixedOutput(tokens) => self.override_output(tokens, &mut output.deltas),
            _ => self.emitted.clear(),
        }
        Ok(output)
    }

    fn load(&self) -> EngineLoad {
        self.inner.load()
    }

    fn check_available(&self) -> Result<(), UnavailableError> {
        match self.interruption() {
            Some(reason) => Err(reason),
            None => self.inner.check_available(),
        }
    }

    fn set_waker(&mut self, waker: Waker) {
        if let Some((server, rank)) = self.switch.server.get() {
            server.add_rank(*rank, waker.clone());
        }
        self.inner.set_waker(waker);
    }

    fn list_bucket(&self, bucket: usize) -> CacheInventory {
        self.inner.list_bucket(bucket)
    }

    fn take_events(&mut self) -> Vec<KvEvent> {
        let events = self.inner.take_events();
        self.apply_event_fault(events)
    }

    fn kv(&mut self) -> Option<&mut dyn KvCache> {
        self.inner.kv()
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::ModelId;
    use starling_protocol::sampling::{SamplingParams, StopParams};

    use super::*;
    use crate::model::{LoadedModel, ModelOptions};
    use crate::simulated::SimulatedModel;

    fn faulty_engine() -> (FaultyEngine, FaultSwitch, SimulatedModel) {
        let served_name = Some(ModelId::new("faulty").expect("valid model name"));
        let options = ModelOptions {
            overrides: Default::default(),
            served_name,
            ..super::super::tests::options()
        };
        let model = SimulatedModel::load(&options).expect("model should load");
        let switch = FaultSwitch::default();
        (
            FaultyEngine::new(model.create_engine(), switch.clone()),
            switch,
            model,
        )
    }

    fn request(model: &SimulatedModel) -> SequenceRequest {
        SequenceRequest {
            id: SequenceId(1),
            prompt: (0..64).map(|index| 40 + index % 50).collect(),
            resumed_tokens: 0,
            adapter: None,
            hash_seed: model.card().hash_seed,
            sampling: SamplingParams::greedy(),
            stop: StopParams {
                max_tokens: 4,
                min_tokens: 0,
                token_ids: Vec::new(),
                ignore_eos: true,
            },
            logprobs: None,
            priority: 0,
            structured_output: None,
            codec: Default::default(),
            media: Vec::new(),
            trace_parent: None,
        }
    }

    #[test]
    fn display_and_parse_round_trip() {
        let fixed_output = InjectedFault::FixedOutput(vec![7, 8, 9]);
        let all = [
            InjectedFault::None,
            InjectedFault::Hang,
            InjectedFault::Crash,
            InjectedFault::Slow(2.5),
            InjectedFault::Reject,
            InjectedFault::WrongEvents,
            InjectedFault::Weights(3),
            InjectedFault::Poison(64),
            fixed_output,
        ];
        for fault in all {
            assert_eq!(fault.to_string().parse(), Ok(fault));
        }

        for text in [
            "",
            "slow",
            "slow=",
            "slow=1",
            "slow=NaN",
            "slow=1001",
            "slow=-3",
            "Hang",
            "explode",
            "output=",
            "output=1,x",
        ] {
            let error = text.parse::<InjectedFault>().expect_err(text);
            assert!(error.to_string().contains("expected none, hang"), "{error}");
        }

        assert_eq!(
            (
                InjectedFault::Slow(f64::INFINITY).validated(),
                InjectedFault::Hang.validated()
            ),
            (None, Some(InjectedFault::Hang))
        );
    }

    #[test]
    fn slow_scales_step_time_and_reject_fails_submit() {
        let (mut engine, _, model) = faulty_engine();
        engine.submit(request(&model)).expect("accepted");
        let baseline = engine.step().expect("step should succeed").simulated_time;

        let (mut engine, switch, model) = faulty_engine();
        switch.set(InjectedFault::Slow(3.0));
        engine.submit(request(&model)).expect("accepted");
        assert_eq!(
            engine.step().expect("step should succeed").simulated_time,
            baseline.mul_f64(3.0)
        );
        assert_eq!(switch.set(InjectedFault::Reject), InjectedFault::Slow(3.0));
        assert!(matches!(
            engine.submit(request(&model)),
            Err(SubmitError::QueueFull { .. })
        ));
        assert!(matches!(
            engine.submit_phase(request(&model), DisaggPhase::Prefill),
            Err(SubmitError::QueueFull { .. })
        ));
    }

    #[test]
    fn fixed_output_replaces_sampled_tokens() {
        let (mut engine, switch, model) = faulty_engine();
        assert_eq!(
            "say=5".parse::<InjectedFault>().ok(),
            Some(InjectedFault::FixedOutput(vec![5]))
        );

        switch.set("output=201, 5,5".parse().expect("valid fault spec"));
        for id in [1, 2] {
            let stop = StopParams {
                max_tokens: 40,
                ..request(&model).stop
            };
            engine
                .submit(SequenceRequest {
                    id: SequenceId(id),
                    stop,
                    ..request(&model)
                })
                .expect("accepted");
        }

        let mut emitted = HashMap::<u64, Vec<TokenId>>::new();
        let mut finished = 0;
        loop {
            let output = engine.step().expect("step should succeed");
            for delta in output.deltas {
                emitted
                    .entry(delta.id.0)
                    .or_default()
                    .extend(delta.tokens.iter().map(|token| token.id));
                finished += usize::from(delta.finish == Some(FinishReason::Length));
            }
            if output.idle {
                break;
            }
        }

        assert_eq!(
            (finished, &emitted[&1], &emitted[&2]),
            (2, &vec![201, 5, 5], &vec![201, 5, 5])
        );
        assert!(engine.emitted.is_empty() && engine.load().running == 0);
    }

    #[test]
    fn wrong_events_diverge_from_inventory() {
        let (mut engine, switch, model) = faulty_engine();
        switch.set(InjectedFault::WrongEvents);
        engine.submit(request(&model)).expect("accepted");

        let mut events = Vec::new();
        while !engine
            .step()
            .map(|output| {
                events.extend(output.events);
                output.idle
            })
            .expect("step should succeed")
        {}

        let cached: Vec<BlockHash> = engine
            .inventory()
            .into_iter()
            .map(|(_, hash)| hash)
            .collect();
        let stored = events.iter().filter_map(|event| match event {
            KvEvent::Stored { blocks, .. } => Some(blocks.clone()),
            _ => None,
        });
        let stored: Vec<BlockHash> = stored.flatten().collect();
        assert!(
            !cached.is_empty()
                && !stored.is_empty()
                && stored.iter().all(|hash| !cached.contains(hash))
        );
    }

    #[test]
    fn poison_crashes_the_engine_only_for_a_prompt_of_its_length() {
        for (length, resumed_tokens, should_crash) in
            [(64, 0, true), (63, 0, false), (64, 1, false)]
        {
            let (mut engine, switch, model) = faulty_engine();
            switch.set(InjectedFault::Poison(length));
            let request = SequenceRequest {
                resumed_tokens,
                ..request(&model)
            };
            engine.submit(request).expect("accepted");

            let run = || while !engine.step().expect("step should succeed").idle {};
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(run));

            assert_eq!(result.is_err(), should_crash, "{length}, {resumed_tokens}");
            assert_eq!(switch.current(), InjectedFault::Poison(length));
        }
    }

    #[test]
    fn crash_fires_once_and_hang_ends_when_cleared() {
        let (mut engine, switch, model) = faulty_engine();
        switch.set(InjectedFault::Crash);
        let crashed =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(engine.step())));
        assert!(crashed.is_err() && switch.current() == InjectedFault::None);
        engine.submit(request(&model)).expect("accepted");
        switch.set(InjectedFault::Hang);
        let stepping = std::thread::spawn(move || engine.step().map(|output| output.idle));
        assert_eq!(switch.current(), InjectedFault::Hang);
        switch.set(InjectedFault::None);
        assert!(!stepping.join().expect("step returns").expect("steps"));
    }
}
