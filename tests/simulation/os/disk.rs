//! The faults of a machine's disk, as its response store meets them. The files are real.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::{random_bool, random_range};
use tokio::time::sleep;

use super::elapsed;
use crate::history;

/// The store drops a response that is younger than its last periodic sync, even if a vote on another
/// response has synced the file since. That sync is due a second after the response's first write.
const SETTLING_TIME: Duration = Duration::from_secs(1);

/// What a power loss cannot take from a database.
struct SyncPoint {
    database: PathBuf,
    wal_bytes: u64,
    time: Duration,
}

#[derive(Default)]
pub(crate) struct Disk {
    /// Faults may overlap.
    num_fillers: Cell<u32>,
    synced: RefCell<Option<SyncPoint>>,
    /// For each power loss, the simulated time whose writes it may have undone.
    power_losses: RefCell<Vec<Range<Duration>>>,
}

impl Disk {
    pub(crate) async fn fill_for(&self, duration: Duration) {
        self.num_fillers.update(|count| count + 1);
        sleep(duration).await;
        self.num_fillers.update(|count| count - 1);
    }

    /// Cuts or garbles the write-ahead log at any byte that was not synced. No process may be running.
    pub(crate) fn lose_power(&self) {
        let synced = self.synced.borrow();
        let since = synced.as_ref().map_or(Duration::ZERO, |synced| synced.time);
        let since = since.min(elapsed().saturating_sub(SETTLING_TIME));
        self.power_losses.borrow_mut().push(since..elapsed());

        let Some(synced) = &*synced else { return };
        fs::remove_file(with_suffix(&synced.database, "-shm")).ok();
        let unsynced = synced.wal_bytes..wal_bytes(&synced.database);
        if unsynced.is_empty() {
            return;
        }

        let path = with_suffix(&synced.database, "-wal");
        let wal = File::options().write(true).open(path).unwrap();
        let offset = random_range(unsynced);
        if random_bool(0.5) {
            wal.set_len(offset).unwrap();
        } else {
            wal.write_all_at(&[0xa5; 512], offset).unwrap();
        }
        history::record("disk tore a write", offset);
    }

    /// Returns whether a power loss may have undone writes from this span of simulated time.
    pub(crate) fn may_have_lost(&self, writes: &Range<Duration>) -> bool {
        let overlaps =
            |lost: &Range<Duration>| lost.start <= writes.end && writes.start <= lost.end;
        self.power_losses.borrow().iter().any(overlaps)
    }

    pub(super) fn boot_id(&self) -> String {
        self.power_losses.borrow().len().to_string()
    }

    pub(super) fn check_write(&self) -> io::Result<()> {
        if self.num_fillers.get() == 0 {
            return Ok(());
        }
        history::count("disk refused a write", 1);
        Err(ErrorKind::StorageFull.into())
    }

    pub(super) fn on_sync(&self, database: &Path) {
        self.synced.replace(Some(SyncPoint {
            database: database.to_owned(),
            wal_bytes: wal_bytes(database),
            time: elapsed(),
        }));
    }
}

fn wal_bytes(database: &Path) -> u64 {
    fs::metadata(with_suffix(database, "-wal")).map_or(0, |file| file.len())
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}
