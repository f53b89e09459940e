//! Collects the routing decisions of one request, one per worker that accepted it. Local to a process.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;

use crate::decision::Outcome;
use crate::decision::Receipt;

/// See the module. Clones share what is in it.
#[derive(Debug, Clone, Default)]
pub struct Slip(Arc<Mutex<Vec<Receipt>>>);

impl Slip {
    /// What is known so far, in the order of the decisions. Empty when no router shard could be asked.
    #[must_use]
    pub fn receipts(&self) -> Vec<Receipt> {
        self.lock().clone()
    }

    /// Writes a decision down.
    pub fn push(&self, receipt: Receipt) {
        self.lock().push(receipt);
    }

    /// Adds what came of the last one.
    pub fn ended(&self, outcome: Outcome) {
        if let Some(last) = self.lock().last_mut() {
            last.outcome = Some(outcome);
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Receipt>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
