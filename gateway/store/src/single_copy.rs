//! A store without replication, and shorthands for its logs, for the tests of a gateway.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_ids::{Incarnation, NodeId};

use crate::{
    LogError, LogHandle, LogRead, LogWrite, LogWriter, Page, Position, ResponseId, ResponseLogs,
    ResponseTable, Section, Selection, Writer,
};

pub(crate) const TTL: Duration = Duration::from_secs(60);

/// Keeps the only copy of each log. Raising `incarnation` stands for a gateway's restart.
pub struct SingleCopy {
    /// The only copies.
    pub table: Arc<ResponseTable>,
    /// The incarnation of the gateway that writes.
    pub incarnation: AtomicU64,
    /// How many of the next reads fail with `Unreachable`.
    pub num_failing_reads: AtomicU64,
}

impl SingleCopy {
    /// Creates a store of `capacity` bytes, in memory.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            table: Arc::new(ResponseTable::new(capacity, TTL)),
            incarnation: AtomicU64::new(1),
            num_failing_reads: AtomicU64::new(0),
        })
    }
}

impl ResponseLogs for SingleCopy {
    fn new_id(&self) -> ResponseId {
        ResponseId::random()
    }

    fn local_writer(&self) -> Writer {
        Writer {
            node: NodeId::new("n").expect("the name is valid"),
            incarnation: Incarnation(self.incarnation.load(Ordering::SeqCst)),
        }
    }

    fn should_take_over(&self, _: ResponseId, writer: &Writer) -> bool {
        *writer != self.local_writer()
    }

    fn write(&self, id: ResponseId, write: LogWrite) -> BoxFuture<'_, Result<Position, LogError>> {
        Box::pin(async move {
            let batch = self.table.prepare(id, &write, Instant::now())?;
            self.table.apply(batch, Instant::now())
        })
    }

    fn read(&self, id: ResponseId, read: LogRead) -> BoxFuture<'_, Result<Page, LogError>> {
        Box::pin(async move {
            if self.num_failing_reads.load(Ordering::SeqCst) > 0 {
                self.num_failing_reads.fetch_sub(1, Ordering::SeqCst);
                return Err(LogError::Unreachable);
            }

            let (page, changed) = self.table.read(id, &read, Instant::now())?;
            if let Some(mut changed) = changed {
                drop(tokio::time::timeout(Duration::from_secs(1), changed.changed()).await);
            }
            Ok(page)
        })
    }
}

/// Returns the log of a new response of `tenant`.
pub fn new_log(logs: &Arc<SingleCopy>, tenant: &str) -> LogHandle {
    LogHandle {
        logs: logs.clone(),
        id: logs.new_id(),
        tenant: tenant.to_owned(),
    }
}

/// Starts a background response with one committed `event`.
pub async fn start(log: &LogHandle, event: &[u8]) -> Result<LogWriter, LogError> {
    let mut writer = log.writer(Position::default());
    writer.begin();
    writer.push(Section::Event, Bytes::copy_from_slice(event));
    writer.commit();
    writer.flush().await.map(|()| writer)
}

/// Reads all committed values that `selection` includes.
pub async fn values(log: &LogHandle, selection: Selection) -> Result<Vec<Bytes>, LogError> {
    let mut reader = log.reader(selection);
    let mut values = Vec::new();
    while reader.has_more() {
        values.extend(
            reader
                .next_page(false)
                .await?
                .into_iter()
                .map(|(_, value)| value),
        );
    }
    Ok(values)
}
