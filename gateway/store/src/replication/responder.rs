//! Answers requests for this node's copies and votes, once the answers are on disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::consensus::{Acceptor, VoteRequest};
use crate::{Batch, Head, LogError, ResponseId, ResponseTable, Retention};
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
    Vote(VoteRequest),
    Head,
    /// Asks for the next batch for a copy at this head.
    Export(Option<Head>),
    Apply(Batch),
    /// Like `Apply` for a stored response, which another gateway keeps. Takes only free room.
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
    /// After `Unreachable`, which means that the disk fails, the other fields say nothing.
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
            Request::Enlist(_) if self.is_leaving() => Reply::default(),
            Request::Enlist(retention) if purpose == Purpose::Repair => describe_acceptor(
                table
                    .enlist_moved(id, &retention, rand::random(), now)
                    .err(),
            ),
            Request::Enlist(retention) => {
                describe_acceptor(table.enlist(id, &retention, rand::random(), now).err())
            }
            Request::Vote(request) => describe_acceptor(table.vote(id, &request).err()),
            Request::Head => describe_copy(None),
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
