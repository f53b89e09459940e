//! The side that wants the blocks: opens a ticket at another worker and brings what it grants.
//!
//! Called by a worker for a request whose first blocks are elsewhere. It returns when nothing is under way any more, with
//! what came: all of it, the beginning of it, or nothing. Never: an error; the caller computes what did not come.
//! Bounds: the ticket's lease, renewed while the holder works; the request's own deadline at its caller.

use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::Context;
use starling_cluster::transport::stream::Opened;
use starling_cluster::transport::stream::StreamTx;
use starling_ids::AttemptId;
use starling_ids::TokenId;
use starling_kv::layout::KvLayout;
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::generate::GenerateSpec;
use tokio::time::timeout;

use crate::engine_handle::blocks::Blocks;
use super::agent::connector::KvFace;
use super::agent::lease_guards::ConsumerLease;
use super::agent::message::ConsumerOp;
use super::agent::message::News;
use super::agent::message::Way;
use super::lease::End;
use super::lease::HolderTicket;
use super::lease::Party;
use super::lease::consumer::Wanted;
use super::lease::producer::Asked;
use super::lease::producer::Word;
use super::wire::KvAsk;
use super::wire::KvOpened;
use super::wire::Say;
use super::wire::Told;

/// Longest wait for the holder's yes or no; it answers at once, so longer means that it is frozen.
const OPEN_MAX: Duration = Duration::from_millis(1_500);

/// What to bring.
pub(crate) struct Pull<'a> {
    pub(crate) mesh: &'a Mesh,
    pub(crate) kv: &'a Arc<KvFace>,
    pub(crate) source: &'a KvSource,
    pub(crate) spec: &'a GenerateSpec,
    pub(crate) context: &'a Context,
    /// Leading blocks that are here.
    pub(crate) first: usize,
    /// Leading blocks that are wanted at most.
    pub(crate) blocks: usize,
    /// The request runs at the holder, as this attempt, and is to be handed over.
    pub(crate) live: Option<AttemptId>,
    /// Which answer of the request.
    pub(crate) choice: u32,
    /// Until when to wait for blocks that could be computed instead.
    pub(crate) until: Option<Instant>,
}

impl Pull<'_> {
    /// Its time is over; never, when it has no bound but its lease.
    async fn late(&self) {
        match self.until {
            Some(until) => tokio::time::sleep_until(until.into()).await,
            None => std::future::pending().await,
        }
    }
}

/// What the holder said beside blocks.
#[derive(Debug)]
pub(crate) enum Heard {
    /// Its engine's news of the answer.
    Frame(GenerateFrame),
    /// A live request is to end there at the next chance.
    Cut,
    /// This answer has ended there by itself, and its client was told.
    Over,
    /// A live request has ended there: all its tokens, and how many of them lie in its blocks.
    Last {
        tokens: Vec<TokenId>,
        computed: usize,
        /// When its last step there ended, by this clock, at the earliest.
        paused: Instant,
    },
}

/// Brings blocks into `room`; what came, from block `first` on, and how it ended. What the holder says besides goes to `heard`.
pub(crate) async fn pull(pull: &Pull<'_>, room: Blocks, mut heard: impl FnMut(Heard) + Send) -> (Option<Blocks>, End) {
    let holder = Party { worker: pull.source.worker.clone(), incarnation: pull.source.incarnation };
    let attempt = AttemptId(pull.context.attempt.0.saturating_add(1));
    let wanted = Wanted {
        holder: holder.clone(),
        first: u32::try_from(pull.first).unwrap_or(u32::MAX),
        room: room.slots().to_vec(),
        block_bytes: pull.kv.memory.block_bytes,
    };
    let Ok(mut lease) = pull.kv.want(wanted, room).await else { return (None, End::Broken) };
    let end = match open(pull, &lease, &holder, attempt).await {
        Ok(open) => bring(pull, &mut lease, open, &mut heard).await,
        Err(end) => end,
    };
    lease.close(end);
    // What is under way has its own deadline.
    loop {
        match lease.events.recv().await {
            Some(News::Settled { end: how, ready }) => return (Some(ready), how),
            Some(News::Renew | News::Ended) => {}
            None => return (None, End::Broken),
        }
    }
}

/// An open ticket.
struct Open {
    theirs: HolderTicket,
    attempt: AttemptId,
    stream: Opened,
}

impl Open {
    fn say(&self, word: Word) {
        say(&self.stream.tx, Say { ticket: self.theirs, attempt: self.attempt, word });
    }
}

async fn open(pull: &Pull<'_>, lease: &ConsumerLease, holder: &Party, attempt: AttemptId) -> Result<Open, End> {
    let kv = pull.kv;
    let asked = Asked {
        taker: kv.party.clone(),
        ticket: lease.ticket,
        holder: holder.clone(),
        request: pull.context.request,
        attempt,
        layout: kv.layout,
        block_bytes: kv.memory.block_bytes,
        choice: pull.choice,
        shape: kv.shape,
        numbers: kv.numbers,
    };
    let ask = KvAsk {
        asked,
        spec: pull.spec.clone(),
        compute: pull.source.compute,
        blocks: u32::try_from(pull.blocks).unwrap_or(u32::MAX),
        priority: pull.context.priority,
        live: pull.live,
        first: u32::try_from(pull.first).unwrap_or(u32::MAX),
        whole: pull.source.compute,
    };
    let body = rmp_serde::to_vec(&ask).map_err(|_| End::Broken)?;
    let (node, endpoint) = (&holder.worker.node, endpoints::worker_kv(holder.worker.index));
    let opening = pull.mesh.open(node, holder.incarnation, &endpoint, pull.context.clone(), body.into());
    let opened = tokio::select! {
        biased;
        opened = timeout(OPEN_MAX, opening) => opened,
        () = pull.late() => return Err(End::Late),
    };
    let stream = match opened {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::info!(holder = %holder.worker, %error, "the ticket was refused; computing here");
            return Err(End::Aborted);
        }
        Err(_) => return Err(End::PeerGone),
    };
    let opened: KvOpened = rmp_serde::from_slice(&stream.reply).map_err(|_| End::Broken)?;
    let region = opened.memory.region;
    let order = other_order(kv, &opened)?;
    let session = tokio::select! {
        biased;
        session = kv.agent.session(opened.memory) => session,
        () = pull.late() => return Err(End::Late),
    };
    let session = session.map_err(|error| {
        tracing::warn!(holder = %holder.worker, %error, "no way to its memory; computing here");
        End::Broken
    })?;
    let route = Way { session, region, order };
    lease.call(|reply| ConsumerOp::Accepted { remote: opened.ticket, route, reply }).await.map_err(|_| End::Expired)?;
    Ok(Open { theirs: opened.ticket, attempt, stream })
}

/// The holder's layout, when its blocks must be put into the order of those here.
fn other_order(kv: &KvFace, opened: &KvOpened) -> Result<Option<KvLayout>, End> {
    if opened.memory.layout == kv.layout {
        return Ok(None);
    }
    let theirs = opened.shape.filter(|theirs| kv.shape.is_some_and(|ours| ours.differs_in_order_alone(theirs)));
    // It opens a ticket for another layout only when it was told that the numbers are the same.
    theirs.map(Some).ok_or(End::Broken)
}

/// Listens to the holder until all it has to give is here.
async fn bring(
    pull: &Pull<'_>,
    lease: &mut ConsumerLease,
    mut open: Open,
    heard: &mut (impl FnMut(Heard) + Send),
) -> End {
    let remote = open.theirs;
    let (mut granted, mut sealed, mut answered) = (0, false, !pull.source.compute);
    // A live request goes on until what it had at first is here.
    let (mut goes_on, mut cut) = (pull.live.is_some(), None);
    let end = loop {
        if sealed && answered && !lease.events.is_closed() && *lease.progress.borrow() >= granted {
            if !goes_on {
                break End::Complete;
            }
            (goes_on, sealed, cut) = (false, false, Some(Instant::now()));
            open.say(Word::Cut);
            heard(Heard::Cut);
        }
        tokio::select! {
            biased;
            told = open.stream.rx.recv() => match told.and_then(Result::ok).map(|bytes| rmp_serde::from_slice(&bytes)) {
                Some(Ok(Told::Blocks(grant, blocks))) => {
                    granted += blocks.iter().filter(|block| (pull.first..pull.blocks).contains(&(block.index as usize))).count();
                    if lease.call(|reply| ConsumerOp::Granted { remote, grant, blocks, reply }).await.is_err() {
                        break End::Expired;
                    }
                }
                Some(Ok(Told::Frame(frame))) => {
                    answered = true;
                    heard(Heard::Frame(frame));
                }
                Some(Ok(Told::Sealed)) => sealed = true,
                Some(Ok(Told::Last { tokens, computed, ran_on_us, left_us })) => {
                    (goes_on, sealed) = (false, true);
                    let paused = paused(cut.zip(ran_on_us), left_us);
                    heard(Heard::Last { tokens, computed: computed as usize, paused });
                }
                Some(Ok(Told::Over)) => {
                    (goes_on, sealed) = (false, true);
                    heard(Heard::Over);
                }
                Some(Ok(Told::Alive)) => {
                    if lease.call(|reply| ConsumerOp::Heartbeat { reply }).await.is_err() {
                        break End::Expired;
                    }
                }
                // What a newer release says besides is not needed here.
                Some(Err(_)) => {}
                None => break End::PeerGone,
            },
            Ok(()) = lease.progress.changed() => {}
            told = lease.events.recv() => match told {
                // A word that was left out for want of credit is said again.
                Some(News::Renew) => open.say(if cut.is_some() { Word::Cut } else { Word::Renew }),
                // A transfer failed, or the lease is over; the settling follows.
                _ => break End::Broken,
            },
            () = pull.late() => break End::Late,
        }
    };
    open.say(if end == End::Complete { Word::Complete } else { Word::Abort });
    let Opened { tx, .. } = open.stream;
    tx.end();
    end
}

/// When a request stopped at its holder, not later than it did: what the holder says of its own clock, beside when it was
/// told to stop by this one, so that the word's way counts; without that, beside now.
fn paused(cut: Option<(Instant, i64)>, left_us: u64) -> Instant {
    let now = Instant::now();
    let before = |then: Instant, us: u64| then.checked_sub(Duration::from_micros(us)).unwrap_or(then);
    let by_way = cut.map(|(cut, ran_on_us)| match u64::try_from(ran_on_us) {
        Ok(after) => cut + Duration::from_micros(after),
        Err(_) => before(cut, ran_on_us.unsigned_abs()),
    });
    let by_now = before(now, left_us);
    by_way.map_or(by_now, |by_way| by_way.min(by_now))
}

/// A word that finds no credit is left out: the lease says the same later.
fn say(tx: &StreamTx, say: Say) {
    if let Ok(bytes) = rmp_serde::to_vec(&say) {
        tx.try_send(bytes.into()).ok();
    }
}
