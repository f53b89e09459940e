//! Sends the paired probes that outlier detection asks for.
//!
//! Probes go straight to the workers, so ejections, taints and the router's queue do not apply.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use starling_cluster::transport::stream::{Context, RpcErrorKind, StreamError};
use starling_ids::{RequestId, WorkerId};
use starling_metrics::Metric;
use starling_protocol::endpoints;
use starling_protocol::generate::{GenerateSpec, WorkerMessage, WorkerRequest};
use starling_protocol::probe::ProbeKind;
use tokio::time::{Instant, timeout_at};

use crate::catalog::cache::CatalogCache;
use crate::catalog::snapshot::CatalogWorker;
use crate::router::workers::outliers::{Probe, ProbeOutcome};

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
        let adapter = suspect
            .status()
            .advertised_adapters()
            .find(|(name, _)| Some(*name) == probe.adapter.as_deref());
        let seed = rand::random();
        let kind = ProbeKind::Comparison { seed };

        for mut spec in kind.build_for_each_api(card) {
            spec.adapter = adapter.map(|(name, _)| name.to_owned());
            spec.adapter_digest = adapter.map(|(_, digest)| digest.to_owned());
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
}
