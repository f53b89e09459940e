//! Pins, reserves and imports KV blocks for transfers. Runs on the engine thread between steps.

use std::sync::Arc;

use starling_engine::Engine;

use crate::engine_handle::blocks::Blocks;
use crate::engine_handle::blocks::Returns;
use crate::engine_handle::command::Arrived;
use crate::engine_handle::command::Lent;
use crate::engine_handle::command::Room;
use crate::engine_handle::command::RoomAsk;
use crate::engine_handle::command::Watch;
use crate::engine_handle::request::RequestKey;

/// The chains that are being lent; owned by the engine thread.
#[derive(Debug)]
pub(crate) struct Lending {
    returns: Arc<Returns>,
    watches: Vec<Watch>,
}

impl Lending {
    pub(crate) fn new(returns: Arc<Returns>) -> Self {
        Self { returns, watches: Vec::new() }
    }

    /// Takes returned blocks back.
    pub(crate) fn collect(&self, engine: &mut dyn Engine) {
        let given = self.returns.take();
        if !given.is_empty() {
            engine.give_back(&given);
        }
    }

    /// Begins to lend a chain.
    pub(crate) fn watch(&mut self, watch: Watch) {
        self.watches.push(watch);
    }

    /// Lends what became ready. `live` says whether a request still computes.
    pub(crate) fn serve(&mut self, engine: &mut dyn Engine, live: impl Fn(RequestKey) -> bool) {
        let returns = &self.returns;
        self.watches.retain_mut(|watch| {
            if watch.lent.is_closed() {
                return false;
            }
            let slots = engine.lend(&watch.hashes, &watch.tokens, watch.count);
            watch.count += slots.len();
            let sealed = watch.count == watch.hashes.len() || !watch.work.is_some_and(&live);
            if slots.is_empty() && !sealed {
                return true;
            }
            // It has room for a message a block; one that is closed gives the pins back.
            watch.lent.try_send(Lent { pins: Blocks::new(slots, returns), sealed }).is_ok() && !sealed
        });
    }

    /// Pins the beginning of a chain that is here and reserves room for the rest of it.
    pub(crate) fn room(&self, engine: &mut dyn Engine, ask: RoomAsk) {
        let here = Blocks::new(engine.lend(&ask.hashes, &ask.tokens, 0), &self.returns);
        let lacking = ask.hashes.len() - here.slots().len();
        let room = engine.reserve(lacking + ask.extra).map(|slots| Blocks::new(slots, &self.returns));
        // An asker that has gone gives both back.
        ask.reply.send(room.map(|room| Room { here, room })).ok();
    }

    /// Makes blocks that came known.
    pub(crate) fn adopt(&self, engine: &mut dyn Engine, arrived: &mut Arrived) {
        if let Some(ready) = arrived.ready.take() {
            let slots = ready.take();
            // One that is filled in part is of no use without the rest of its request.
            let full = arrived.tokens.len() / (engine.capabilities().card.block_tokens as usize).max(1);
            let (whole, part) = slots.split_at(slots.len().min(full.saturating_sub(arrived.first)));
            engine.adopt(arrived.seed, &arrived.tokens, arrived.first, whole);
            engine.give_back(part);
        }
        if let Some(here) = arrived.here.take() {
            engine.give_back(&here.take());
        }
    }
}
