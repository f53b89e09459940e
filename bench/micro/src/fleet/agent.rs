//! Agents, which speak to the router as a gateway does.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{Context, OpenedStream};
use starling_ids::{Incarnation, NodeId, RequestId, WorkerId};
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::endpoints;
use starling_protocol::model::VersionedModel;
use starling_protocol::routing::{RequestProgress, RouteReply, RouteRequest};
use starling_protocol::session::TurnEnding;
use tokio::time::{Instant, sleep, sleep_until};

use super::BoxError;
use super::cache::{BLOCK_SIZE, Session};
use super::worker::Worker;
use crate::SeededRng;

pub(super) const TURN_INTERVAL: Duration = Duration::from_secs(50);
const PREFILL_TIME: Duration = Duration::from_millis(300);
const DECODE_TIME: Duration = Duration::from_secs(5);
const OUTPUT_TOKENS: u32 = 300;
const BLOCKS_PER_TURN: u32 = 32;
/// One turn in this many starts a new conversation, as a compaction does.
const TURNS_PER_SESSION: u32 = 50;
/// One session in this many requests decision records, since a plain reply omits host-tier hits.
const SESSIONS_PER_RECORD: u32 = 7;

/// What happened to one turn.
pub(super) struct TurnRecord {
    pub(super) latency: Duration,
    /// The error of the predicted hit, as a share of the prompt. `None` without a decision record.
    pub(super) prediction_error: Option<f64>,
    /// Whether the turn found its conversation. `None` for a first turn.
    pub(super) is_hit: Option<bool>,
}

/// What the agents share.
pub(super) struct Agents {
    pub(super) mesh: Mesh,
    pub(super) router: (NodeId, Incarnation),
    pub(super) model: VersionedModel,
    pub(super) workers: HashMap<WorkerId, Arc<Worker>>,
    pub(super) next_session: AtomicU32,
    pub(super) turns: Mutex<Vec<Result<TurnRecord, BoxError>>>,
}

impl Agents {
    /// Continues a cached session for ever, starting at `next_turn`.
    pub(super) async fn run(self: Arc<Self>, mut session: Session, mut next_turn: Instant) {
        let mut rng = SeededRng::new(session.id.into());
        loop {
            sleep_until(next_turn).await;
            next_turn += TURN_INTERVAL;

            let previous = (rng.next_below(TURNS_PER_SESSION) > 0).then_some(session.blocks);
            match previous {
                Some(_) => session.blocks += BLOCKS_PER_TURN,
                None => session = Session::new(self.next_session.fetch_add(1, Ordering::Relaxed)),
            }
            let record = self.take_turn(session, previous).await;
            self.turns.lock().push(record);
        }
    }

    async fn take_turn(
        &self,
        turn: Session,
        previous_blocks: Option<u32>,
    ) -> Result<TurnRecord, BoxError> {
        let id = RequestId(u128::from(turn.id) << 32 | u128::from(turn.blocks));
        let body = rmp_serde::to_vec(&RouteRequest {
            hashes: turn.hashes(),
            prompt_tokens: turn.blocks * BLOCK_SIZE,
            max_output_tokens: OUTPUT_TOKENS,
            constraints: RoutingConstraints {
                explain: turn.id.is_multiple_of(SESSIONS_PER_RECORD),
                ..RoutingConstraints::default()
            },
            ..RouteRequest::new(id, self.model.clone())
        })?;

        let started = Instant::now();
        let (reply, stream) = self.route(id, body).await?;
        let latency = started.elapsed();
        let report = async |progress: RequestProgress| {
            let frame = rmp_serde::to_vec(&progress)?;
            Ok::<_, BoxError>(stream.tx.send(frame.into()).await?)
        };

        let worker = &self.workers[&reply.worker];
        let (cached, num_admitted) = worker.admit(turn);
        report(RequestProgress::Admitted(num_admitted)).await?;
        sleep(PREFILL_TIME).await;
        report(RequestProgress::Prefilled).await?;
        report(RequestProgress::Decoding).await?;
        sleep(DECODE_TIME).await;
        report(RequestProgress::Sustained).await?;
        worker.finish(turn);

        report(RequestProgress::Completed(RequestOutcome {
            cached_tokens: cached * BLOCK_SIZE,
            output_tokens: OUTPUT_TOKENS,
            ttft_ms: PREFILL_TIME.as_secs_f64() * 1e3,
            total_ms: (PREFILL_TIME + DECODE_TIME).as_secs_f64() * 1e3,
            ending: TurnEnding::ToolCall,
            ..RequestOutcome::default()
        }))
        .await?;
        stream.tx.end();

        let error = |predicted: u32| f64::from(cached.abs_diff(predicted)) / f64::from(turn.blocks);
        Ok(TurnRecord {
            latency,
            prediction_error: predicted_hit_blocks(&reply).map(error),
            is_hit: previous_blocks.map(|blocks| cached == blocks),
        })
    }

    async fn route(
        &self,
        id: RequestId,
        body: Vec<u8>,
    ) -> Result<(RouteReply, OpenedStream), BoxError> {
        let (router, incarnation) = &self.router;
        let endpoint = endpoints::router_route();
        let context = Context::new(id, Duration::from_secs(600));
        let opening = self
            .mesh
            .open(router, *incarnation, &endpoint, context, body.into());
        let mut stream = opening.await?;

        // A queued request gets keepalives first.
        let mut frame = stream.reply.clone();
        loop {
            match starling_codec::decode(&frame) {
                Ok(reply) => return Ok((reply, stream)),
                Err(_) => frame = stream.rx.recv().await.ok_or("no reply")??,
            }
        }
    }
}

fn predicted_hit_blocks(reply: &RouteReply) -> Option<u32> {
    let mut candidates = reply.record.as_ref()?.candidates.iter();
    let selected = candidates.find(|candidate| candidate.worker == reply.worker)?;
    Some(selected.hit_blocks + selected.offloaded.unwrap_or_default().host_blocks)
}
