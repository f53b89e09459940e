//! Drives the production [`RouterCore`] from route streams, in place of the shard actor.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use itertools::Itertools;
use starling_protocol::routing::{RouteReply, RouteRequest};
use starling_router::core::{
    Effect, QUEUE_TICK_INTERVAL, RouteId, RouteInput, RouterCore, TICK_INTERVAL,
};

use super::executor::{Process, TaskSet, random, sleep};
use super::history::{InjectedBug, is_injected, record};
use super::mesh::SimulatedMesh;
use super::network::{Incoming, Sender, decode, encode};
use super::scenario::RouterConfig;
use crate::client::environment::{Environment, FrameReceiver, FrameSender};
use crate::indexer::handle::IndexHandle;
use crate::router::PREEMPT_FRAME;
use crate::router::rejection::to_rpc_error;

const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Shard {
    pub(super) core: RefCell<RouterCore>,
    pub(super) tasks: TaskSet,
    mesh: SimulatedMesh,
    index: Arc<IndexHandle>,
    streams: RefCell<BTreeMap<RouteId, Sender>>,
    next_id: Cell<u64>,
    is_queue_timer_armed: Cell<bool>,
}

impl Shard {
    pub(super) fn start(
        process: &Rc<Process>,
        mesh: &SimulatedMesh,
        index: &Arc<IndexHandle>,
        config: &RouterConfig,
    ) -> Rc<Self> {
        index.mark_reports_unread();
        let queue = Some(config.queue.clone());
        let core = RouterCore::new(config.policy.clone(), queue, random(0..u64::MAX));
        let shard = Rc::new(Self {
            core: RefCell::new(core.expect("the policy is valid")),
            tasks: TaskSet::new(process),
            mesh: mesh.clone(),
            index: index.clone(),
            streams: RefCell::default(),
            next_id: Cell::new(0),
            is_queue_timer_armed: Cell::new(false),
        });
        shard.tasks.spawn(shard.clone().tick());
        shard
    }

    /// Holds a queue entry or a reservation for as long as the stream is open. Unlike the actor,
    /// does not release it after the request's deadline, which would hide a leak.
    pub(super) async fn serve_route(self: Rc<Self>, incoming: Incoming) {
        let Incoming {
            request,
            tx,
            mut rx,
        } = incoming;
        let id = RouteId(self.next_id.replace(self.next_id.get() + 1));
        self.streams.borrow_mut().insert(id, tx);

        let route_request: RouteRequest = decode(&request.body);
        let overlaps = self
            .index
            .overlaps(&route_request.hashes, route_request.prompt_tokens);
        let input = RouteInput {
            request: route_request,
            tenant: request.context.tenant.as_str().into(),
            priority: request.context.priority,
            deadline: self.index.now() + request.context.time_left,
            origin: None,
        };

        self.refresh_workers();
        self.update(|core, now| core.route(id, input, &overlaps, &*self.index, now));

        while let Some(frame) = rx.recv().await {
            match frame {
                Ok(frame) => self.update(|core, now| core.record_progress(id, decode(&frame), now)),
                Err(_) if is_injected(InjectedBug::LeakReservation) => return,
                Err(_) if self.streams.borrow().contains_key(&id) => {
                    record("route stream broken", id.0);
                }
                Err(_) => {}
            }
        }

        if let Some(tx) = self.streams.borrow_mut().remove(&id) {
            tx.end();
        }
        self.update(|core, now| core.release(id, &*self.index, now));
    }

    async fn tick(self: Rc<Self>) {
        loop {
            sleep(TICK_INTERVAL).await;
            self.refresh_workers();
            self.update(|core, now| core.tick(&*self.index, now));
        }
    }

    async fn tick_queues(self: Rc<Self>) {
        let mut next_keepalive = Duration::ZERO;
        while self.core.borrow().num_queued() > 0 {
            sleep(QUEUE_TICK_INTERVAL).await;
            self.refresh_workers();
            self.update(|core, now| core.tick_queues(&*self.index, now));
            if self.index.now() >= next_keepalive {
                next_keepalive = self.index.now() + KEEPALIVE_INTERVAL;
                for id in self.core.borrow().queued_routes().sorted() {
                    self.send(id, Bytes::new());
                }
            }
        }
        self.is_queue_timer_armed.set(false);
    }

    fn refresh_workers(&self) {
        let mut core = self.core.borrow_mut();
        core.update_catalog(self.mesh.catalog(), self.index.now());
        // Sorted, because hash order differs between runs.
        let mut reports = self.index.take_reports();
        reports.sort_by(|a, b| a.0.cmp(&b.0));
        for (worker, incarnation, received_at, report) in reports {
            core.update_load(&worker, incarnation, received_at, &report);
        }
        for (worker, is_healthy) in self.index.worker_health().into_iter().sorted() {
            core.update_health(&worker, is_healthy);
        }
    }

    /// Applies an input to the core and performs the resulting effects.
    fn update(self: &Rc<Self>, input: impl FnOnce(&mut RouterCore, Duration)) {
        let mut core = self.core.borrow_mut();
        input(&mut core, self.index.now());

        while let Some(effect) = core.poll_effect() {
            match effect {
                Effect::Routed(id, assignment) => {
                    let decision = assignment.decision;
                    record("routed", format_args!("{} to {}", id.0, decision.worker));
                    let reply = RouteReply {
                        worker: decision.worker,
                        incarnation: decision.incarnation,
                        hit_blocks: decision.hit_blocks,
                        source: decision.source,
                        record: None,
                    };
                    self.send(id, encode(&reply));
                }
                Effect::Queued(id) => {
                    record("queued", id.0);
                    self.send(id, Bytes::new());
                    if !self.is_queue_timer_armed.replace(true) {
                        self.tasks.spawn(self.clone().tick_queues());
                    }
                }
                Effect::Rejected(id, rejection) => {
                    record("route rejected", format_args!("{}: {rejection:?}", id.0));
                    let tx = self.streams.borrow_mut().remove(&id);
                    tx.expect("an open route").fail(to_rpc_error(rejection));
                }
                Effect::Preempt(id) => {
                    record("preempted", id.0);
                    self.send(id, Bytes::from_static(PREEMPT_FRAME));
                }
                Effect::Ejected(worker, _) => record("worker ejected", worker),
                _ => {}
            }
        }
    }

    fn send(&self, id: RouteId, frame: Bytes) {
        self.streams.borrow()[&id].send(frame);
    }

    pub(super) fn stop(&self) {
        self.tasks.abort_all();
        self.streams.take();
    }
}
