//! Sends the paired probes that outlier detection asks for.
//!
//! Probes go straight to the workers, so ejections, taints and the router's queue do not apply.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join;
use starling_cluster::transport::stream::{Context, RpcErrorKind, StreamError};
use starling_ids::{RequestId, TokenId, WorkerId};
use starling_metrics::Metric;
use starling_protocol::codec::Codec;
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateSpec, WorkerMessage, WorkerRequest};
use starling_protocol::model::{ModelCard, ModelVersion};
use starling_protocol::pass_through::{EngineApi, PassThroughRequest, ProcessingMode};
use starling_protocol::sampling::{SamplingParams, StopParams};
use tokio::time::{Instant, timeout_at};

use crate::catalog::cache::CatalogCache;
use crate::catalog::snapshot::CatalogWorker;
use crate::router::workers::outliers::{Probe, ProbeOutcome};

const MAX_TOKENS: u32 = 16;
/// Extra time allowed for the first token, so that a slow prefill does not count as a stall.
const FIRST_TOKEN_GRACE: Duration = Duration::from_secs(8);
/// A request that takes longer without stalling is inconclusive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the outcomes on the suspect and on the peer.
pub(super) async fn send_pair(cache: &Arc<CatalogCache>, probe: &Probe) -> [ProbeOutcome; 2] {
    let catalog = cache.catalog();
    // A single-phase engine cannot answer on its own.
    let find = |id: &WorkerId| {
        let mut workers = catalog.workers();
        workers.find(|(_, worker)| worker.id == *id && !worker.status().is_single_phase)
    };
    let pair = find(&probe.suspect).zip(find(&probe.peer));

    let mut outcomes = [ProbeOutcome::Inconclusive; 2];
    if let Some(((card, suspect), (_, peer))) = pair {
        for payload in build_payloads(card.processing) {
            let spec = build_spec(card, suspect, probe.adapter.as_deref(), payload);
            let on_suspect = send(cache, suspect, &spec, probe.stall_timeout);
            let on_peer = send(cache, peer, &spec, probe.stall_timeout);
            outcomes = Box::pin(join(on_suspect, on_peer)).await.into();

            // If the peer fails, the model may not serve this API.
            if outcomes[1] != ProbeOutcome::Failed {
                break;
            }
        }
    }

    tracing::debug!(suspect = %probe.suspect, peer = %probe.peer, ?outcomes, "probed a worker");
    count_pairs(outcomes, 1);
    outcomes
}

/// Exports the counter before the first probe, which a healthy fleet may never need.
pub(super) fn register_metrics() {
    count_pairs([ProbeOutcome::Completed(0); 2], 0);
}

fn count_pairs(outcomes: [ProbeOutcome; 2], count: u64) {
    for (target, outcome) in ["suspect", "peer"].into_iter().zip(outcomes) {
        let outcome: &'static str = outcome.into();
        metrics::counter!(Metric::RouterProbes.name(), "target" => target, "outcome" => outcome)
            .increment(count);
    }
}

/// Returns a request for each API that the model may serve. `None` stands for a tokenized prompt.
fn build_payloads(mode: ProcessingMode) -> Vec<Option<Arc<PassThroughRequest>>> {
    let build = |api: EngineApi, fields: &str| {
        let body = if api.is_generation() {
            format!(r#"{{{fields},"temperature":0,"max_tokens":{MAX_TOKENS}}}"#)
        } else {
            format!("{{{fields}}}")
        };
        Some(Arc::new(PassThroughRequest {
            api,
            body: Bytes::from(body),
            extensions: Vec::new(),
            estimated_prompt_tokens: MAX_TOKENS,
            has_media: false,
            shape: Default::default(),
        }))
    };

    let messages = r#""messages":[{"role":"user","content":"Repeat: Starling probe"}]"#;
    match mode {
        ProcessingMode::Gateway | ProcessingMode::Auto => vec![None],
        ProcessingMode::Engine => vec![
            build(EngineApi::Chat, messages),
            build(EngineApi::Completions, r#""prompt":"Starling probe""#),
        ],
        ProcessingMode::Pooling => vec![
            build(EngineApi::Embeddings, r#""input":"Starling probe""#),
            build(
                EngineApi::Rerank,
                r#""query":"Starling probe","documents":["a"]"#,
            ),
            build(EngineApi::Classify, r#""input":"Starling probe""#),
        ],
    }
}

fn build_spec(
    card: &ModelCard,
    suspect: &CatalogWorker,
    adapter: Option<&str>,
    pass_through: Option<Arc<PassThroughRequest>>,
) -> GenerateSpec {
    let adapter = suspect
        .status()
        .advertised_adapters()
        .find(|(name, _)| Some(*name) == adapter);
    let prompt = match pass_through {
        Some(_) => Vec::new(),
        None => build_prompt(card.vocab_size),
    };

    GenerateSpec {
        model: card.id.clone(),
        prompt,
        choices: 1,
        sampling: SamplingParams {
            is_seed_generated: true,
            ..SamplingParams::greedy()
        },
        stop: StopParams {
            max_tokens: MAX_TOKENS,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos: false,
        },
        logprobs: None,
        cache_salt: None,
        adapter: adapter.map(|(name, _)| name.to_owned()),
        adapter_digest: adapter.map(|(_, digest)| digest.to_owned()),
        partial_outputs: Vec::new(),
        structured_output: None,
        version: Some(ModelVersion::from_card(card)),
        codec: pass_through.map_or(Codec::Gateway, Codec::PassThrough),
        media: Vec::new(),
    }
}

/// Routers have no tokenizer. A model continues a repeating pattern alike on any hardware, and a
/// random one makes the pairs independent.
fn build_prompt(vocab_size: u32) -> Vec<TokenId> {
    let letter = |random: u8| TokenId::from(b'a' + random % 26) % vocab_size.max(1);
    rand::random::<[u8; 4]>().map(letter).repeat(3)
}

async fn send(
    cache: &CatalogCache,
    worker: &CatalogWorker,
    spec: &GenerateSpec,
    stall_timeout: Duration,
) -> ProbeOutcome {
    let deadline = Instant::now() + PROBE_TIMEOUT;
    match timeout_at(deadline, generate(cache, worker, spec, stall_timeout)).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(error)) => classify(&error),
        Err(_) => ProbeOutcome::Inconclusive,
    }
}

async fn generate(
    cache: &CatalogCache,
    worker: &CatalogWorker,
    spec: &GenerateSpec,
    stall_timeout: Duration,
) -> Result<ProbeOutcome, StreamError> {
    let body = rmp_serde::to_vec(&WorkerRequest {
        spec: spec.clone(),
        worker: worker.id.clone(),
        incarnation: worker.incarnation,
        source: None,
        migrate_from: None,
        supports_migration: false,
        is_continuation: false,
    })
    .map_err(|error| StreamError::Broken(error.to_string()))?;

    let endpoint = endpoints::worker_generate(worker.id.index);
    let context = Context::new(RequestId(rand::random()), PROBE_TIMEOUT);
    let mesh = cache.mesh();
    let node = &worker.id.node;
    let opening = mesh.open(node, worker.incarnation, &endpoint, context, body.into());
    let opened = Box::pin(opening).await?;
    opened.tx.end();
    let mut rx = opened.rx;

    let mut num_tokens = 0_u32;
    let mut stalled_at = Instant::now() + FIRST_TOKEN_GRACE + stall_timeout;
    while let Ok(received) = timeout_at(stalled_at, rx.recv()).await {
        let Some(bytes) = received.transpose()? else {
            return Ok(ProbeOutcome::Completed(num_tokens));
        };
        // Other messages, such as keepalives, are no progress.
        if let Ok(WorkerMessage::Frame(frame)) = WorkerMessage::decode(&bytes) {
            num_tokens = num_tokens.saturating_add_signed(frame.num_new_tokens());
            if num_tokens > 0 {
                stalled_at = Instant::now() + stall_timeout;
            }
        }
    }

    Ok(match num_tokens {
        0 => ProbeOutcome::Unanswered,
        _ => ProbeOutcome::Stalled,
    })
}

/// Only a worker's own answer counts: gateways may reach a worker that this router cannot.
fn classify(error: &StreamError) -> ProbeOutcome {
    use RpcErrorKind::{Internal, Invalid, Overloaded, Unavailable};

    match error {
        StreamError::Failed(error) if error.kind == Overloaded => ProbeOutcome::Busy,
        StreamError::Failed(error) | StreamError::Rejected(error)
            if matches!(error.kind, Internal | Invalid | Unavailable) =>
        {
            ProbeOutcome::Failed
        }
        _ => ProbeOutcome::Inconclusive,
    }
}

#[cfg(test)]
mod tests {
    use starling_cluster::transport::stream::RpcError;

    use super::*;

    #[test]
    fn pauses_full_queues_and_broken_links_are_inconclusive() {
        for error in [
            StreamError::Failed(RpcError::draining("paused")),
            StreamError::Rejected(RpcError::overloaded("full")),
            StreamError::Broken("reset".to_owned()),
        ] {
            assert_eq!(classify(&error), ProbeOutcome::Inconclusive, "{error}");
        }
    }

    #[test]
    fn pass_through_probes_are_json_objects() {
        let payloads = [ProcessingMode::Engine, ProcessingMode::Pooling].map(build_payloads);
        for payload in payloads.concat() {
            let body: serde_json::Value = serde_json::from_slice(&payload.unwrap().body).unwrap();
            assert!(body.is_object());
        }
    }
}
