//! Replies to requests for this node's copies and votes, once the results are on disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::consensus::{Acceptor, VoteRequest};
use crate::{Batch, Head, LogError, Position, ResponseId, ResponseTable, Retention};
use serde::{Deserialize, Serialize};

/// Why requests are sent, which decides how they reach the disk and what they may evict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// Gives a new response its voters.
    Creation,
    /// Serves any other request of a client.
    Request,
    /// Moves responses that are stored already, after which the sender may drop them.
    Repair,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Message {
    pub(super) purpose: Purpose,
    pub(super) requests: Vec<(ResponseId, Request)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Request {
    Inspect,
    /// Asks for an acceptor that a decision can name as a voter.
    Enlist(Retention),
    /// `Enlist` and `Apply` for a new response, in one round trip and one transaction.
    EnlistWithCopy(Retention, Batch),
    Vote(VoteRequest),
    Head,
    /// Begins a copy with the longest of these inputs that the node holds for other responses.
    AdoptInput {
        prefixes: Vec<Position>,
        /// Nothing is adopted with less free space than this.
        min_free_bytes: usize,
    },
    /// Fails with `Conflict` while the node's files still hold a deleted response.
    CheckErasure,
    /// Asks for the next batch for a copy at this head.
    Export(Option<Head>),
    Apply(Batch),
    /// Like `Apply` for a stored response, which another gateway keeps. Takes only free space.
    AddCopy(Batch),
    /// Like `AddCopy`, for a response that would otherwise be lost.
    MoveLastCopy(Batch),
}

/// Describes the responding node's acceptor or copy after the request.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Reply {
    pub(super) acceptor: Option<(Acceptor, Retention)>,
    pub(super) head: Option<Head>,
    pub(super) exported: Option<Batch>,
    /// After `Unreachable`, which means that the disk fails, the other fields are meaningless.
    pub(super) error: Option<LogError>,
}

pub(super) struct Responder {
    pub(super) table: Arc<ResponseTable>,
    is_leaving: AtomicBool,
}

impl Responder {
    pub(super) fn new(table: Arc<ResponseTable>) -> Self {
        Self {
            table,
            is_leaving: AtomicBool::new(false),
        }
    }

    /// Keeps peers with an outdated view from making this node a voter again.
    pub(super) fn begin_leaving(&self) {
        self.is_leaving.store(true, Ordering::SeqCst);
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.is_leaving.load(Ordering::SeqCst)
    }

    /// Returns one reply for each request.
    pub(super) async fn respond(&self, message: Message) -> Vec<Reply> {
        let Message { purpose, requests } = message;
        let handle = |(id, request)| (id, self.handle(id, request, purpose));
        let handled: Vec<_> = requests.into_iter().map(handle).collect();

        let synced = match purpose {
            Purpose::Repair => self.table.sync().await,
            Purpose::Creation | Purpose::Request => Ok(()),
        };

        let mut replies = Vec::with_capacity(handled.len());
        for (id, mut reply) in handled {
            if synced.is_err() || self.table.flush(id).await.is_err() {
                reply.error = Some(LogError::Unreachable);
            }
            replies.push(reply);
        }
        replies
    }

    /// Returns a reply that may not be on disk yet.
    pub(super) fn handle(&self, id: ResponseId, request: Request, purpose: Purpose) -> Reply {
        let table = &self.table;
        let now = Instant::now();
        let describe_acceptor = |error| Reply {
            acceptor: table.acceptor(id, now),
            error,
            ..Reply::default()
        };
        let describe_copy = |error| Reply {
            head: table.head(id),
            error,
            ..Reply::default()
        };

        match request {
            Request::Inspect => describe_acceptor(None),
            Request::Enlist(_) | Request::EnlistWithCopy(..) if self.is_leaving() => {
                Reply::default()
            }
            Request::Enlist(retention) if purpose == Purpose::Repair => describe_acceptor(
                table
                    .enlist_moved(id, &retention, rand::random(), now)
                    .err(),
            ),
            Request::Enlist(retention) => {
                describe_acceptor(table.enlist(id, &retention, rand::random(), now).err())
            }
            Request::EnlistWithCopy(retention, batch) => {
                let enlisted = table.enlist(id, &retention, rand::random(), now);
                let error = enlisted.and_then(|_| table.apply(batch, now)).err();
                Reply {
                    head: table.head(id),
                    ..describe_acceptor(error)
                }
            }
            Request::Vote(request) => describe_acceptor(table.vote(id, &request).err()),
            Request::Head => describe_copy(None),
            Request::AdoptInput {
                prefixes,
                min_free_bytes,
            } => {
                if table.free_bytes() >= min_free_bytes {
                    table.adopt_input(id, &prefixes);
                }
                describe_copy(None)
            }
            Request::CheckErasure => {
                describe_copy(table.is_erasure_postponed().then_some(LogError::Conflict))
            }
            Request::Export(other) => Reply {
                exported: table.export(id, other, now),
                ..describe_copy(None)
            },
            Request::Apply(batch) => describe_copy(table.apply(batch, now).err()),
            // Evicting for a second copy could erase the only copy of another response.
            Request::AddCopy(batch)
                if table.head(id).is_none() && table.free_bytes() < batch.final_size() =>
            {
                describe_copy(Some(LogError::Full))
            }
            Request::AddCopy(batch) | Request::MoveLastCopy(batch) => {
                describe_copy(table.apply_moved(batch, now).err())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::log::{Entry, Section};
    use crate::request::{LogWrite, WriteOperation};

    fn new_responder() -> Responder {
        let table = ResponseTable::new(1 << 30, Duration::from_secs(600));
        Responder::new(Arc::new(table))
    }

    /// Returns a finished response whose input is the first `num_items` of one conversation.
    fn turn(table: &ResponseTable, id: ResponseId, tenant: &str, num_items: usize) -> Batch {
        let item = |n| Entry::Value(Section::InputItem, Bytes::from(format!("{n:1000}")));
        let end = [Entry::Value(Section::Document, "{}".into()), Entry::End];
        let write = LogWrite {
            tenant: tenant.to_owned(),
            operation: WriteOperation::Append {
                after: Position::default(),
                entries: (0..num_items).map(item).chain(end).collect(),
                final_size: 0,
            },
        };
        table.prepare(id, &write, Instant::now()).unwrap()
    }

    /// Copies a turn as a repair does, and returns the bytes of the entries that were sent.
    fn copy_turn(to: &Responder, tenant: &str, num_items: usize, min_free_bytes: usize) -> usize {
        let (from, id, now) = (new_responder().table, ResponseId::random(), Instant::now());
        from.apply(turn(&from, id, tenant, num_items), now).unwrap();
        to.handle(id, Request::Enlist(from.retention(tenant)), Purpose::Repair);

        let adopt = Request::AdoptInput {
            prefixes: from.outline_input(id).unwrap().prefixes,
            min_free_bytes,
        };
        let head = to.handle(id, adopt, Purpose::Repair).head;
        let batch = from.export(id, head, now).unwrap();
        let num_sent = batch.size();
        let reply = to.handle(id, Request::AddCopy(batch), Purpose::Repair);

        assert_eq!((reply.error, reply.head), (None, from.head(id)));
        let whole = |table: &ResponseTable| table.export(id, None, now).unwrap().end();
        assert_eq!(whole(&to.table), whole(&from));
        num_sent
    }

    #[test]
    fn one_request_enlists_a_backup_and_stores_its_copy_unless_it_is_leaving() {
        let backup = new_responder();
        let create = || {
            let id = ResponseId::random();
            let batch = turn(&backup.table, id, "a", 1);
            let request = Request::EnlistWithCopy(backup.table.retention("a"), batch);
            let reply = backup.handle(id, request, Purpose::Creation);
            assert_eq!(reply.head.is_some(), backup.table.is_readable(id));
            (reply.acceptor.is_some(), reply.head.is_some())
        };

        assert_eq!(create(), (true, true));
        backup.begin_leaving();
        assert_eq!(create(), (false, false));
    }

    #[test]
    fn a_copy_is_sent_without_the_input_that_its_tenant_has_at_the_receiver() {
        let receiver = new_responder();
        assert!(copy_turn(&receiver, "a", 100, 0) > 100_000);

        assert!(copy_turn(&receiver, "a", 60, 0) < 1_000);
        assert!(copy_turn(&receiver, "a", 110, 0) < 25_000);
        assert!(copy_turn(&receiver, "a", 60, usize::MAX) > 60_000);
        assert!(copy_turn(&receiver, "b", 60, 0) > 60_000);

        let expiry = Instant::now() + Duration::from_secs(3_600);
        assert_eq!(receiver.table.remove_expired(expiry), 0);
    }
}
