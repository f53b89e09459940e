//! The producer side of a transfer: runs prefill if requested and grants blocks as they become ready.
//!
//! Each lease is served by one task owned by the worker. Dropping the task closes the lease and cancels the prefill.

mod onboard;
mod migration;
mod prefix;

use std::sync::Arc;
use std::sync::mpsc::TrySendError;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::transport::stream::Context;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_cluster::transport::stream::StreamRx;
use starling_cluster::transport::stream::StreamTx;
use starling_engine::SubmitError;
use starling_engine::backend::KvMemory;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use starling_kv::pool::BlockSlot;
use starling_kv_transport::page_sum;
use starling_protocol::model::ModelCard;
use starling_protocol::sampling::StopParams;
use tokio::sync::mpsc;
use tokio::sync::oneshot;

use crate::engine_handle::blocks::Blocks;
use crate::engine_handle::command::Command;
use crate::engine_handle::handle::CancelGuard;
use crate::engine_handle::request::AnswerStart;
use crate::engine_handle::request::Delivery;
use crate::engine_handle::request::Submission;
use super::agent::connector::KvFace;
use super::agent::lease_guards::ProducerLease;
use super::agent::message::ProducerOp;
use super::lease::End;
use super::lease::Granted;
use super::lease::producer::Word;
use super::wire::KvAsk;
use super::wire::KvOpened;
use super::wire::Say;
use super::wire::Told;

/// An engine that has not come round for this long is not vouched for.
const STUCK: Duration = Duration::from_secs(10);

/// An open producer lease and the request that it serves.
pub(crate) struct Held {
    pub(crate) kv: Arc<KvFace>,
    ask: KvAsk,
    tokens: Arc<[TokenId]>,
    lease: ProducerLease,
    seed: HashSeed,
    block_tokens: usize,
}

impl Held {
    /// Opens a lease for `ask`. Also returns the encoded reply that accepts the consumer's stream.
    pub(crate) async fn open(kv: Arc<KvFace>, ask: KvAsk, card: &ModelCard) -> Result<(Self, Bytes), Fault> {
        let lease = kv.open(ask.asked.clone()).await?;
        let reply = rmp_serde::to_vec(&KvOpened { ticket: lease.ticket, memory: lease.memory.clone(), shape: kv.shape })
            .map_err(|error| Fault::new(FaultKind::Internal, format!("the reply could not be encoded: {error}")))?;
        let tokens = ask.spec.prompt.as_slice().into();
        let seed = ask.spec.hash_seed(card.hash_seed);
        Ok((Self { kv, ask, tokens, lease, seed, block_tokens: card.block_tokens as usize }, reply.into()))
    }
}

/// The sequence that computes the prompt.
struct Work {
    outbox: mpsc::Receiver<Delivery>,
    verdict: Option<oneshot::Receiver<Result<u64, SubmitError>>>,
    cancel: CancelGuard,
}

impl Work {
    /// Queues the prompt, with one token to answer unless the request is handed over with that.
    fn begin(held: &Held) -> Result<Self, TrySendError<()>> {
        let spec = &held.ask.spec;
        let key = held.kv.port.key();
        let (sender, outbox) = mpsc::channel(4);
        let (verdict, answer) = oneshot::channel();
        let submission = Submission {
            key,
            hash_seed: held.seed,
            answers: vec![AnswerStart { choice: 0, tokens: held.tokens.clone(), answered: 0 }],
            sampling: spec.sampling.clone(),
            stop: StopParams { tokens_max: if held.ask.whole { spec.stop.tokens_max } else { 1 }, ..spec.stop.clone() },
            logprobs: spec.logprobs,
            guide: spec.guide.clone(),
            priority: held.ask.priority,
            outbox: sender,
            verdict,
        };
        let cancel = CancelGuard { port: held.kv.port.clone(), key, ended: false };
        let sent = held.kv.port.commands.try_send(Command::Submit(Box::new(submission)));
        sent.map_err(|error| match error {
            TrySendError::Full(_) => TrySendError::Full(()),
            TrySendError::Disconnected(_) => TrySendError::Disconnected(()),
        })?;
        Ok(Self { outbox, verdict: Some(answer), cancel })
    }

    /// The engine's next word; never again once it has ended well.
    async fn next(work: &mut Option<Self>) -> Result<Told, End> {
        loop {
            let Some(working) = work else { return std::future::pending().await };
            if let Some(verdict) = &mut working.verdict {
                let taken = verdict.await.is_ok_and(|verdict| verdict.is_ok());
                working.verdict = None;
                if !taken {
                    return Err(End::Broken);
                }
            }
            match working.outbox.recv().await {
                Some(Delivery::Frame(frame)) => return Ok(Told::Frame(frame)),
                Some(Delivery::End | Delivery::Moved) => {
                    working.cancel.ended = true;
                    *work = None;
                }
                Some(Delivery::Fail(_) | Delivery::From(_)) | None => return Err(End::Broken),
            }
        }
    }
}

/// Serves a ticket until it ends.
pub(crate) async fn hold(mut held: Held, tx: StreamTx, mut rx: StreamRx, context: Context) {
    let end = tokio::select! {
        biased;
        end = held.lease.ended() => end,
        end = async {
            match held.ask.live {
                None if !(held.ask.compute && held.ask.whole) => prefix::serve(&held, &tx, &mut rx).await,
                live => migration::serve(&held, live, &tx, &mut rx).await,
            }
        } => end,
        () = tokio::time::sleep(context.time_left) => End::Aborted,
    };
    held.lease.close(end);
    match end {
        End::Complete => tx.end(),
        other => tx.fail(Fault::new(FaultKind::Unavailable, format!("the ticket ended: {}", other.label()))),
    }
    drop(rx);
}

/// Tells the taker, in order.
async fn say(tx: &StreamTx, told: Vec<Told>) -> Result<(), End> {
    for told in told {
        let bytes = rmp_serde::to_vec(&told).map_err(|_| End::Broken)?;
        tx.send(bytes.into()).await.map_err(|_| End::PeerGone)?;
    }
    Ok(())
}

/// Takes a word of the taker. Without an end the ticket goes on; an unreadable word or one of another attempt is a renewal
/// that renews nothing.
async fn hear(held: &Held, bytes: &[u8]) -> Result<Word, End> {
    let Ok(Say { ticket, attempt, word }) = rmp_serde::from_slice(bytes) else { return Ok(Word::Renew) };
    if ticket != held.lease.ticket || attempt != held.ask.asked.attempt {
        return Ok(Word::Renew);
    }
    held.lease.call(|reply| ProducerOp::Apply { attempt, op: word, reply }).await.map_err(|_| End::Expired)?;
    match word {
        Word::Renew | Word::Cut => Ok(word),
        Word::Complete => Err(End::Complete),
        Word::Abort => Err(End::Aborted),
    }
}

/// Checksums pinned blocks and grants the consumer read access. `first` is the index of the first one in the sequence.
async fn grant(held: &Held, first: usize, pins: Blocks) -> Option<Told> {
    let memory = held.kv.memory.clone();
    let (granted, pins) = tokio::task::spawn_blocking(move || (sums(&memory, first, pins.slots()), pins)).await.ok()?;
    issue(held, pins, granted?).await
}

/// Grants read access to pinned blocks whose checksums are known.
async fn issue(held: &Held, pins: Blocks, granted: Vec<Granted>) -> Option<Told> {
    let token = held.lease.call(|reply| ProducerOp::Grant { pins, reply }).await.ok()?;
    Some(Told::Blocks(token, granted))
}

/// Sums of pinned blocks, which nobody writes.
fn sums(memory: &KvMemory, first: usize, slots: &[BlockSlot]) -> Option<Vec<Granted>> {
    let mut bytes = vec![0; usize::try_from(memory.block_bytes).ok()?];
    let mut granted = Vec::with_capacity(slots.len());
    for (index, slot) in (first..).zip(slots) {
        memory.region.read(u64::from(slot.0) * memory.block_bytes, &mut bytes)?;
        granted.push(Granted { index: u32::try_from(index).ok()?, slot: *slot, checksum: page_sum(&bytes), wave: 0 });
    }
    Some(granted)
}
