//! Measures an engine's speed with prompts of random tokens.
//!
//! Routers compare prefill time with transfer time to decide whether to disaggregate. A wrong guess
//! could persist, because it withholds from one role the prompts that would correct it.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::transport::stream::Context;
use starling_engine::StepMeasurement;
use starling_ids::RequestId;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::probe::ProbeKind;
use tokio::time::{Instant, timeout};

use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::command::EngineCommand;
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::engine_handle::request::RequestOutput;

const TIMEOUT: Duration = Duration::from_secs(30);
const MIN_PROMPT_TOKENS: u32 = 64;
const MAX_PROMPT_TOKENS: u32 = 4_096;
/// Prompts grow until one takes this long, which hides the fixed cost of a request.
const SUFFICIENT_PREFILL_TIME: Duration = Duration::from_millis(100);
/// Contention can only slow a prompt down, so the fastest of this many counts.
const NUM_TRIALS: usize = 3;
/// An idle engine is measured again if it has computed little for this long.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

/// Returns whether routing depends on this worker's rates before it has served anything.
pub(crate) fn is_needed(worker: &WorkerContext) -> bool {
    worker.role() != WorkerRole::Both
}

/// Replaces the engine's rate estimates with new measurements.
pub(crate) async fn calibrate(worker: &WorkerContext, engine: &EngineHandle) {
    match timeout(TIMEOUT, measure(worker, engine)).await {
        Ok(Some(steps)) => drop(engine.mailbox.try_send(EngineCommand::Calibrate(steps))),
        _ => {
            tracing::warn!(worker = %worker.id, "failed to measure the engine's speed; routers learn it from requests instead")
        }
    }
}

/// Calibrates whenever the estimates have gone unused.
pub(crate) async fn refresh_periodically(worker: Arc<WorkerContext>, engine: Arc<EngineHandle>) {
    let num_prefilled = || engine.load.borrow().load.tokens_prefilled;
    loop {
        let before = num_prefilled();
        tokio::time::sleep(REFRESH_INTERVAL).await;

        let is_unused = num_prefilled().saturating_sub(before) < MAX_PROMPT_TOKENS.into();
        if is_unused
            && is_needed(&worker)
            && worker.num_in_flight() == 0
            && worker.state().is_engine_available()
        {
            calibrate(&worker, &engine).await;
        }
    }
}

async fn measure(worker: &WorkerContext, engine: &EngineHandle) -> Option<Vec<StepMeasurement>> {
    let max_tokens = MAX_PROMPT_TOKENS.min(worker.model.card().context_length / 2);
    let mut num_tokens = MIN_PROMPT_TOKENS.min(max_tokens);

    let mut steps = Vec::new();
    loop {
        let mut trials = Vec::new();
        for _ in 0..NUM_TRIALS {
            let trial = run_prompt(worker, engine, num_tokens).await?;
            trials.push((trial.first()?.duration, trial));
        }
        let (prefill_time, measured) = trials.into_iter().min_by_key(|(time, _)| *time)?;
        steps.extend(measured);

        num_tokens *= 4;
        if prefill_time >= SUFFICIENT_PREFILL_TIME || num_tokens > max_tokens {
            // The step time model subtracts the decode time from that of a prefill.
            steps.sort_by_key(|step| step.prefill_tokens);
            return Some(steps);
        }
    }
}

/// Returns the prefill of a new prompt, followed by its decode steps.
async fn run_prompt(
    worker: &WorkerContext,
    engine: &EngineHandle,
    num_tokens: u32,
) -> Option<Vec<StepMeasurement>> {
    let capabilities = worker.state().capabilities()?.clone();
    let card = &capabilities.card;
    let seed = rand::random();
    let spec = ProbeKind::Speed { num_tokens, seed }.build(card);

    let context = Context::new(RequestId::default(), TIMEOUT);
    let (request, mut outputs) = engine.new_request(spec, card.hash_seed, context);
    let mut last_output = Instant::now();
    engine.submit(request, Vec::new()).ok()?;

    let mut steps = Vec::new();
    loop {
        match outputs.recv().await? {
            RequestOutput::Admitted(_) => {}
            RequestOutput::Frame(frame) if frame.tokens.is_empty() => {}
            RequestOutput::Frame(_) => steps.push(StepMeasurement {
                duration: std::mem::replace(&mut last_output, Instant::now()).elapsed(),
                prefill_tokens: if steps.is_empty() {
                    num_tokens.into()
                } else {
                    0
                },
                sampled_tokens: 1,
            }),
            RequestOutput::End => return Some(steps),
            _ => return None,
        }
    }
}
