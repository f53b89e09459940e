//! Runs the production service discovery state machine (the *directory*) on simulated nodes, over
//! simulated TCP. Scenarios enable it per node.
//!
//! A `slot` is the index of a simulated process, and a `name` is the index of a node name.

use std::time::Duration;

use starling_cluster::discovery::{
    DirectoryEffect, DirectoryRequest, DirectoryResponse, DirectoryStateMachine, LocalRecord,
    NodeRecord,
};
use starling_cluster::membership::{Peer, RecordBroadcast};
use starling_ids::NodeId;

use super::tcp::{TcpRequest, TcpResponse};
use super::{Event, World};
use crate::{Micros, SECOND};

const REQUEST_TIMEOUT: Micros = 2 * SECOND;

/// Directory state of one node.
pub(crate) struct Directory {
    machine: DirectoryStateMachine,
    local_record: LocalRecord,
    tick_at: Option<Micros>,
    pub(crate) snapshots_published: u64,
}

impl World {
    /// Starts a directory on the node in `slot`. `init` fills in its first record.
    pub fn start_directory(&mut self, slot: usize, init: impl FnOnce(&mut NodeRecord)) {
        let Some(driver) = self.nodes[slot].driver.as_ref() else {
            return;
        };
        let identity = driver.identity().clone();
        let Some(node) = identity.node.clone() else {
            return;
        };

        let mut record = NodeRecord::new(node, identity.incarnation, identity.address());
        record.version = 1;
        init(&mut record);
        let local_record = LocalRecord::new(record);

        let seed = self.random_index(usize::MAX) as u64;
        let machine = DirectoryStateMachine::new(
            local_record.get(),
            seed,
            self.nodes[slot].local_time(self.now),
        );
        self.nodes[slot].directory = Some(Box::new(Directory {
            machine,
            local_record,
            tick_at: None,
            snapshots_published: 0,
        }));

        self.sync_directory_members(slot);
    }

    /// Updates the record of the node in `slot` and returns the new version.
    pub fn publish(&mut self, slot: usize, change: impl FnOnce(&mut NodeRecord)) -> u64 {
        let Some(directory) = self.nodes[slot].directory.as_ref() else {
            return 0;
        };
        let local_record = directory.local_record.clone();
        if let Err(error) = local_record.update(change) {
            self.invariants
                .record_violation(self.now, || format!("node {slot} cannot publish: {error}"));
        }
        let (record, delta) = local_record.get_with_delta();
        let version = record.version;
        self.with_directory(slot, |machine, now| {
            machine.set_local_record(record, delta, now)
        });
        version
    }

    /// Number of live nodes that hold the complete record of `name` at `version` or later.
    pub fn replica_count(&self, name: usize, version: u64) -> usize {
        let node = &self.names[name];
        let has_replica = |slot: usize| {
            let directory = self.nodes[slot].directory.as_ref();
            let record = directory.and_then(|directory| directory.machine.store().record(node));
            record.is_some_and(|record| record.version >= version && !record.partial)
        };
        self.live()
            .filter(|slot| self.nodes[*slot].name == name || has_replica(*slot))
            .count()
    }

    /// Whether every live node holds the latest complete version of every record.
    pub fn records_converged(&self) -> bool {
        let mut directories = self
            .live()
            .filter_map(|slot| self.nodes[slot].directory.as_ref());
        let Some(first) = directories
            .next()
            .map(|directory| directory.machine.store())
        else {
            return true;
        };
        let num_live = self.live().count();
        let has_same_digest = |directory: &Directory| {
            directory.machine.store().digest().root() == first.digest().root()
        };
        first.digest().len() == num_live
            && first.outdated().is_empty()
            && directories.all(|directory| has_same_digest(directory))
    }

    pub(super) fn sync_directory_members(&mut self, slot: usize) {
        let node = &self.nodes[slot];
        let (Some(driver), true) = (node.driver.as_ref(), node.directory.is_some()) else {
            return;
        };
        let members = driver.members();
        self.with_directory(slot, |machine, now| machine.set_members(&members, now));
    }

    pub(super) fn on_record_broadcast(&mut self, slot: usize, broadcast: &RecordBroadcast) {
        self.with_directory(slot, |machine, now| machine.on_broadcast(broadcast, now));
    }

    pub(super) fn tick_directory(&mut self, slot: usize) {
        let Some(directory) = self.nodes[slot].directory.as_mut() else {
            return;
        };
        if directory.tick_at != Some(self.now) {
            return;
        }
        directory.tick_at = None;
        self.with_directory(slot, |machine, now| machine.tick(now));
    }

    pub(super) fn serve_directory_request(
        &mut self,
        slot: usize,
        from: &NodeId,
        request: &DirectoryRequest,
    ) -> Option<DirectoryResponse> {
        let mut response = None;
        self.with_directory(slot, |machine, now| {
            response = Some(machine.handle_request(from, request, now))
        });
        response
    }

    pub(super) fn on_directory_response(
        &mut self,
        slot: usize,
        request_id: u64,
        response: Option<DirectoryResponse>,
    ) {
        self.with_directory(slot, |machine, now| {
            machine.on_response(request_id, response, now)
        });
    }

    fn with_directory(
        &mut self,
        slot: usize,
        action: impl FnOnce(&mut DirectoryStateMachine, Duration),
    ) {
        let node = &mut self.nodes[slot];
        let Some(mut directory) = node.directory.take() else {
            return;
        };
        if node.frozen || node.driver.is_none() {
            node.directory = Some(directory);
            return;
        }

        action(&mut directory.machine, node.local_time(self.now));
        let effects = directory.machine.take_effects();

        let at = node
            .wake_time(directory.machine.next_tick(), self.now)
            .max(self.now + 1);
        if directory.tick_at.is_none_or(|queued| at < queued) {
            directory.tick_at = Some(at);
            self.queue.push(at, Event::DirectoryTick(slot));
        }

        directory.snapshots_published += effects
            .iter()
            .filter(|effect| matches!(effect, DirectoryEffect::Publish(_)))
            .count() as u64;
        self.nodes[slot].directory = Some(directory);

        for effect in effects {
            self.apply_directory_effect(slot, effect);
        }
    }

    fn apply_directory_effect(&mut self, slot: usize, effect: DirectoryEffect) {
        match effect {
            DirectoryEffect::SendRequest {
                request_id,
                to,
                request,
            } => self.send_directory_request(slot, request_id, &to, request),
            DirectoryEffect::Announce(version, delta) => {
                self.with_driver(slot, |driver, _| driver.announce_version(version, delta));
            }
            DirectoryEffect::Publish(_) | DirectoryEffect::Down(..) => {}
        }
    }

    fn send_directory_request(
        &mut self,
        slot: usize,
        request_id: u64,
        to: &NodeId,
        request: DirectoryRequest,
    ) {
        let store = self.nodes[slot]
            .directory
            .as_ref()
            .map(|directory| directory.machine.store());
        let member = store.and_then(|store| store.member(to)).cloned();
        let Some(member) = member else {
            self.on_directory_response(slot, request_id, None);
            return;
        };
        let peer = Peer {
            node: member.node,
            incarnation: member.incarnation,
            address: member.address,
        };
        let connection = self.new_connection(slot, peer, REQUEST_TIMEOUT);
        self.connect(connection, TcpRequest::Directory(request_id, request));
    }
}

/// Returns the response that represents a failed directory request.
pub(super) fn directory_failure(request_id: u64) -> TcpResponse {
    TcpResponse::Directory(request_id, None)
}
