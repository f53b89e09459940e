//! The worker actor's part of migrating sequences to another worker: pins their blocks for
//! transfer as they fill, then performs cutover, which stops a sequence here so that the target can
//! resume it.
//!
//! Cutover happens at most once per sequence, between steps, after all its tokens were sent to the
//! request's output channel.

use std::sync::atomic::Ordering;
use std::time::Instant;

use itertools::Itertools;
use starling_engine::KvCache;

use crate::worker::engine_driver::request_table::RequestTable;
use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::engine_handle::mailbox::Mailbox;
use crate::worker::engine_handle::migration::{
    MigratingRequest, MigrationUpdate, OutboundMigration,
};
use crate::worker::engine_handle::request::{EngineRequestId, RequestOutput};

#[derive(Debug)]
pub(crate) struct OutboundMigrations {
    mailbox: Mailbox,
    migrations: Vec<(EngineRequestId, OutboundMigration)>,
}

impl OutboundMigrations {
    pub(crate) fn new(mailbox: Mailbox) -> Self {
        Self {
            mailbox,
            migrations: Vec::new(),
        }
    }

    /// Drops the migration, which ends its transfer, if the request is not running.
    pub(crate) fn add(
        &mut self,
        requests: &RequestTable,
        request: MigratingRequest,
        migration: OutboundMigration,
    ) {
        let key = match request {
            MigratingRequest::Prefill(key) => Some(key),
            MigratingRequest::Attempt(id, attempt) => {
                requests.find(|request| request.migratable_as == Some((id, attempt)))
            }
        };
        self.migrations.extend(key.map(|key| (key, migration)));
    }

    /// Returns the requests for which the target has requested cutover of every unfinished choice.
    fn requests_ready_for_cutover(&self, requests: &RequestTable) -> Vec<EngineRequestId> {
        let requested = self.migrations.iter().filter(|(_, migration)| {
            let cutover = migration.cutover.as_ref();
            cutover.is_some_and(|is_requested| is_requested.load(Ordering::Acquire))
        });
        requested
            .filter(|(key, migration)| requests.sequence(*key, migration.choice).is_some())
            .counts_by(|(key, _)| *key)
            .into_iter()
            .filter_map(|(key, count)| (count == requests.num_unfinished(key)).then_some(key))
            .collect()
    }

    /// Pins newly filled blocks and performs due cutovers. The last step's outputs must already be
    /// delivered.
    pub(crate) fn advance(
        &mut self,
        kv: &mut dyn KvCache,
        requests: &mut RequestTable,
        step_end: Instant,
    ) {
        if self.migrations.is_empty() {
            return;
        }
        let ready_keys = self.requests_ready_for_cutover(requests);

        // The choices of a request cut over together, so one that is not ready delays them all.
        let mut delayed_keys = Vec::new();
        for (key, migration) in &self.migrations {
            if let Some(id) = requests.sequence(*key, migration.choice)
                && !kv.poll_cutover(id, step_end)
            {
                delayed_keys.push(*key);
            }
        }

        let mailbox = &self.mailbox;
        self.migrations.retain_mut(|(key, migration)| {
            // Returning `false` drops the migration and closes its channel, which notifies the task
            // that serves the transfer.
            if migration.updates.is_closed() {
                return false;
            }

            let key = *key;
            let Some(id) = requests.sequence(key, migration.choice) else {
                if requests.get_mut(key).is_some() {
                    migration.updates.try_send(MigrationUpdate::Finished).ok();
                }
                return false;
            };

            kv.flush_sequence(id);
            if !migration.started && kv.is_flushing(id, step_end) {
                return true;
            }

            let at_capacity = migration.next_block + 1 >= migration.max_blocks;
            let cut_over = match &migration.cutover {
                Some(_) => {
                    ready_keys.contains(&key) || (at_capacity && requests.num_unfinished(key) == 1)
                }
                None => requests.num_output_tokens(key) > 0,
            };
            if at_capacity && !cut_over && migration.cutover.is_some() {
                // This choice is about to outgrow the blocks reserved on the target, but cannot cut
                // over without the request's other choices. Abandon the migration; it is retried
                // later.
                return false;
            }

            if cut_over && !delayed_keys.contains(&key) {
                let Some(exported) = kv.migrate_out(id, migration.next_block) else {
                    return false;
                };
                if let Some(request) = requests.remove_sequence(key, id) {
                    request.outbox.try_send(RequestOutput::MigratedOut).ok();
                }

                let update = MigrationUpdate::Cutover {
                    pins: BlockGuard::new(exported.block_ids, mailbox),
                    tokens: exported.tokens,
                    num_computed_tokens: exported.num_computed_tokens,
                };
                // If the target has disconnected, the blocks are unpinned and the client retries
                // the request.
                migration.updates.try_send(update).ok();
                return false;
            }

            let Some(block_ids) = kv.pin_sequence_blocks(id, migration.next_block) else {
                return false;
            };
            migration.next_block += block_ids.len();
            let initial = !std::mem::replace(&mut migration.started, true);
            if block_ids.is_empty() && !initial {
                return true;
            }

            let pins = BlockGuard::new(block_ids, mailbox);
            let update = MigrationUpdate::FullBlocks { pins, initial };
            migration.updates.try_send(update).is_ok()
        });
    }
}
