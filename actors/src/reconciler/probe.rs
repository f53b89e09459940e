//! Tests new weights and adapters with fixed prompts. Engines load a tensor that is not finite,
//! and skip one whose name they do not know, without an error.

use std::time::Duration;

use starling_cluster::transport::stream::{Context, RpcError};
use starling_engine::interface::control::ControlError::{self, Rejected, Unavailable};
use starling_ids::RequestId;
use starling_protocol::adapters::split_versioned;
use starling_protocol::probe::ProbeKind;
use starling_protocol::sampling::SampledToken;
use starling_protocol::weights::ProbeOutput;
use tokio::time::timeout;

use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::request::RequestOutput;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Prompts to try before an adapter is rejected as having no effect. One is not enough: in an MoE
/// model, its tokens may be routed to none of the adapted experts.
const ADAPTER_PROMPTS: u32 = 4;
/// Logprobs that are closer than this differ only by rounding.
const MIN_ADAPTER_EFFECT: f32 = 1e-5;

/// Checks that the worker's engine generates with finite logprobs.
pub(super) async fn check_weights(worker: &WorkerContext) -> Result<ProbeOutput, ControlError> {
    if !can_probe(worker) {
        return Ok(ProbeOutput::default());
    }

    let tokens = generate(worker, 0, None).await?;
    let round = |token: &SampledToken| (token.id, (token.logprob.unwrap_or(0.0) * 1e3) as i32);
    Ok(ProbeOutput(tokens.iter().map(round).collect()))
}

/// Checks that the loaded adapter `NAME@DIGEST` has finite logprobs, and changes the output.
pub(super) async fn check_adapter(worker: &WorkerContext, name: &str) -> Result<(), ControlError> {
    if !can_probe(worker) {
        return Ok(());
    }

    for prompt_index in 0..ADAPTER_PROMPTS {
        let run = |adapter| generate(worker, prompt_index, adapter);
        let (base, adapted) = tokio::join!(run(None), run(Some(name)));
        let base = base.map_err(|error| Unavailable(error.to_string()))?;
        if !std::iter::zip(&base, &adapted?).all(|(base, adapted)| is_same(base, adapted)) {
            return Ok(());
        }
    }

    Err(Rejected(
        "the adapter does not change the model's output; check that it is trained, and that its tensors are named as in this model".to_owned(),
    ))
}

fn can_probe(worker: &WorkerContext) -> bool {
    worker.model.card().processing.has_tokenizer() && !worker.is_single_phase()
}

fn is_same(left: &SampledToken, right: &SampledToken) -> bool {
    let mut logprobs = left.logprob.zip(right.logprob).into_iter();
    left.id == right.id && logprobs.all(|(left, right)| (left - right).abs() < MIN_ADAPTER_EFFECT)
}

async fn generate(
    worker: &WorkerContext,
    prompt_index: u32,
    adapter: Option<&str>,
) -> Result<Vec<SampledToken>, ControlError> {
    let generated = timeout(TIMEOUT, run_prompt(worker, prompt_index, adapter)).await;
    let generated = generated.unwrap_or_else(|_| Err(format!("no output within {TIMEOUT:?}")));
    let tokens =
        generated.map_err(|error| Unavailable(format!("a test prompt failed: {error}")))?;

    let is_finite = |token: &SampledToken| token.logprob.is_some_and(f32::is_finite);
    if tokens.is_empty() || !tokens.iter().all(is_finite) {
        return Err(Rejected(
            "a test prompt has logprobs that are missing or not finite".to_owned(),
        ));
    }
    Ok(tokens)
}

async fn run_prompt(
    worker: &WorkerContext,
    prompt_index: u32,
    adapter: Option<&str>,
) -> Result<Vec<SampledToken>, String> {
    let state = worker.state();
    let running = worker.engine_handle.get().zip(state.capabilities());
    let (engine, capabilities) = running.ok_or("the engine is down")?;
    let card = &capabilities.card;

    let mut spec = ProbeKind::Weights {
        index: prompt_index,
    }
    .build(card);
    spec.adapter = adapter.map(str::to_owned);
    spec.adapter_digest = adapter
        .and_then(split_versioned)
        .map(|(_, digest)| digest.to_owned());

    let seed = spec.hash_seed(card.hash_seed);
    let context = Context::new(RequestId::default(), TIMEOUT);
    let (request, mut outputs) = engine.new_request(spec, seed, context);
    engine
        .submit(request, Vec::new())
        .map_err(|error| RpcError::from(error).message)?;

    let mut tokens = Vec::new();
    loop {
        match outputs.recv().await {
            Some(RequestOutput::Admitted(_)) => {}
            Some(RequestOutput::Frame(frame)) => tokens.extend(frame.tokens),
            Some(RequestOutput::End) => return Ok(tokens),
            Some(RequestOutput::Fail(error)) => return Err(error.message),
            _ => return Err("the engine went down".to_owned()),
        }
    }
}
