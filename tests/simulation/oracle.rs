//! What the operator has asked the cluster to serve, and thus what a request may be answered with.
//!
//! The desired state is eventually consistent, so a faulty cluster may serve any earlier state.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use crate::scenario::NUM_WEIGHTS;

/// More than an engine has slots.
pub(crate) const ADAPTERS: [&str; 3] = ["law", "poems", "sql"];

/// The writes to one adapter's name.
#[derive(Debug)]
pub(crate) struct AdapterHistory {
    /// The weights of each write that was sent. `None` stands for no registration.
    pub(crate) writes: RefCell<Vec<Option<u32>>>,
    /// The index of the last write that was acknowledged.
    pub(crate) acknowledged: Cell<usize>,
}

impl AdapterHistory {
    pub(crate) fn begin_write(&self, weights: Option<u32>) {
        self.writes.borrow_mut().push(weights);
    }

    pub(crate) fn acknowledge(&self) {
        self.acknowledged.set(self.writes.borrow().len() - 1);
    }

    pub(crate) fn current(&self) -> Option<u32> {
        self.writes.borrow()[self.acknowledged.get()]
    }
}

#[derive(Debug)]
pub(crate) struct Oracle {
    pub(crate) adapters: BTreeMap<&'static str, AdapterHistory>,
    /// The weights of each update that was sent, from version 1.
    updates: RefCell<Vec<u32>>,
    /// The version that all workers had when the last update settled.
    pub(crate) settled_version: Cell<u64>,
    /// The version of the running update, if that is meant to complete.
    pub(crate) next_version: Cell<Option<u64>>,
    /// The settled version, or the next once a response has named it.
    pub(crate) available_version: Cell<u64>,
}

impl Oracle {
    pub(crate) fn new() -> Self {
        let unregistered = || AdapterHistory {
            writes: RefCell::new(vec![None]),
            acknowledged: Cell::new(0),
        };
        Self {
            adapters: ADAPTERS.map(|name| (name, unregistered())).into(),
            updates: RefCell::default(),
            settled_version: Cell::new(0),
            next_version: Cell::new(None),
            available_version: Cell::new(0),
        }
    }

    /// Returns a version that no other update has.
    pub(crate) fn add_version(&self, weights: u32) -> u64 {
        let mut updates = self.updates.borrow_mut();
        updates.push(weights);
        updates.len() as u64
    }

    pub(crate) fn settle(&self, version: u64) {
        self.settled_version.set(version);
        self.available_version.set(version);
        self.next_version.set(None);
    }

    /// Version 0 stands for the weights of any rollout or reload.
    pub(crate) fn weights_of(&self, version: u64) -> Vec<u32> {
        let updates = self.updates.borrow();
        match (version as usize).checked_sub(1) {
            Some(index) => updates.get(index).copied().into_iter().collect(),
            None => (0..NUM_WEIGHTS).collect(),
        }
    }

    pub(crate) fn weights_since(&self, oldest: u64) -> Vec<u32> {
        let latest = self.updates.borrow().len() as u64;
        (oldest..=latest)
            .flat_map(|version| self.weights_of(version))
            .collect()
    }
}
