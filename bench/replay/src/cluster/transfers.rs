//! Simulates peer pulls and disaggregated prefill.
//!
//! Blocks cross the producer's outbound and the consumer's inbound link. Workers with a host tier
//! pull from host memory to host memory, as with the vLLM connector.
//!
//! Other transfers connect the devices. The consumer reserves blocks, the producer pins or computes
//! its own, and both hold them until the last one has arrived. Each operation on a device waits for
//! the worker's running step to end.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::ops::Range;
use std::time::Duration;

use starling_engine::{IncomingBlocks, MigratedSequence, SequenceId};
use starling_kv::pool::BlockId;
use starling_protocol::disagg::KvSource;

use super::events::Command;
use super::{Event, ReplayCluster};
use crate::config::ReplayConfig;
use crate::link::Link;
use crate::offload::Prefix;
use crate::worker::StepToken;

/// The workers' network links and the transfers in progress.
#[derive(Debug)]
pub(super) struct Transfers {
    /// By worker; empty if transfers are disabled.
    outbound: Vec<Link>,
    inbound: Vec<Link>,
    /// By request.
    active: BTreeMap<usize, Transfer>,
}

#[derive(Debug)]
struct Transfer {
    producer: usize,
    consumer: usize,
    prompt: Prefix,
    /// The indexes of the blocks to send.
    blocks: Range<usize>,
    is_move: bool,
    /// The consumer's device blocks: its cached prefix, and the destination of the following blocks.
    cached: Vec<BlockId>,
    reserved: Vec<BlockId>,
    /// The producer's blocks.
    pinned: Vec<BlockId>,
    /// Blocks that arrive by the deadline.
    received: usize,
    ends_at: Duration,
    deadline: Duration,
    prefill: PrefillState,
}

#[derive(Debug)]
enum PrefillState {
    /// The producer has not been asked to compute anything.
    None,
    Running,
    Migrated(MigratedSequence),
    /// The first token was also the last.
    Finished,
}

impl Transfer {
    /// Returns the index in the prompt of the next block to send.
    fn next_block(&self) -> usize {
        self.blocks.start + self.received
    }
}

impl Transfers {
    pub(super) fn new(config: &ReplayConfig) -> Self {
        let links = |bandwidth| vec![Link::new(config.kv.block_bytes(), bandwidth); config.workers];
        let links = config.kv.network_bandwidth.map(links).unwrap_or_default();
        Self {
            outbound: links.clone(),
            inbound: links,
            active: BTreeMap::new(),
        }
    }

    /// Sends a request's next blocks, given the times at which the producer has them ready.
    fn send_blocks(
        &mut self,
        request: usize,
        ready: impl Iterator<Item = Duration>,
        now: Duration,
    ) {
        let Some(transfer) = self.active.get_mut(&request) else {
            return;
        };
        for ready_at in ready {
            let sent_at = self.outbound[transfer.producer].send_block(now);
            let received_at = self.inbound[transfer.consumer].send_block(now);
            let arrives_at = ready_at.max(sent_at).max(received_at);
            transfer.ends_at = transfer.ends_at.max(arrives_at).min(transfer.deadline);
            if arrives_at > transfer.deadline {
                break;
            }
            transfer.received += 1;
        }
    }
}

impl ReplayCluster<'_> {
    /// Describes a transfer of the prefix that `source` names.
    fn new_transfer(&mut self, consumer: usize, request: usize, source: &KvSource) -> Transfer {
        let prompt = Prefix {
            tokens: self.take_prompt(request),
            hashes: self.requests[request].hashes.clone(),
        };
        Transfer {
            producer: self.worker_index(&source.worker),
            consumer,
            blocks: 0..prompt.hashes.len().min(source.blocks as usize),
            prompt,
            is_move: source.is_move && self.config.kv.is_exclusive,
            cached: Vec::new(),
            reserved: Vec::new(),
            pinned: Vec::new(),
            received: 0,
            ends_at: self.now,
            deadline: Duration::MAX,
            prefill: PrefillState::None,
        }
    }

    /// Sets the deadline of a pull. Returns false if the consumer predicts that recomputing is faster.
    fn set_deadline(&self, pull: &mut Transfer, source: &KvSource) -> bool {
        let cost_model = self.workers[pull.consumer].pull_cost_model(source.read_ms);
        let timeout = cost_model.pull_timeout(pull.blocks.len() as u32);
        pull.deadline = self.now + timeout.unwrap_or_default();
        timeout.is_some()
    }

    /// Starts a pull between two host tiers.
    pub(super) fn open_pull(&mut self, consumer: usize, request: usize, source: &KvSource) {
        let mut pull = self.new_transfer(consumer, request, source);
        pull.blocks.start = self.workers[consumer].count_in_host(&pull.prompt);
        let is_viable = !pull.blocks.is_empty() && self.set_deadline(&mut pull, source);

        let producer = pull.producer;
        let worker = &self.workers[producer];
        let needs_flush = worker.count_on_device(&pull.prompt) > worker.count_in_host(&pull.prompt);
        self.transfers.active.insert(request, pull);

        if !is_viable {
            self.finish_pull(request);
        } else if needs_flush {
            self.send(1, Event::Command(producer, Command::FlushPrefix(request)));
        } else {
            self.send_from_host(request);
        }
    }

    /// Sends a prefix from the producer's offload tiers, after copying there what only its device has.
    pub(super) fn send_from_host(&mut self, request: usize) {
        let Some(pull) = self.transfers.active.get(&request) else {
            return;
        };
        let worker = &mut self.workers[pull.producer];
        let on_device = pull.prompt.truncated(worker.count_on_device(&pull.prompt));
        let Some(tiers) = &mut worker.tiers else {
            return;
        };

        let flushed_at = tiers.flush(&on_device, self.now);
        let chain = &pull.prompt.hashes[pull.blocks.clone()];
        let blocks = tiers.read(chain, self.now, pull.deadline);
        let ready = blocks.into_iter().map(|(_, at)| at);
        self.transfers.send_blocks(request, ready, flushed_at);

        let ends_at = self.transfers.active[&request].ends_at;
        let delay = ends_at.saturating_sub(self.now) + self.config.network_latency;
        self.schedule(delay, Event::Pulled(request));
    }

    /// Caches the pulled blocks in the consumer's host memory, and submits the request.
    pub(super) fn finish_pull(&mut self, request: usize) {
        let Some(pull) = self.transfers.active.remove(&request) else {
            return;
        };

        if pull.is_move && pull.next_block() == pull.blocks.end {
            self.workers[pull.producer].demote_moved(&pull.prompt);
        }
        if let Some(tiers) = &mut self.workers[pull.consumer].tiers {
            tiers.save(&pull.prompt.truncated(pull.next_block()), self.now);
        }

        self.submit_pulled(request, &pull);
        self.send_worker_update(pull.consumer);
        self.step(pull.consumer);
    }

    fn submit_pulled(&mut self, request: usize, pull: &Transfer) {
        self.requests[request].stats.peer_tokens = pull.received as u32 * self.config.kv.block_size;
        let sequence = self.sequence_request(request, pull.prompt.tokens.clone());
        self.workers[pull.consumer]
            .submit(&sequence, &pull.prompt.hashes)
            .ok();
    }

    /// Reserves the consumer's blocks and contacts the producer. Prefills locally if the consumer
    /// lacks capacity or predicts that recomputing is faster.
    pub(super) fn open_transfer(&mut self, consumer: usize, request: usize, source: &KvSource) {
        let mut transfer = self.new_transfer(consumer, request, source);
        let producer = transfer.producer;

        let scheduler = &mut self.workers[consumer].scheduler;
        let prefix = &transfer.prompt.hashes[transfer.blocks.clone()];
        transfer.cached = scheduler.pin_prefix(prefix, &transfer.prompt.tokens);
        // A remote prefill also transfers the partial last block.
        transfer.blocks = transfer.cached.len()..prefix.len() + usize::from(source.compute);
        transfer.reserved = scheduler.reserve(transfer.blocks.len()).unwrap_or_default();

        let is_viable = !transfer.reserved.is_empty()
            && (source.compute || self.set_deadline(&mut transfer, source));
        self.transfers.active.insert(request, transfer);

        if !is_viable {
            return self.import_blocks(request);
        }
        let command = if source.compute {
            Command::SubmitPrefill(request)
        } else {
            Command::PinPrefix(request)
        };
        self.send(1, Event::Command(producer, command));
    }

    /// Sends the part of the prefix that is on the producer's device.
    pub(super) fn pin_prefix(&mut self, request: usize) {
        let Some(transfer) = self.transfers.active.get_mut(&request) else {
            return;
        };
        let scheduler = &mut self.workers[transfer.producer].scheduler;
        let prefix = &transfer.prompt.hashes[..transfer.blocks.end];
        transfer.pinned = scheduler.pin_prefix(prefix, &transfer.prompt.tokens);

        let blocks = transfer.pinned.len().saturating_sub(transfer.next_block());
        let ready = repeat_n(self.now, blocks);
        self.transfers.send_blocks(request, ready, self.now);
        self.close_transfer(request);
    }

    pub(super) fn submit_prefill(&mut self, request: usize) {
        let Some(transfer) = self.transfers.active.get(&request) else {
            return;
        };
        let sequence = self.sequence_request(request, transfer.prompt.tokens.clone());
        let submitted = self.workers[transfer.producer].submit(&sequence, &transfer.prompt.hashes);
        match (submitted, self.transfers.active.get_mut(&request)) {
            (Ok(_), Some(transfer)) => transfer.prefill = PrefillState::Running,
            _ => self.close_transfer(request),
        }
    }

    /// Sends the blocks that a step computed for other workers, and migrates the sequences that have
    /// their first token.
    pub(super) fn send_prefilled_blocks(&mut self, producer: usize, tokens: &[StepToken]) {
        let is_running = |transfer: &Transfer| {
            transfer.producer == producer && matches!(transfer.prefill, PrefillState::Running)
        };
        let active = self.transfers.active.iter();
        let requests: Vec<usize> = active
            .filter_map(|(request, transfer)| is_running(transfer).then_some(*request))
            .collect();

        for request in requests {
            let Some(transfer) = self.transfers.active.get_mut(&request) else {
                continue;
            };

            let scheduler = &mut self.workers[producer].scheduler;
            let id = SequenceId(request as u64);
            let from = transfer.next_block();
            let is_prefilled = tokens.iter().any(|token| token.update.id == id);
            let blocks = if !is_prefilled {
                scheduler.pin_sequence_blocks(id, from).unwrap_or_default()
            } else if let Some(mut migrated) = scheduler.migrate_out(id, from) {
                let blocks = std::mem::take(&mut migrated.block_ids);
                transfer.prefill = PrefillState::Migrated(migrated);
                blocks
            } else {
                transfer.prefill = PrefillState::Finished;
                Vec::new()
            };

            let ready = repeat_n(self.now, blocks.len());
            transfer.pinned.extend(blocks);
            self.transfers.send_blocks(request, ready, self.now);
            if is_prefilled {
                self.workers[producer].finish(id, self.now);
                self.close_transfer(request);
            }
        }
    }

    /// Schedules the end of a transfer whose blocks have all been queued on the links.
    fn close_transfer(&mut self, request: usize) {
        let Some(transfer) = self.transfers.active.get_mut(&request) else {
            return;
        };
        let delay = transfer.ends_at.saturating_sub(self.now) + self.config.network_latency;
        let pinned = std::mem::take(&mut transfer.pinned);
        let release = Event::Command(transfer.producer, Command::ReleaseBlocks(pinned));
        let import = Event::Command(transfer.consumer, Command::ImportBlocks(request));
        self.schedule(delay, release);
        self.schedule(delay, import);
    }

    /// Hands the received blocks to the consumer's scheduler and starts or resumes the request.
    pub(super) fn import_blocks(&mut self, request: usize) {
        let Some(mut transfer) = self.transfers.active.remove(&request) else {
            return;
        };

        let consumer = transfer.consumer;
        let scheduler = &mut self.workers[consumer].scheduler;
        scheduler.release_blocks(&transfer.reserved.split_off(transfer.received));

        // The router is not told of these admissions. A rejected request never completes and counts
        // as failed.
        if let PrefillState::Migrated(migrated) = transfer.prefill {
            let mut sequence = self.sequence_request(request, migrated.tokens.into());
            sequence.resumed_tokens = 1;
            sequence.stop.max_tokens -= 1;
            let incoming = IncomingBlocks {
                local: transfer.cached,
                received: transfer.reserved,
                num_computed_tokens: migrated.num_computed_tokens,
            };

            let worker = &mut self.workers[consumer];
            worker
                .migrate_in(&sequence, &transfer.prompt.hashes, incoming)
                .ok();
            self.result.remote_prefills += 1;
            return;
        }

        let first = transfer.cached.len();
        scheduler.commit_blocks(
            self.seed,
            &transfer.prompt.tokens,
            first,
            &transfer.reserved,
        );
        scheduler.release_blocks(&transfer.cached);
        if matches!(transfer.prefill, PrefillState::None) {
            self.submit_pulled(request, &transfer);
        }
    }
}
