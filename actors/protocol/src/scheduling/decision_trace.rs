//! Collects the routing decisions of one request within a process. Failover and migration each add
//! a decision.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::decision::{DecisionRecord, RequestOutcome};

/// A request's decision records. Clones share the same list.
#[derive(Debug, Clone, Default)]
pub struct DecisionTrace(Arc<Mutex<Vec<DecisionRecord>>>);

impl DecisionTrace {
    /// Returns the records in decision order. Empty if no router shard was reachable.
    pub fn records(&self) -> Vec<DecisionRecord> {
        self.0.lock().clone()
    }

    /// Appends a record.
    pub fn push(&self, record: DecisionRecord) {
        self.0.lock().push(record);
    }

    /// Sets the outcome of the latest record.
    pub fn set_outcome(&self, outcome: RequestOutcome) {
        if let Some(last) = self.0.lock().last_mut() {
            last.outcome = Some(outcome);
            last.status = outcome.status();
        }
    }
}
