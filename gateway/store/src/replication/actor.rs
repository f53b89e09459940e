//! The keyed actor of one response, which orders its writes.
//!
//! It owns the right to append to the log, which itself is in the node's table. It writes to the host
//! that would take over from it first, and has the voters decide the log's end and its deletion.
//!
//! - Messages: [`Request::Write`] and [`Request::Read`]. A read that follows the log waits outside
//!   the mailbox.
//! - Bounds: a keyed actor's mailbox, and 15 s per request. It stops once the log is closed, or
//!   after 30 s without a request.
//! - A restart loses nothing, since a reply waits until the table's file has the change.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::consensus::{Goal, Outcome};
use crate::{LogError, LogRead, LogWrite, Page, Position, ResponseId};
use futures::{StreamExt, stream};
use serde::{Deserialize, Serialize};
use starling_sdk::{Actor, ActorContext, RpcError};
use tokio::time::timeout;

use super::replicas::Replicas;
use super::responder::Purpose;

/// A follower asks again after this time, and so finds a response that has moved.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);
/// A write is prepared again each time that a copy turns out to differ.
const MAX_WRITE_ATTEMPTS: usize = 4;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Write(LogWrite),
    Read(LogRead),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Written(Position),
    /// The return value of a read, whose only streamed item is the page.
    Streamed,
    Page(Page),
}

/// Its state is the node's copy of the log, which outlives the activation.
pub(super) struct ResponseActor {
    id: Option<ResponseId>,
    replicas: Arc<Replicas>,
    /// Whether this activation has compared its copy with those of the other hosts.
    has_fetched: bool,
}

impl ResponseActor {
    pub(super) fn new(key: &str, replicas: Arc<Replicas>) -> Self {
        Self {
            id: ResponseId::parse(key),
            replicas,
            has_fetched: false,
        }
    }

    async fn write(&self, id: ResponseId, mut write: LogWrite) -> Result<Position, LogError> {
        let ends = write.take_end();
        let position = self.apply(id, &write).await?;
        if !ends {
            return Ok(position);
        }

        match self.finalize(id, &Goal::End(position)).await? {
            Outcome::Ended(decided) if decided == position => Ok(position.ended()),
            _ => Err(LogError::Conflict),
        }
    }

    /// Decides a final state, and brings the backup up to it.
    async fn finalize(&self, id: ResponseId, goal: &Goal) -> Result<Outcome, LogError> {
        let outcome = self.replicas.voting.decide(id, goal).await?;
        let calls = self.replicas.calls(Purpose::Request);
        self.replicas.place_copies(id, &calls).await;
        if *goal == Goal::Delete {
            self.replicas.confirm_erasure(id, &calls).await?;
        }
        Ok(outcome)
    }

    async fn apply(&self, id: ResponseId, write: &LogWrite) -> Result<Position, LogError> {
        let table = &self.replicas.table;
        let mut has_fetched = false;

        for _ in 0..MAX_WRITE_ATTEMPTS {
            let batch = match table.prepare(id, write, Instant::now()) {
                Err(LogError::NotFound | LogError::Conflict) if !has_fetched => {
                    self.replicas.fetch_latest(id).await?;
                    has_fetched = true;
                    continue;
                }
                prepared => prepared?,
            };

            if batch.is_deletion() {
                self.finalize(id, &Goal::Delete).await?;
                return Ok(batch.end());
            }
            // A writer that could not end the response must not fence one that can.
            if batch.is_claim() {
                match self.replicas.voting.decide(id, &Goal::CheckQuorum).await? {
                    Outcome::Undecided => {}
                    Outcome::Ended(_) => return Err(LogError::Conflict),
                    Outcome::Deleted => return Err(LogError::NotFound),
                }
            }

            // Readers use this node's copy, so it is written last.
            match self.replicas.back_up(id, &batch).await {
                Ok(()) => {
                    let position = table.apply(batch, Instant::now())?;
                    table.flush(id).await?;
                    return Ok(position);
                }
                Err(LogError::Conflict) => {}
                Err(error) => return Err(error),
            }
        }
        Err(LogError::Unreachable)
    }

    /// Returns the rest of the read, which may wait for the next write.
    async fn read(
        &mut self,
        id: ResponseId,
        read: LogRead,
    ) -> Result<impl Future<Output = Result<Page, LogError>> + use<>, LogError> {
        let table = self.replicas.table.clone();

        // This copy may have missed a decision. Later pages belong to a read that was confirmed.
        let voting = &self.replicas.voting;
        if read.is_first_page() && voting.decide(id, &Goal::Read).await? == Outcome::Deleted {
            return Err(LogError::NotFound);
        }

        if !table.is_readable(id) || (table.is_running(id) && !self.has_fetched) {
            self.replicas.fetch_latest(id).await?;
            self.has_fetched = true;
        }
        if !table.is_readable(id) {
            return Err(LogError::NotFound);
        }

        let (mut page, changed) = table.read(id, &read, Instant::now())?;
        Ok(async move {
            if let Some(mut changed) = changed {
                drop(timeout(FOLLOW_TIMEOUT, changed.changed()).await);
                // The copy may have moved to another host, which the next read reaches.
                if let Ok((next, _)) = table.read(id, &read, Instant::now()) {
                    page = next;
                }
            }

            // A crash must not take back what a reader has seen.
            table.flush(id).await?;
            Ok(page)
        })
    }
}

impl Actor for ResponseActor {
    type Request = Request;
    type Reply = Result<Reply, LogError>;

    /// A write that has reached the backup must reach this copy too.
    fn is_cancellable(&self, _: &Request) -> bool {
        false
    }

    async fn handle(
        &mut self,
        request: Request,
        context: &mut ActorContext<Self>,
    ) -> Result<Self::Reply, RpcError> {
        let id = self
            .id
            .ok_or_else(|| RpcError::invalid("the key is not a response ID"))?;
        let reply = match request {
            Request::Write(write) => self.write(id, write).await.map(Reply::Written),
            Request::Read(read) => {
                // Streamed, so that a follower waits outside the mailbox.
                let reading = self.read(id, read).await;
                let page = async { reading?.await.map(Reply::Page) };
                context.continue_with(stream::once(page).map(Ok));
                Ok(Reply::Streamed)
            }
        };

        if !self
            .replicas
            .table
            .head(id)
            .is_some_and(|head| head.is_open())
        {
            context.stop();
        }
        Ok(reply)
    }
}
