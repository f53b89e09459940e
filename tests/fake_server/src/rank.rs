//! One data-parallel rank: an engine, its requests, and the connector's jobs on its blocks. The jobs
//! follow `starling/vllm/scheduler.py`.

use std::collections::{BTreeMap, VecDeque};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use starling_engine::backend::{Backend, BlockId};
use starling_engine::core::CoreEngine;
use starling_engine::simulated::SimulatedModel;
use starling_engine::structured_output::GrammarCache;
use starling_engine::{Engine, IncomingBlocks, KvCache, LoadedModel, SequenceId, StepOutput};
use starling_kv::hash::HashSeed;
use starling_protocol::sampling::FinishReason;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::device::{Attention, DeviceBackend, DeviceMemory};
use crate::events::Publisher;
use crate::options::{BLOCK_SIZE, Dialect, ServerOptions};
use crate::request::{Finish, Output, Phase, Request, Submission, Transfer};
use crate::weights::Weights;

/// How long the connector waits for the node before it aborts the session.
pub(crate) const NODE_TIMEOUT: Duration = Duration::from_secs(5);

/// Stands in for the pressure on the device that makes the real connector write back.
const MAX_IDLE_REQUESTS: usize = 3;

/// One connection to the node.
pub(crate) struct Session {
    pub(crate) id: String,
    pub(crate) socket: UnixStream,
    outbox: UnboundedSender<String>,
    replies: Vec<Value>,
    acknowledged: u64,
    is_aborted: bool,
}

impl Session {
    pub(crate) fn new(socket: UnixStream, outbox: UnboundedSender<String>) -> Self {
        Self {
            id: rand::random::<u64>().to_string(),
            socket,
            outbox,
            replies: Vec::new(),
            acknowledged: 0,
            is_aborted: false,
        }
    }
}

struct Job {
    /// Held until the job ends. For a load, the whole prefix.
    blocks: Vec<BlockId>,
    num_tokens: usize,
    /// For a load, the waiting request and how many of `blocks` the engine had cached.
    load: Option<(SequenceId, usize)>,
    deadline: Instant,
}

pub(crate) struct Rank {
    dialect: Dialect,
    pub(crate) engine: CoreEngine<DeviceBackend>,
    pub(crate) device: DeviceMemory,
    pub(crate) num_blocks: u32,
    pub(crate) publisher: Publisher,
    attention: Attention,
    /// Changes with each flush, which makes the cached blocks unreachable.
    hash_seed: HashSeed,
    requests: BTreeMap<SequenceId, Request>,
    /// The ended requests whose blocks have yet to be written back, oldest first.
    idle: VecDeque<Request>,
    next_id: u64,
    session: Option<Session>,
    jobs: BTreeMap<u64, Job>,
    /// The blocks of aborted loads, to which the node may write until it closes the connection.
    abandoned_blocks: Vec<BlockId>,
}

impl Rank {
    pub(crate) fn new(model: &SimulatedModel, options: &ServerOptions, index: usize) -> Self {
        let capabilities = model.core_engine().capabilities().clone();
        let num_blocks = capabilities.limits.kv_blocks;
        let device = DeviceMemory::new(num_blocks);
        let backend = DeviceBackend {
            inner: model.create_backend(),
            device: device.clone(),
        };
        let grammars = Arc::new(GrammarCache::new(model.bundle(), model.card()));

        Self {
            dialect: options.dialect,
            engine: CoreEngine::new(backend, capabilities).with_grammar_cache(grammars),
            attention: Attention::new(model, device.clone()),
            device,
            num_blocks,
            publisher: Publisher::new(options, index),
            hash_seed: HashSeed(0),
            requests: BTreeMap::new(),
            idle: VecDeque::new(),
            next_id: 0,
            session: None,
            jobs: BTreeMap::new(),
            abandoned_blocks: Vec::new(),
        }
    }

    pub(crate) fn set_weights(&mut self, weights: &Weights) {
        let Weights {
            number, adapters, ..
        } = weights;
        self.engine.set_simulated_weights(*number, adapters);
        self.attention
            .reference
            .set_simulated_weights(*number, adapters);
    }

    /// Dropping the receiver aborts the request.
    pub(crate) fn add_request(&mut self, mut submission: Submission) -> UnboundedReceiver<Output> {
        let sequence = &mut submission.sequence;
        let id = SequenceId(self.take_id());
        sequence.id = id;
        sequence.hash_seed = self
            .hash_seed
            .scoped(sequence.adapter.as_deref(), submission.salt.as_deref());

        let (outputs, receiver) = unbounded_channel();
        let request = Request::new(submission, outputs);
        self.publisher.describe_blocks(&request);
        self.requests.insert(id, request);
        receiver
    }

    pub(crate) fn num_requests(&self) -> usize {
        self.requests.len()
    }

    /// Returns `None` if there is nothing to compute.
    pub(crate) fn start_step(&mut self, weights: &Weights, is_paused: bool) -> Option<StepOutput> {
        self.collect_jobs(weights);
        self.write_back(MAX_IDLE_REQUESTS, weights);
        for id in self.select_requests(|request| request.outputs.is_closed()) {
            self.remove_request(id);
        }
        if is_paused {
            return None;
        }

        for id in self.select_requests(|request| request.phase == Phase::Queued) {
            self.admit(id, weights);
        }
        let output = self.engine.step().unwrap();
        if output.idle {
            self.publisher.publish(output.events);
            return None;
        }
        Some(output)
    }

    pub(crate) fn finish_step(&mut self, output: StepOutput, weights: &Weights) {
        self.publisher.publish(output.events);

        for delta in output.deltas {
            let is_hand_off = self.is_hand_off(delta.id);
            let request = self.requests.get_mut(&delta.id).unwrap();
            let token = delta.tokens.first().map(|token| token.id);
            let finish = match delta.finish {
                _ if is_hand_off => Some(Finish::Length),
                None => None,
                Some(FinishReason::Length) => Some(Finish::Length),
                Some(FinishReason::Stop) => Some(Finish::Stop),
                Some(other) => panic!("a request ended with {other:?}: {:?}", output.errors),
            };

            let is_first = request.tokens.len() == request.sequence.prompt.len();
            request.num_cached_tokens = request
                .num_cached_tokens
                .max(delta.cached_tokens.unwrap_or(0) as usize);
            request.tokens.extend(token);
            request.hasher.extend(&request.tokens);
            request.send(token, finish);
            if (request.tokens.len()).is_multiple_of(BLOCK_SIZE) {
                self.publisher.describe_blocks(request);
            }

            // SGLang saves the prompt, and the output only when the request ends.
            if self.dialect == Dialect::Vllm || is_first || finish.is_some() {
                self.save(delta.id, weights);
            }
            if finish.is_some() {
                self.remove_request(delta.id);
            }
        }
    }

    /// Aborts all requests and forgets the cached blocks.
    pub(crate) fn flush(&mut self) {
        self.abort_requests(|_| true);
        for request in std::mem::take(&mut self.idle) {
            self.send_about(&request, "finish");
        }
        self.engine.take_events();
        self.hash_seed.0 += 1;
        self.publisher.clear();
    }

    pub(crate) fn abort_requests(&mut self, is_selected: impl Fn(&Request) -> bool) {
        for id in self.select_requests(is_selected) {
            self.requests[&id].send(None, Some(Finish::Abort));
            self.remove_request(id);
        }
    }

    /// Saves the blocks of finished requests to the host tier, except for the newest `num_kept`.
    pub(crate) fn write_back(&mut self, num_kept: usize, weights: &Weights) {
        while self.idle.len() > num_kept {
            let request = self.idle.pop_front().unwrap();
            if !self.save_all(&request, "write_back", weights) {
                self.send_about(&request, "finish");
            }
        }
    }

    pub(crate) fn evict_half(&mut self) {
        let blocks = std::iter::from_fn(|| self.engine.reserve(1));
        let blocks = Vec::from_iter(blocks.flatten());
        self.engine.release_blocks(&blocks);
        self.publisher.publish(self.engine.take_events());
    }

    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn select_requests(&self, is_selected: impl Fn(&Request) -> bool) -> Vec<SequenceId> {
        let selected = self
            .requests
            .values()
            .filter(|request| is_selected(request));
        selected.map(|request| request.sequence.id).collect()
    }

    fn remove_request(&mut self, id: SequenceId) {
        self.engine.cancel(id);
        let request = self.requests.remove(&id).unwrap();
        let may_idle = |transfer: &Transfer| transfer.num_saved_tokens >= BLOCK_SIZE;
        if self.dialect == Dialect::Vllm && request.transfer.as_ref().is_some_and(may_idle) {
            self.send_about(&request, "idle");
            // The client sees the end of its stream when the sender is dropped.
            let (outputs, _) = unbounded_channel();
            self.idle.push_back(Request { outputs, ..request });
        } else {
            self.send_about(&request, "finish");
        }
    }

    fn send_about(&self, request: &Request, kind: &str) {
        if let Some(transfer) = &request.transfer
            && self.is_current_session(&transfer.session)
        {
            self.send(&json!({"type": kind, "sequence": transfer.sequence}));
        }
    }

    /// Saves the blocks of the request that are still cached. Returns whether it sent a job.
    fn save_all(&mut self, request: &Request, kind: &str, weights: &Weights) -> bool {
        if !self.may_copy(request, weights) {
            return false;
        }

        let transfer = request.transfer.as_ref().unwrap();
        let hashes = &request.hasher.hashes()[..transfer.num_saved_tokens / BLOCK_SIZE];
        let blocks = self.engine.pin_prefix(hashes, &request.tokens);
        let message = json!({"type": "save", "save": kind, "sequence": transfer.sequence});
        self.submit_job(message, blocks, 0, hashes.len() * BLOCK_SIZE, None);
        true
    }

    /// Handles a `flush` or a `discard`.
    fn handle_order(&mut self, order: &Value, weights: &Weights) {
        let is_named = |request: &Request| {
            let transfer = request.transfer.as_ref();
            transfer.is_some_and(|it| {
                order["sequence"] == it.sequence && self.is_current_session(&it.session)
            })
        };
        let idle = self.idle.iter().position(is_named);
        let running = self.select_requests(is_named).pop();

        if let Some(request) = idle.and_then(|index| self.idle.remove(index)) {
            if order["type"] == "discard" {
                return self.send_about(&request, "finish");
            }
            self.save_all(&request, "flush", weights);
            self.idle.push_back(request);
        } else if let Some(id) = running.filter(|_| order["type"] == "flush") {
            let request = self.requests.remove(&id).unwrap();
            self.save_all(&request, "flush", weights);
            self.requests.insert(id, request);
        }
    }

    /// Whether the request's partial block is saved too, for a decode worker.
    fn is_hand_off(&self, id: SequenceId) -> bool {
        let transfer = self.requests[&id].transfer.as_ref();
        self.dialect == Dialect::Vllm && transfer.is_some_and(|transfer| transfer.is_prefill_only)
    }

    fn can_submit_jobs(&self, id: SequenceId, weights: &Weights) -> bool {
        self.may_copy(&self.requests[&id], weights)
    }

    fn may_copy(&self, request: &Request, weights: &Weights) -> bool {
        request.transfer.as_ref().is_some_and(|transfer| {
            self.is_current_session(&transfer.session)
                && weights.is_current(transfer.serial, request.sequence.adapter.as_deref())
        })
    }

    fn admit(&mut self, id: SequenceId, weights: &Weights) {
        if self.is_hand_off(id) {
            // The engine would free the partial block with the last token.
            let stop = &mut self.requests.get_mut(&id).unwrap().sequence.stop;
            stop.max_tokens = 2;
            stop.ignore_eos = true;
        }

        if !(self.can_submit_jobs(id, weights) && self.start_load(id)) {
            let request = self.requests.get_mut(&id).unwrap();
            request.phase = Phase::Running;
            self.engine.submit(request.sequence.clone()).unwrap();
        }
    }

    /// Returns whether the request waits, for its own load or for others to end.
    fn start_load(&mut self, id: SequenceId) -> bool {
        let request = self.requests.get_mut(&id).unwrap();
        let transfer = request.transfer.as_mut().unwrap();
        let mut end = transfer.num_loadable_tokens;
        if self.dialect != Dialect::Vllm {
            end -= end % BLOCK_SIZE;
        }

        let hashes = &request.hasher.hashes()[..end / BLOCK_SIZE];
        let mut blocks = self.engine.pin_prefix(hashes, &request.tokens);
        let num_local = blocks.len();
        let loads = self.jobs.values().filter(|job| job.load.is_some());
        let num_loading: usize = loads.map(|job| job.blocks.len()).sum();

        let is_worthwhile = end >= (num_local + 1) * BLOCK_SIZE;
        let must_wait =
            num_loading > 0 && num_loading + end / BLOCK_SIZE > self.num_blocks as usize / 2;
        let reserved = (is_worthwhile && !must_wait)
            .then(|| self.engine.reserve(end.div_ceil(BLOCK_SIZE) - num_local));
        let Some(Some(reserved)) = reserved else {
            self.engine.release_blocks(&blocks);
            return is_worthwhile && must_wait;
        };

        blocks.extend(reserved);
        transfer.num_loadable_tokens = 0;
        request.phase = Phase::Loading;
        let message = json!({"type": "load", "sequence": transfer.sequence});
        self.submit_job(message, blocks, num_local, end, Some((id, num_local)));
        true
    }

    fn save(&mut self, id: SequenceId, weights: &Weights) {
        if !self.can_submit_jobs(id, weights) {
            return;
        }

        let is_hand_off = self.is_hand_off(id);
        let request = self.requests.get_mut(&id).unwrap();
        let transfer = request.transfer.as_mut().unwrap();
        let num_computed = request.tokens.len() - 1;
        let start = transfer.num_saved_tokens;
        let blocks = if is_hand_off {
            self.engine.migrate_out(id, 0).unwrap().block_ids
        } else if num_computed >= start + BLOCK_SIZE {
            let hashes = &request.hasher.hashes()[..num_computed / BLOCK_SIZE];
            self.engine.pin_prefix(hashes, &request.tokens)
        } else {
            return;
        };

        let end = num_computed.min(blocks.len() * BLOCK_SIZE);
        if end <= start {
            return self.engine.release_blocks(&blocks);
        }
        transfer.num_saved_tokens = end;
        let output = request
            .tokens
            .get(start.max(request.sequence.prompt.len())..end);
        let message = json!({
            "type": "save",
            "sequence": transfer.sequence,
            "output_tokens": output.unwrap_or_default(),
        });
        self.submit_job(message, blocks, start / BLOCK_SIZE, end, None);
    }

    /// Asks the node to copy `blocks` from index `first` on.
    fn submit_job(
        &mut self,
        mut message: Value,
        blocks: Vec<BlockId>,
        first: usize,
        num_tokens: usize,
        load: Option<(SequenceId, usize)>,
    ) {
        let id = self.take_id();
        let entries = blocks.iter().enumerate().skip(first);
        message["blocks"] = entries
            .map(|(index, block)| json!([0, index, [block.0]]))
            .collect();
        message["job"] = json!(id);
        message["num_tokens"] = json!(num_tokens);
        message["step"] = json!(0);
        self.send(&message);

        let job = Job {
            blocks,
            num_tokens,
            load,
            deadline: Instant::now() + NODE_TIMEOUT,
        };
        self.jobs.insert(id, job);
    }

    fn collect_jobs(&mut self, weights: &Weights) {
        let replies = self
            .session
            .as_mut()
            .map(|session| std::mem::take(&mut session.replies));
        for reply in replies.unwrap_or_default() {
            let Some(id) = reply["job"].as_u64() else {
                self.handle_order(&reply, weights);
                continue;
            };
            if reply["type"] == "pending" {
                if let Some(job) = self.jobs.get_mut(&id) {
                    job.deadline = Instant::now() + NODE_TIMEOUT;
                }
            } else if let Some(job) = self.jobs.remove(&id) {
                self.finish_job(job, reply["num_tokens"].as_u64().unwrap() as usize);
            }
        }

        if self.jobs.values().any(|job| job.deadline <= Instant::now()) {
            self.abort_session();
        }
    }

    fn finish_job(&mut self, mut job: Job, num_tokens: usize) {
        let waiting = job
            .load
            .and_then(|(id, num_local)| Some((self.requests.get_mut(&id)?, num_local)));
        let Some((request, num_local)) = waiting else {
            return self.engine.release_blocks(&job.blocks);
        };

        if num_tokens != job.num_tokens {
            // The node offers a shorter prefix, which is tried once.
            let transfer = request.transfer.as_mut().unwrap();
            if !std::mem::replace(&mut transfer.has_failed_load, true) {
                transfer.num_loadable_tokens = num_tokens;
            }
            request.phase = Phase::Queued;
            return self.engine.release_blocks(&job.blocks);
        }

        let adapter = request.sequence.adapter.as_deref();
        self.attention
            .attend(&request.tokens[..num_tokens], adapter, &job.blocks);
        let incoming = IncomingBlocks {
            received: job.blocks.split_off(num_local),
            local: job.blocks,
            num_computed_tokens: num_tokens,
        };
        request.phase = Phase::Running;
        request.num_cached_tokens = num_tokens;
        self.engine
            .migrate_in(request.sequence.clone(), incoming)
            .unwrap();
    }

    pub(crate) fn open_session(&mut self, session: Session) {
        self.session = Some(session);
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.active_session().is_some()
    }

    pub(crate) fn awaits_acknowledgement(&self, serial: u64) -> bool {
        self.active_session()
            .is_some_and(|session| session.acknowledged < serial)
    }

    fn is_current_session(&self, id: &str) -> bool {
        self.active_session()
            .is_some_and(|session| session.id == id)
    }

    fn active_session(&self) -> Option<&Session> {
        self.session.as_ref().filter(|session| !session.is_aborted)
    }

    pub(crate) fn send(&self, message: &Value) {
        if let Some(session) = self.active_session() {
            session.outbox.send(format!("{message}\n")).ok();
        }
    }

    pub(crate) fn receive(&mut self, message: Value) {
        let session = self.session.as_mut().unwrap();
        match message["type"].as_str().unwrap() {
            "registered" => {}
            "acknowledged" => session.acknowledged = message["serial"].as_u64().unwrap(),
            "pending" | "done" | "flush" | "discard" => session.replies.push(message),
            _ => panic!("the node sent {message}"),
        }
    }

    /// Half-closes the connection, and lets the waiting requests compute their prompts.
    pub(crate) fn abort_session(&mut self) {
        if let Some(session) = &mut self.session {
            session.socket.shutdown(Shutdown::Write).ok();
            session.is_aborted = true;
        }

        for job in std::mem::take(&mut self.jobs).into_values() {
            let Some((id, _)) = job.load else {
                self.engine.release_blocks(&job.blocks);
                continue;
            };
            self.abandoned_blocks.extend(job.blocks);
            if let Some(request) = self.requests.get_mut(&id) {
                request.phase = Phase::Queued;
            }
        }
    }

    pub(crate) fn close_session(&mut self) {
        self.abort_session();
        self.session = None;
        self.engine
            .release_blocks(&std::mem::take(&mut self.abandoned_blocks));
    }
}
