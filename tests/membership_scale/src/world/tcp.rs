//! Simulated TCP for member list syncs (push/pull), fallback probes and service discovery
//! (directory) requests.
//!
//! Connecting takes one round trip for TCP and one for TLS, and lost segments are retransmitted. A
//! frozen process accepts connections but does not respond. Connections to a dead process are
//! refused, or time out if host failures are enabled.

use std::net::SocketAddr;

use starling_cluster::discovery::{DirectoryRequest, DirectoryResponse};
use starling_cluster::membership::{
    MAX_PUSH_PULL_BYTES, Peer, TCP_PROBE_TIMEOUT, TcpProbeKind, TcpProbeResult,
};

use super::discovery::directory_failure;
use super::{Event, World, address_index};
use crate::convergence::SimIncarnation;
use crate::{Micros, SECOND};

/// Timeout for all rounds of one sync.
const PUSH_PULL_TIMEOUT: Micros = 5 * SECOND;
const PROBE_TIMEOUT: Micros = TCP_PROBE_TIMEOUT.as_micros() as Micros;
/// Messages buffered for a frozen process.
const MAX_BACKLOG: usize = 64;
/// Framing and TLS record bytes per message.
const MESSAGE_OVERHEAD: usize = 64;

/// Arrival of a message at one end of a connection.
pub(crate) enum TcpEvent {
    Request(Connection, TcpRequest),
    Response(Connection, TcpResponse),
}

#[derive(Clone)]
pub(crate) struct Connection {
    client: usize,
    incarnation: SimIncarnation,
    peer: Peer,
    deadline: Micros,
}

pub(crate) enum TcpRequest {
    PushPull(Vec<u8>),
    Probe(TcpProbeKind),
    /// Request ID and body.
    Directory(u64, DirectoryRequest),
}

pub(crate) enum TcpResponse {
    PushPull(Vec<u8>),
    PushPullFailed,
    Probe(TcpProbeResult),
    /// A connect probe succeeded or timed out; neither shows whether the member is alive.
    Inconclusive,
    Directory(u64, Option<DirectoryResponse>),
}

impl TcpResponse {
    /// Returns the failure that the client observes if this response is lost.
    fn into_failure(self) -> Self {
        match self {
            Self::PushPull(_) | Self::PushPullFailed => Self::PushPullFailed,
            Self::Probe(_) => Self::Probe(TcpProbeResult::NoResponse),
            Self::Inconclusive => Self::Inconclusive,
            Self::Directory(request_id, _) => directory_failure(request_id),
        }
    }
}

impl World {
    pub(super) fn start_push_pull(&mut self, slot: usize, peer: Peer) {
        self.push_pulls += 1;
        let Some(driver) = self.nodes[slot].driver.as_mut() else {
            return;
        };
        let body = driver.start_push_pull();
        let connection = self.new_connection(slot, peer, PUSH_PULL_TIMEOUT);
        self.connect(connection, TcpRequest::PushPull(body));
    }

    pub(super) fn start_tcp_probe(&mut self, slot: usize, peer: Peer, kind: TcpProbeKind) {
        self.tcp_probes += 1;
        let connection = self.new_connection(slot, peer, PROBE_TIMEOUT);
        self.connect(connection, TcpRequest::Probe(kind));
    }

    pub(super) fn new_connection(&self, client: usize, peer: Peer, timeout: Micros) -> Connection {
        Connection {
            client,
            incarnation: self.nodes[client].incarnation,
            peer,
            deadline: self.now + timeout,
        }
    }

    /// Takes two round trips to connect, then sends the request.
    pub(super) fn connect(&mut self, connection: Connection, request: TcpRequest) {
        let Some(latency) = self.handshake_latency(&connection, 2, self.now) else {
            self.time_out(connection, &request);
            return;
        };
        if self.server(&connection.peer.address).is_none() {
            self.refuse_connection(connection, &request, latency);
            return;
        }
        let rest = self.handshake_latency(&connection, 2, self.now + latency);
        match rest.and_then(|rest| {
            Some(rest + self.one_way_latency(&connection, true, self.now + latency + rest)?)
        }) {
            Some(rest) => self.schedule_request(self.now + latency + rest, connection, request),
            None => self.time_out(connection, &request),
        }
    }

    fn schedule_request(&mut self, at: Micros, connection: Connection, request: TcpRequest) {
        match &request {
            TcpRequest::PushPull(body) => self.record_tcp_bytes(connection.client, body.len()),
            TcpRequest::Directory(_, body) => {
                self.record_tcp_bytes(connection.client, encoded_len(body))
            }
            TcpRequest::Probe(_) => {}
        }
        self.queue
            .push(at, Event::Tcp(TcpEvent::Request(connection, request)));
    }

    fn schedule_response(&mut self, at: Micros, connection: Connection, response: TcpResponse) {
        self.queue
            .push(at, Event::Tcp(TcpEvent::Response(connection, response)));
    }

    /// Fails the request at its deadline.
    fn time_out(&mut self, connection: Connection, request: &TcpRequest) {
        let response = match request {
            TcpRequest::PushPull(_) => TcpResponse::PushPullFailed,
            TcpRequest::Probe(TcpProbeKind::Connect) => TcpResponse::Inconclusive,
            TcpRequest::Probe(TcpProbeKind::Ping) => TcpResponse::Probe(TcpProbeResult::NoResponse),
            TcpRequest::Directory(request_id, _) => directory_failure(*request_id),
        };
        self.schedule_response(connection.deadline, connection, response);
    }

    /// Refuses the connection, or lets it time out if the host is down too.
    fn refuse_connection(&mut self, connection: Connection, request: &TcpRequest, latency: Micros) {
        if self.config.host_failures {
            self.time_out(connection, request);
            return;
        }
        let response = match request {
            TcpRequest::PushPull(_) => TcpResponse::PushPullFailed,
            TcpRequest::Probe(_) => TcpResponse::Probe(TcpProbeResult::Refused),
            TcpRequest::Directory(request_id, _) => directory_failure(*request_id),
        };
        self.schedule_response(self.now + latency, connection, response);
    }

    pub(super) fn handle_tcp_event(&mut self, event: TcpEvent) {
        let slot = match &event {
            TcpEvent::Request(connection, _) => self.server(&connection.peer.address),
            TcpEvent::Response(connection, _) => Some(connection.client)
                .filter(|slot| self.nodes[*slot].incarnation == connection.incarnation),
        };
        let Some(slot) = slot.filter(|slot| self.nodes[*slot].driver.is_some()) else {
            if let TcpEvent::Request(connection, request) = event {
                self.refuse_connection(connection, &request, 0);
            }
            return;
        };

        let node = &mut self.nodes[slot];
        let at = node.next_run_time(self.now);
        if node.frozen {
            self.buffer_tcp_event(slot, event);
        } else if at > self.now {
            self.queue.push(at, Event::Tcp(event));
        } else {
            match event {
                TcpEvent::Request(connection, request) => {
                    self.handle_request(slot, connection, request)
                }
                TcpEvent::Response(connection, response) => {
                    self.handle_response(slot, connection, response)
                }
            }
        }
    }

    /// Buffers a message for a frozen process. A buffered request times out at the client.
    fn buffer_tcp_event(&mut self, slot: usize, event: TcpEvent) {
        if let TcpEvent::Request(connection, request) = &event {
            self.time_out(connection.clone(), request);
        }
        let backlog = &mut self.nodes[slot].tcp_backlog;
        if backlog.len() < MAX_BACKLOG {
            backlog.push(event);
        }
    }

    fn handle_request(&mut self, slot: usize, connection: Connection, request: TcpRequest) {
        let response = match request {
            TcpRequest::Probe(TcpProbeKind::Connect) => TcpResponse::Inconclusive,
            TcpRequest::Probe(TcpProbeKind::Ping) => {
                let node = &self.nodes[slot];
                let is_expected_peer = self.name_index(&connection.peer.node) == Some(node.name)
                    && connection.peer.incarnation.0 == u64::from(node.incarnation);
                TcpResponse::Probe(if is_expected_peer {
                    TcpProbeResult::Alive
                } else {
                    TcpProbeResult::Refused
                })
            }
            TcpRequest::PushPull(body) => {
                let mut reply = None;
                self.with_driver(slot, |driver, now| {
                    reply = driver.serve_push_pull(&body, now).ok()
                });
                let Some(reply) = reply else {
                    self.invariants.record_violation(self.now, || {
                        format!("node {slot} failed to decode a push/pull request")
                    });
                    return;
                };

                self.record_tcp_bytes(slot, reply.len());
                TcpResponse::PushPull(reply)
            }
            TcpRequest::Directory(request_id, body) => {
                let client = self.names[self.nodes[connection.client].name].clone();
                let reply = self.serve_directory_request(slot, &client, &body);
                self.record_tcp_bytes(slot, reply.as_ref().map_or(0, encoded_len));
                TcpResponse::Directory(request_id, reply)
            }
        };

        match self.one_way_latency(&connection, false, self.now) {
            Some(latency) => self.schedule_response(self.now + latency, connection, response),
            None => {
                self.schedule_response(connection.deadline, connection, response.into_failure())
            }
        }
    }

    fn handle_response(&mut self, slot: usize, connection: Connection, response: TcpResponse) {
        match response {
            // The sync has already timed out.
            TcpResponse::PushPull(_) if self.now > connection.deadline => {}
            TcpResponse::PushPull(reply) => {
                let mut next = Ok(None);
                self.with_driver(slot, |driver, now| {
                    next = driver.on_push_pull_response(&reply, now)
                });

                match next {
                    Ok(None) => {}
                    Ok(Some(body)) => match self.one_way_latency(&connection, true, self.now) {
                        Some(latency) => self.schedule_request(
                            self.now + latency,
                            connection,
                            TcpRequest::PushPull(body),
                        ),
                        None => self.time_out(connection, &TcpRequest::PushPull(body)),
                    },
                    Err(dropped) => self.invariants.record_violation(self.now, || {
                        format!("node {slot} failed to decode a push/pull response: {dropped:?}")
                    }),
                }
            }
            TcpResponse::Directory(request_id, reply) => {
                self.on_directory_response(slot, request_id, reply)
            }
            TcpResponse::PushPullFailed => {
                self.with_driver(slot, |driver, now| driver.on_push_pull_failed(now))
            }
            TcpResponse::Inconclusive => {}
            TcpResponse::Probe(result) => {
                let Peer {
                    node, incarnation, ..
                } = connection.peer;
                self.with_driver(slot, |driver, now| {
                    driver.on_tcp_probe_result(&node, incarnation, result, now)
                });
            }
        }
    }

    fn record_tcp_bytes(&mut self, slot: usize, bytes: usize) {
        if bytes > MAX_PUSH_PULL_BYTES {
            self.invariants.record_violation(self.now, || {
                format!("node {slot} sent an oversized TCP message of {bytes} bytes")
            });
        }
        self.nodes[slot].traffic.tcp_bytes += (bytes + MESSAGE_OVERHEAD) as u64;
    }

    fn server(&self, address: &SocketAddr) -> Option<usize> {
        address_index(*address).and_then(|at| self.listener(at))
    }

    /// Total latency of `count` one-way trips in alternating directions, starting at `now`.
    fn handshake_latency(
        &mut self,
        connection: &Connection,
        count: usize,
        now: Micros,
    ) -> Option<Micros> {
        let mut latency = 0;
        for trip in 0..count {
            latency += self.one_way_latency(connection, trip % 2 == 0, now + latency)?;
        }
        Some(latency)
    }

    fn one_way_latency(
        &mut self,
        connection: &Connection,
        to_server: bool,
        now: Micros,
    ) -> Option<Micros> {
        let client = self.nodes[connection.client].group;
        let server = self
            .server(&connection.peer.address)
            .map_or(0, |slot| self.nodes[slot].group);
        let (from, to) = if to_server {
            (client, server)
        } else {
            (server, client)
        };
        let timeout = connection.deadline.checked_sub(now)?;
        self.network
            .segment_latency(from, to, timeout, &mut self.rng)
    }
}

/// Size of a message in MessagePack, which real nodes use on the wire.
fn encoded_len<T: serde::Serialize>(message: &T) -> usize {
    rmp_serde::to_vec(message).map_or(0, |bytes| bytes.len())
}
