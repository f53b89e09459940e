//! Mutual exclusion among the engines of one machine that share devices.
//!
//! Each device is a directory. Safety rests on the `flock` of its lock file alone, which the kernel
//! keeps for a frozen process and releases for a dead one. Ticket files beside it form a FIFO queue.
//! A ticket has the same name on all its devices, so the queues agree and cannot deadlock.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

const LOCK_FILE: &str = "lock";
const TICKET_PREFIX: &str = "ticket-";
/// How long an engine serves before it yields to another.
pub const DEFAULT_MIN_STAY: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A ticket expires unless it is renewed, so that a dead or frozen waiter blocks no other.
const TICKET_TTL: Duration = Duration::from_secs(3);
/// Time for the killed subprocesses of an engine, which lack its descriptors, to free their memory.
const EXIT_GRACE: Duration = Duration::from_secs(3);

/// The devices on which a node's engine takes turns with others.
#[derive(Debug, Clone)]
pub struct SharedDevices {
    dirs: BTreeSet<PathBuf>,
    min_stay: Duration,
    current: Arc<Mutex<Weak<DeviceLock>>>,
    /// Whether the engine's next start must wait for a request.
    is_stopped: Arc<AtomicBool>,
}

impl SharedDevices {
    /// Parses `DIR[,DIR...][,min-stay-secs=N]`.
    pub fn parse(text: &str) -> Option<Self> {
        let (dirs, min_stay) = match text.rsplit_once(",min-stay-secs=") {
            Some((dirs, secs)) => (dirs, Duration::from_secs(secs.parse().ok()?)),
            None => (text, DEFAULT_MIN_STAY),
        };

        let dirs: BTreeSet<_> = dirs.split(',').map(PathBuf::from).collect();
        let is_valid = dirs.iter().all(|dir| dir.is_absolute()) && !min_stay.is_zero();
        is_valid.then(|| Self {
            dirs,
            min_stay,
            current: Arc::default(),
            is_stopped: Arc::default(),
        })
    }

    /// Waits until a stopped engine is requested, and then up to `limit` until it may start. The
    /// result must live as long as the engine.
    pub async fn acquire(&self, limit: Duration) -> io::Result<Arc<DeviceLock>> {
        while self.is_stopped.load(Ordering::Relaxed) {
            sleep(POLL_INTERVAL).await;
        }

        tracing::info!(devices = ?self.dirs, "waiting for the shared devices");
        let lock = Arc::new(DeviceLock::open(self)?);
        let started_at = Instant::now();
        while !lock.try_acquire()? {
            if started_at.elapsed() > limit {
                let reason = format!("still in use after {limit:?} (--engine-start-timeout-secs)");
                return Err(io::Error::other(reason));
            }
            sleep(POLL_INTERVAL).await;
        }

        *self.current.lock() = Arc::downgrade(&lock);
        Ok(lock)
    }

    pub(crate) fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.store(is_stopped, Ordering::Relaxed);
    }

    /// Returns the lock of the running engine.
    pub(crate) fn current(&self) -> Option<Arc<DeviceLock>> {
        self.current.lock().upgrade()
    }
}

/// The claim of one run of an engine, so that news of an earlier run cannot release it.
#[derive(Debug, Default)]
pub struct DeviceLock {
    dirs: BTreeSet<PathBuf>,
    pub(crate) min_stay: Duration,
    /// The lock files, for the engine to inherit. One is empty if its last holder went to sleep.
    pub files: Vec<File>,
    /// Why the engine did not sleep or wake. Only its exit is then sure to free the devices.
    pub failure: OnceLock<io::Error>,
    state: Mutex<LockState>,
}

#[derive(Debug, Default)]
struct LockState {
    is_held: bool,
    ticket: Option<String>,
    free_since: Option<Instant>,
    awake_since: Option<Instant>,
}

impl DeviceLock {
    fn open(devices: &SharedDevices) -> io::Result<Self> {
        let open = |dir: &PathBuf| {
            fs::create_dir_all(dir)?;
            let path = dir.join(LOCK_FILE);
            File::options().create(true).append(true).open(path)
        };
        Ok(Self {
            dirs: devices.dirs.clone(),
            min_stay: devices.min_stay,
            files: devices.dirs.iter().map(open).collect::<io::Result<_>>()?,
            ..Self::default()
        })
    }

    pub(crate) fn is_held(&self) -> bool {
        self.state.lock().is_held
    }

    /// Returns when the last stay began, or `None` while the engine starts.
    pub(crate) fn awake_since(&self) -> Option<Instant> {
        self.state.lock().awake_since
    }

    pub(crate) fn set_awake_since(&self, time: Instant) {
        self.state.lock().awake_since = Some(time);
    }

    /// Takes all devices, or none. Keeps a place in their queues for as long as it is repeated.
    pub(crate) fn try_acquire(&self) -> io::Result<bool> {
        let mut state = self.state.lock();
        let ticket = state.ticket.get_or_insert_with(new_ticket).clone();
        for dir in &self.dirs {
            File::create(dir.join(&ticket))?.set_modified(SystemTime::now())?;
        }

        let free_since = state.free_since.take().unwrap_or_else(Instant::now);
        let is_next = self.list_tickets()?.first() == Some(&ticket);
        if is_next && self.files.iter().all(|file| file.try_lock().is_ok()) {
            let is_clean = |file: &File| file.metadata().is_ok_and(|file| file.len() == 0);
            state.free_since = Some(free_since);
            state.is_held = self.files.iter().all(is_clean) || free_since.elapsed() >= EXIT_GRACE;
        }

        for (dir, file) in self.dirs.iter().zip(&self.files) {
            if state.is_held {
                file.set_len(1)?;
                // A ticket that remains will expire.
                fs::remove_file(dir.join(&ticket)).ok();
            } else {
                file.unlock()?;
            }
        }
        Ok(state.is_held)
    }

    /// Gives up the devices of an engine that is asleep.
    pub(crate) fn release(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.ticket = None;
        state.free_since = None;

        if std::mem::take(&mut state.is_held) {
            for file in &self.files {
                file.set_len(0)?;
                file.unlock()?;
            }
        }
        Ok(())
    }

    /// Lists the waiters for any of the devices, oldest first, and removes expired tickets.
    pub(crate) fn list_tickets(&self) -> io::Result<BTreeSet<String>> {
        let mut tickets = BTreeSet::new();
        for dir in &self.dirs {
            for entry in fs::read_dir(dir)?.flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if !name.starts_with(TICKET_PREFIX) {
                    continue;
                }

                let renewed_at = entry.metadata().and_then(|file| file.modified());
                let age = renewed_at.unwrap_or(UNIX_EPOCH).elapsed();
                if age.unwrap_or_else(|ahead| ahead.duration()) < TICKET_TTL {
                    tickets.insert(name);
                } else {
                    fs::remove_file(entry.path()).ok();
                }
            }
        }
        Ok(tickets)
    }
}

fn new_ticket() -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    format!("{TICKET_PREFIX}{now:020}-{:x}", rand::random::<u64>())
}
