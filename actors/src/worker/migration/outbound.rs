//! Live requests that leave this worker: which there are, their blocks while they go on, and the hand-over itself.
//!
//! Called by the engine thread between two steps, and by the streams and tickets of a request. The blocks of a request that
//! leaves are lent as they become full, while it goes on; its taker says when it has caught up, and then the request ends
//! here between two steps: every token that it has goes to its client first, its last blocks go to the taker.
//! Never: hands a request over twice. Bounds: one entry a request, one watch a ticket; [`TOGETHER_MAX`] for others to go with.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use starling_engine::Engine;
use starling_engine::HandedOver;
use tokio::sync::mpsc;

use crate::engine_handle::blocks::Blocks;
use crate::engine_handle::blocks::Returns;
use crate::engine_handle::migration::Leaving;
use crate::engine_handle::migration::LentLive;
use crate::engine_handle::request::Delivery;
use crate::engine_handle::request::RequestKey;
use crate::worker::request_table::Ledger;

/// The requests that leave; owned by the engine thread.
#[derive(Debug)]
pub(crate) struct Departures {
    returns: Arc<Returns>,
    leaving: Vec<Leaving>,
    /// Since when one is cut and waits for the others.
    gathers: Option<Instant>,
}

/// How long one that may go waits for others that are about to.
const TOGETHER_MAX: Duration = Duration::from_millis(250);

impl Departures {
    pub(crate) fn new(returns: Arc<Returns>) -> Self {
        Self { returns, leaving: Vec::new(), gathers: None }
    }

    /// Whether those that may go do so now. Together, they miss no step of each other at the next worker: one that comes
    /// there while another one's step is computed stands still for the length of it.
    fn together(&mut self, now: Instant) -> bool {
        let asked =
            || self.leaving.iter().filter_map(|leaving| leaving.cut.as_ref()).map(|cut| cut.load(Ordering::Acquire));
        if asked().all(|cut| !cut) {
            self.gathers = None;
            return false;
        }
        let since = *self.gathers.get_or_insert(now);
        let go = asked().all(|cut| cut) || now.saturating_duration_since(since) >= TOGETHER_MAX;
        if go {
            self.gathers = None;
        }
        go
    }

    pub(crate) fn begin(&mut self, leaving: Leaving) {
        self.leaving.push(leaving);
    }

    /// Requests of which every answer that still runs may go.
    fn whole(&self, ledger: &Ledger<mpsc::Sender<Delivery>>) -> Vec<RequestKey> {
        let cut = |leaving: &&Leaving| leaving.cut.as_ref().is_some_and(|cut| cut.load(Ordering::Acquire));
        let may = |key: RequestKey| self.leaving.iter().filter(cut).filter(move |leaving| leaving.key == key);
        let live = |leaving: &&Leaving| ledger.sequence(leaving.key, leaving.choice).is_some();
        let keys = self.leaving.iter().filter(cut).map(|leaving| leaving.key);
        keys.filter(|key| may(*key).filter(live).count() == ledger.live(*key)).collect()
    }

    /// Lends what became full, and hands over whoever is to go now. Called when every token of the last step is delivered.
    /// That step ended at `left`.
    pub(crate) fn serve(
        &mut self,
        engine: &mut dyn Engine,
        ledger: &mut Ledger<mpsc::Sender<Delivery>>,
        left: Instant,
    ) {
        let go = if self.together(left) { self.whole(ledger) } else { Vec::new() };
        let returns = &self.returns;
        self.leaving.retain_mut(|leaving| {
            // Dropping the watch says that nothing more comes: the request has ended, or its taker is gone.
            if leaving.lent.is_closed() {
                return false;
            }
            let key = leaving.key;
            let Some(id) = ledger.sequence(key, leaving.choice) else {
                if ledger.outbox(key).is_some() {
                    // A taker that has gone needs no news.
                    leaving.lent.try_send(LentLive::Over).ok();
                }
                return false;
            };
            let outgrown = leaving.count + 1 >= leaving.room;
            let goes = match &leaving.cut {
                Some(_) => go.contains(&key) || (outgrown && ledger.live(key) == 1),
                None => ledger.said(key) > 0,
            };
            if outgrown && !goes && leaving.cut.is_some() {
                // The others of its request have not caught up: it stays, and is asked again.
                return false;
            }
            if goes {
                let Some(gone) = engine.hand_over(id, leaving.count) else { return false };
                if let Some(outbox) = ledger.leave(key, id) {
                    // A client that has gone needs no news.
                    outbox.try_send(Delivery::Moved).ok();
                }
                let HandedOver { slots, tokens, computed } = gone;
                let last = LentLive::Last { pins: Blocks::new(slots, returns), tokens, computed, left };
                // A taker that has gone gives the pins back; the client asks for the request anew.
                leaving.lent.try_send(last).ok();
                return false;
            }
            let Some(slots) = engine.lend_live(id, leaving.count) else { return false };
            leaving.count += slots.len();
            let first = !std::mem::replace(&mut leaving.begun, true);
            if slots.is_empty() && !first {
                return true;
            }
            leaving.lent.try_send(LentLive::Full { pins: Blocks::new(slots, returns), first }).is_ok()
        });
    }
}
