//! Decides which weights and adapters may answer one chat.

use hyper::HeaderMap;
use rand::random_bool;

use crate::cluster::Cluster;
use crate::history::{self, Invariant};

/// What the operator had been told when a request began.
pub(super) struct Expectation<'a> {
    cluster: &'a Cluster,
    model: &'a str,
    acknowledged_write: usize,
    settled_version: u64,
    min_version: u64,
}

impl<'a> Expectation<'a> {
    /// May add a minimum version to the request's `headers`.
    pub(super) fn draw(cluster: &'a Cluster, model: &'a str, headers: &mut HeaderMap) -> Self {
        let oracle = &cluster.oracle;
        let min_version = if random_bool(0.3) {
            oracle.available_version.get()
        } else {
            0
        };
        if min_version > 0 {
            headers.insert("x-starling-min-weights-version", min_version.into());
        }

        let adapter = oracle.adapters.get(model);
        Self {
            cluster,
            model,
            acknowledged_write: adapter.map_or(0, |adapter| adapter.acknowledged.get()),
            settled_version: oracle.settled_version.get(),
            min_version,
        }
    }

    /// Returns what the model's name has stood for during the request, if it is an on-demand adapter.
    fn registrations(&self) -> Option<Vec<Option<u32>>> {
        let adapter = self.cluster.oracle.adapters.get(self.model)?;
        let first = if self.cluster.is_faulty.get() {
            0
        } else {
            self.acknowledged_write
        };
        Some(adapter.writes.borrow()[first..].to_vec())
    }

    pub(super) fn may_be_unregistered(&self) -> bool {
        self.registrations().is_some_and(|all| all.contains(&None))
    }

    /// Returns the adapter weights that may answer, where `None` is the base model.
    pub(super) fn adapters(&self) -> Vec<Option<u32>> {
        match self.registrations() {
            Some(all) => all.into_iter().rev().filter(Option::is_some).collect(),
            None => vec![None],
        }
    }

    /// Checks the version that a response names, and returns the weights for which it may stand.
    pub(super) fn check_version(&self, headers: &HeaderMap) -> Vec<u32> {
        let oracle = &self.cluster.oracle;
        let mut oldest = self.min_version;
        if !self.cluster.is_faulty.get() {
            oldest = oldest.max(self.settled_version);
        }

        // A stream that waits long for a worker sends its headers before it has weights.
        if !headers.contains_key("x-starling-model-version") {
            return oracle.weights_since(oldest);
        }

        let header = headers["x-starling-weights-version"].to_str().unwrap();
        let version: u64 = header.parse().unwrap();
        if version < oldest {
            let detail = format!("expected version {oldest} or later, got {version}");
            history::violate(Invariant::WeightsAreCurrent, detail);
        }

        if oracle.next_version.get() == Some(version) {
            oracle.available_version.set(version);
        }
        if version > 0 {
            history::count("answered with updated weights", 1);
        }
        if self.min_version > self.settled_version {
            history::count("answered with a minimum version during its update", 1);
        }
        oracle.weights_of(version)
    }
}
