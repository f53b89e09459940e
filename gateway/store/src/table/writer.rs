//! The thread that writes a table's changes to its file.
//!
//! Each transaction takes all changes made during the previous one (group commit). One that fails
//! is repeated until it succeeds, and the table takes no new writes meanwhile.
//!
//! The thread owns the database connection. Its only message is a wake-up, and its queue is the
//! table's backlog, which the table's capacity bounds. A crash loses the changes that no
//! [`WriterHandle::wait_for`] has returned for.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_platform::thread::Thread;
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, sleep_until, timeout};

use super::records::Records;
use crate::request::LogError;
use crate::table::database::{Changes, Database, DatabaseError, Durability};

/// How long a change waits to be synced, and removed content to be erased.
const SYNC_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A disk that takes longer for a transaction counts as failed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a table takes no writes.
#[derive(Debug, Clone, Error)]
pub enum WriteError {
    /// The latest transaction failed.
    #[error(transparent)]
    Failed(Arc<DatabaseError>),
    /// A transaction has not returned.
    #[error("a write has taken more than {WRITE_TIMEOUT:?}; check the disk of --data-dir")]
    Stalled,
    /// The writer has stopped.
    #[error("the file is closed; restart the node")]
    Closed,
}

/// What became of a table's first transaction, which records this boot of the machine.
pub(super) enum BootRecord {
    Written,
    /// The thread repeats it before any other.
    Refused(Changes, DatabaseError),
}

#[derive(Default)]
struct Progress {
    /// The number of the latest transaction that is done.
    committed: u64,
    writing_since: Option<Instant>,
    error: Option<WriteError>,
    /// Whether a reader of the file has kept a checkpoint from erasing a deleted response.
    is_erasure_postponed: bool,
}

/// Dropping the handle stops the thread without a further write, as a crash would.
pub(super) struct WriterHandle {
    progress: watch::Receiver<Progress>,
    is_stopped: watch::Sender<bool>,
    thread: Mutex<Thread>,
}

impl WriterHandle {
    pub(super) fn spawn(
        database: Database,
        records: Arc<Mutex<Records>>,
        wake: Arc<Notify>,
        boot_number: u64,
        boot: BootRecord,
    ) -> io::Result<Self> {
        let mut initial = Progress::default();
        let unwritten = match boot {
            BootRecord::Written => {
                initial.committed = boot_number;
                None
            }
            BootRecord::Refused(changes, error) => {
                initial.error = Some(WriteError::Failed(Arc::new(error)));
                Some(changes)
            }
        };
        let (progress, progress_receiver) = watch::channel(initial);
        let (is_stopped, mut stop) = watch::channel(false);
        let mut writer = Writer {
            database,
            records,
            wake,
            progress,
        };
        let thread = Thread::spawn_with_runtime("response-writer".to_owned(), async move || {
            let running = async {
                if let Some(changes) = &unwritten {
                    writer.write(boot_number, changes, false).await;
                }
                writer.run().await;
            };
            tokio::select! {
                biased;
                _ = stop.wait_for(|is_stopped| *is_stopped) => {}
                () = running => {}
            }
        })?;
        Ok(Self {
            progress: progress_receiver,
            is_stopped,
            thread: Mutex::new(thread),
        })
    }

    pub(super) fn check(&self) -> Result<(), WriteError> {
        if *self.is_stopped.borrow() || self.progress.has_changed().is_err() {
            return Err(WriteError::Closed);
        }
        let progress = self.progress.borrow();
        if (progress.writing_since).is_some_and(|since| since.elapsed() > WRITE_TIMEOUT) {
            return Err(WriteError::Stalled);
        }
        progress.error.clone().map_or(Ok(()), Err)
    }

    pub(super) fn is_erasure_postponed(&self) -> bool {
        self.progress.borrow().is_erasure_postponed
    }

    /// Waits for the transaction with this number.
    pub(super) async fn wait_for(&self, number: u64) -> Result<(), LogError> {
        let is_done = || self.progress.borrow().committed >= number;
        if !is_done() && self.check().is_ok() {
            let mut progress = self.progress.clone();
            let ended = progress.wait_for(|it| it.committed >= number || it.error.is_some());
            drop(timeout(WRITE_TIMEOUT, ended).await);
        }
        is_done().then_some(()).ok_or(LogError::Unreachable)
    }

    /// Blocks until a transaction under way has returned, since it would lock out the next writer.
    pub(super) fn stop(&self) {
        if !self.is_stopped.send_replace(true) {
            self.thread.lock().join(WRITE_TIMEOUT);
        }
    }
}

impl Drop for WriterHandle {
    fn drop(&mut self) {
        self.stop();
    }
}

struct Writer {
    database: Database,
    records: Arc<Mutex<Records>>,
    wake: Arc<Notify>,
    progress: watch::Sender<Progress>,
}

impl Writer {
    async fn run(&mut self) {
        let mut sync_at = self.database.has_remnants().then(tokio::time::Instant::now);
        loop {
            let is_due = tokio::select! {
                biased;
                () = async { sleep_until(sync_at.expect("checked below")).await }, if sync_at.is_some() => true,
                () = self.wake.notified() => false,
            };

            let taken = {
                let mut records = self.records.lock();
                if is_due {
                    records.backlog.settle();
                }
                records.take_changes()
            };
            let Some((number, changes)) = taken else {
                continue;
            };
            self.write(number, &changes, is_due).await;

            sync_at = sync_at.filter(|_| !is_due);
            if !is_due || self.database.has_remnants() {
                sync_at.get_or_insert_with(|| tokio::time::Instant::now() + SYNC_DELAY);
            }
            // Lets the runtime fire the timer and see a stop, even if changes never cease.
            tokio::task::yield_now().await;
        }
    }

    async fn write(&mut self, number: u64, changes: &Changes, is_due: bool) {
        self.retry(|database| database.write(changes)).await;

        // Only a deletion waits for the checkpoint.
        let is_erasing = changes.durability == Durability::Erased;
        if is_erasing {
            self.checkpoint(true).await;
        }
        self.progress.send_modify(|it| it.committed = number);
        if is_due && !is_erasing {
            self.checkpoint(false).await;
        }
    }

    /// A backup may read for minutes, so other writes do not wait for a postponed checkpoint.
    async fn checkpoint(&mut self, follows_deletion: bool) {
        self.retry(Database::checkpoint).await;

        let has_remnants = self.database.has_remnants();
        self.progress.send_modify(|progress| {
            progress.is_erasure_postponed =
                has_remnants && (follows_deletion || progress.is_erasure_postponed);
        });
    }

    async fn retry(&mut self, operation: impl Fn(&mut Database) -> Result<(), DatabaseError>) {
        loop {
            self.progress.send_if_modified(|progress| {
                progress.writing_since = Some(Instant::now());
                false
            });
            let error = operation(&mut self.database).err();

            let has_failed = error.is_some();
            self.progress.send_if_modified(|progress| {
                progress.writing_since = None;
                progress.error = error.map(|error| WriteError::Failed(Arc::new(error)));
                has_failed
            });
            if !has_failed {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
