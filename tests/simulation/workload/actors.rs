//! Calls to durable counters, and reminders on keys that are never called again.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use starling::{CallError, KeyedActors, Mesh};

use crate::application::{Counter, KIND, Request};
use crate::cluster::{Cluster, eventually};
use crate::history::{self, Invariant};
use crate::scenario::random_ms;

const NUM_KEYS: usize = 4;
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct Counters {
    actors: KeyedActors<Counter>,
    /// The counts that each key has acknowledged.
    counts: [RefCell<BTreeSet<u64>>; NUM_KEYS],
    reminders: RefCell<BTreeSet<u64>>,
}

impl Counters {
    pub(crate) fn new(mesh: &Mesh) -> Self {
        Self {
            actors: mesh.actors(KIND).unwrap().deadline(CALL_TIMEOUT),
            counts: Default::default(),
            reminders: RefCell::default(),
        }
    }

    pub(crate) async fn call_one(&self, cluster: &Cluster) {
        let result = if rand::random_bool(0.2) {
            self.set_reminder().await
        } else {
            self.increment(rand::random_range(0..NUM_KEYS)).await
        };
        if let Err(error) = result {
            cluster.record_failure("actor call", error);
        }
    }

    /// Waits until every counter answers and every acknowledged reminder has fired.
    pub(crate) async fn check_recovery(&self, cluster: &Cluster) {
        for key in 0..NUM_KEYS {
            eventually(Invariant::ServiceReturns, async || {
                self.increment(key).await
            })
            .await;
        }

        eventually(Invariant::RemindersFire, async || {
            let pending = &*self.reminders.borrow() - &*cluster.application.fired.lock();
            pending
                .is_empty()
                .then_some(())
                .ok_or_else(|| format!("{pending:?} did not fire"))
        })
        .await;
    }

    async fn increment(&self, key: usize) -> Result<(), CallError> {
        let previous = self.counts[key].borrow().last().copied();
        let count = self
            .actors
            .get(key.to_string())
            .call(&Request::Increment)
            .await?;
        history::record("actor call", format!("counter {key} is {count}"));

        let is_new = self.counts[key].borrow_mut().insert(count);
        if !is_new || Some(count) <= previous {
            history::violate(
                Invariant::SavesHold,
                format!("counter {key} went back to {count}"),
            );
        }
        Ok(())
    }

    async fn set_reminder(&self) -> Result<(), CallError> {
        let id = rand::random();
        let request = Request::Remind {
            id,
            delay: random_ms(0..8_000),
        };
        self.actors
            .get(format!("reminder-{id}"))
            .call(&request)
            .await?;

        history::record("reminder set", format!("{request:?}"));
        self.reminders.borrow_mut().insert(id);
        Ok(())
    }
}
