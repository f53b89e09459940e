//! Simulates peer pulls and disaggregated prefill.
//!
//! The consumer reserves device blocks and the producer pins its own, or onboards them from its
//! offload tiers, or computes them. Both hold the blocks until the last one has crossed the
//! producer's outbound and the consumer's inbound link. As with an in-process engine, each of these
//! operations waits for the worker's running step to end.

use std::collections::BTreeMap;
use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Duration;

use starling_engine::{IncomingBlocks, MigratedSequence, SequenceId};
use starling_ids::{BlockHash, TokenId};
use starling_kv::pool::BlockId;
use starling_protocol::disagg::KvSource;

use super::events::Command;
use super::{Event, ReplayCluster};
use crate::config::{BLOCK_SIZE, ReplayConfig};
use crate::link::Link;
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
    prompt: Arc<[TokenId]>,
    hashes: Arc<[BlockHash]>,
    /// The consumer's blocks: its cached prefix, and the destination of the following blocks.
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
        self.cached.len() + self.received
    }

    fn end_block(&self) -> usize {
        self.cached.len() + self.reserved.len()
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

    /// Sends a request's next blocks, given the times at which they are on the producer's device.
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
    /// Reserves the consumer's blocks and contacts the producer. Prefills locally if the consumer
    /// lacks capacity or predicts that recomputing is faster.
    pub(super) fn open_transfer(&mut self, consumer: usize, request: usize, source: &KvSource) {
        let prompt = self.take_prompt(request);
        let hashes = self.requests[request].hashes.clone();
        let producer = self.worker_index(&source.worker);

        let worker = &mut self.workers[consumer];
        let prefix = &hashes[..hashes.len().min(source.blocks as usize)];
        let cached = worker.scheduler.pin_prefix(prefix, &prompt);
        // A remote prefill also transfers the partial last block.
        let missing = prefix.len() - cached.len() + usize::from(source.compute);
        let reserved = worker.reserve(missing, self.now).unwrap_or_default();

        let deadline = if source.compute {
            Some(Duration::MAX)
        } else {
            let cost_model = worker.pull_cost_model(source.read_ms);
            let timeout = cost_model.pull_timeout(missing as u32);
            timeout.map(|timeout| self.now + timeout)
        };
        let is_viable = deadline.is_some() && !reserved.is_empty();

        let transfer = Transfer {
            producer,
            consumer,
            prompt,
            hashes,
            cached,
            reserved,
            pinned: Vec::new(),
            received: 0,
            ends_at: self.now,
            deadline: deadline.unwrap_or_default(),
            prefill: PrefillState::None,
        };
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
        let producer = transfer.producer;
        let worker = &mut self.workers[producer];
        let prefix = &transfer.hashes[..transfer.end_block()];
        transfer.pinned = worker.scheduler.pin_prefix(prefix, &transfer.prompt);
        let needs_onboarding = worker.tiers.is_some() && transfer.pinned.len() < prefix.len();
        let blocks = transfer.pinned.len().saturating_sub(transfer.next_block());
        let ready = repeat_n(self.now, blocks);
        self.transfers.send_blocks(request, ready, self.now);
        if needs_onboarding {
            self.send(0, Event::Command(producer, Command::OnboardPrefix(request)));
        } else {
            self.close_transfer(request);
        }
    }

    /// Sends the part of the prefix that is in the producer's offload tiers, through its device.
    pub(super) fn onboard_prefix(&mut self, request: usize) {
        let Some(transfer) = self.transfers.active.get_mut(&request) else {
            return;
        };
        let worker = &mut self.workers[transfer.producer];
        let chain = &transfer.hashes[transfer.next_block()..transfer.end_block()];
        let mut blocks = Vec::new();
        if let Some(tiers) = &mut worker.tiers {
            blocks = tiers.read(chain, self.now, transfer.deadline);
            tiers.record_access(&chain[..blocks.len()]);
        }
        let reserved = worker.reserve(blocks.len(), self.now).unwrap_or_default();
        let ready = blocks.into_iter().take(reserved.len()).map(|(_, at)| at);
        transfer.pinned.extend(reserved);
        self.transfers.send_blocks(request, ready, self.now);
        self.close_transfer(request);
    }

    pub(super) fn submit_prefill(&mut self, request: usize) {
        let Some(transfer) = self.transfers.active.get(&request) else {
            return;
        };
        let sequence = self.sequence_request(request, transfer.prompt.clone());
        let submitted = self.workers[transfer.producer].submit(&sequence, &transfer.hashes);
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
                .migrate_in(&sequence, &transfer.hashes, incoming)
                .ok();
            self.result.remote_prefills += 1;
            return;
        }

        let first = transfer.cached.len();
        scheduler.commit_blocks(self.seed, &transfer.prompt, first, &transfer.reserved);
        scheduler.release_blocks(&transfer.cached);
        if matches!(transfer.prefill, PrefillState::None) {
            self.requests[request].stats.peer_tokens = transfer.received as u32 * BLOCK_SIZE;
            let sequence = self.sequence_request(request, transfer.prompt);
            self.workers[consumer]
                .submit(&sequence, &transfer.hashes)
                .ok();
        }
    }
}
