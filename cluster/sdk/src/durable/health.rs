//! Tracks whether a kind's store can write.
//!
//! Every request reads before it writes, so during an outage no write is attempted. Any failure
//! therefore starts probes, which also notice the recovery of a store that has no traffic.

use parking_lot::Mutex;

use super::versioned::StoreError;

type Report = dyn Fn(Result<(), &StoreError>) + Send + Sync;

pub(super) struct StoreHealth {
    /// Set while the store is in doubt. A nearly full disk takes small writes, so a probe is as
    /// large as the largest write that failed.
    probe_size: Mutex<Option<usize>>,
    report: Box<Report>,
}

impl StoreHealth {
    pub(super) fn new(report: impl Fn(Result<(), &StoreError>) + Send + Sync + 'static) -> Self {
        Self {
            probe_size: Mutex::default(),
            report: Box::new(report),
        }
    }

    pub(super) fn probe_size(&self) -> Option<usize> {
        *self.probe_size.lock()
    }

    pub(super) fn record_error(&self, error: &StoreError) {
        if error.is_outage() {
            self.probe_size.lock().get_or_insert(0);
        }
    }

    pub(super) fn record_write_error(&self, error: &StoreError, size: usize) {
        if error.is_outage() {
            let mut probe_size = self.probe_size.lock();
            *probe_size = probe_size.max(Some(size));
            (self.report)(Err(error));
        }
    }

    pub(super) fn record_probe(&self, size: usize, result: Result<(), StoreError>) {
        let mut probe_size = self.probe_size.lock();
        match &result {
            Err(error) => (self.report)(Err(error)),
            // A larger write has failed during the probe.
            Ok(()) if *probe_size != Some(size) => {}
            Ok(()) => {
                *probe_size = None;
                (self.report)(Ok(()));
            }
        }
    }
}

impl Drop for StoreHealth {
    /// No probe would withdraw the report once the kind is no longer hosted.
    fn drop(&mut self) {
        if self.probe_size.get_mut().is_some() {
            (self.report)(Ok(()));
        }
    }
}
