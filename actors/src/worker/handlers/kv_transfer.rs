//! The KV transfer endpoint: admits lease requests from other workers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_cluster::transport::stream::Incoming;
use starling_cluster::transport::stream::StreamHandler;
use starling_metrics::Metric;

use crate::transfer::Held;
use crate::transfer::KvAsk;
use crate::transfer::hold;
use crate::worker::context::InFlightGuard;
use crate::worker::context::WorkerShared;
use crate::worker::errors::draining;
use crate::worker::errors::restarting;
use crate::worker::structured_output::prepare;

/// Takes tickets.
pub(crate) struct KvDoor(pub(crate) Arc<WorkerShared>);

impl StreamHandler for KvDoor {
    fn open(&self, incoming: Incoming) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        async move {
            let Incoming { context, body, acceptor, .. } = incoming;
            match admit(&shared, &body).await {
                Err(fault) => {
                    let end = fault.kind.label();
                    metrics::counter!(Metric::TransferEnded.name(), "side" => "rejected", "outcome" => end).increment(1);
                    acceptor.reject(fault);
                }
                Ok((held, in_flight, reply)) => {
                    // An opener that has gone drops the ticket here.
                    let Some((tx, rx)) = acceptor.accept(reply) else { return };
                    let tasks = held.kv.port.tasks.clone();
                    // Refused when the worker died just now: the guards end the ticket.
                    tasks.spawn(async move {
                        hold(held, tx, rx, context).await;
                        drop(in_flight);
                    });
                }
            }
        }
        .boxed()
    }
}

async fn admit(shared: &Arc<WorkerShared>, body: &[u8]) -> Result<(Held, Option<InFlightGuard>, Bytes), Fault> {
    let ask: KvAsk = rmp_serde::from_slice(body)
        .map_err(|error| Fault::new(FaultKind::Invalid, format!("the ticket cannot be read: {error}")))?;
    let port = shared.seat.now().ok_or_else(restarting)?;
    let kv = shared.connector(&port).ok_or_else(|| Fault::new(FaultKind::Unavailable, "its blocks cannot be reached"))?;
    let begun = ask.live.is_none() && !ask.spec.so_far.is_empty();
    // Only what is computed for the taker must be a single answer.
    if (ask.compute && ask.spec.choices != 1) || begun || !shared.serves(&ask.spec) {
        return Err(Fault::new(FaultKind::Invalid, "tickets are for one new answer of this worker's model"));
    }
    // What leaves is waited for until its taker has it.
    let in_flight = (ask.compute || ask.live.is_some()).then(|| InFlightGuard::new(shared));
    if ask.compute && shared.draining.load(Ordering::SeqCst) {
        return Err(draining(shared));
    }
    if ask.compute {
        prepare(shared, ask.spec.guide.as_ref()).await?;
    }
    let (held, reply) = Held::open(kv, ask, shared.model.card()).await?;
    Ok((held, in_flight, reply))
}
