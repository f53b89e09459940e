//! Reminders: the timers of a durable actor, which are saved with its state. Times are durations
//! since the Unix epoch, because they pass between nodes.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_cluster::transport::stream::Context;

const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The name of a timer, which can be kept in an actor's state. Dropping it cancels nothing.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timer(String);

impl Timer {
    /// Names a timer for [`set_timer`](crate::ActorContext::set_timer).
    pub fn named(name: impl Into<String>) -> Self {
        Self(name.into())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reminder {
    pub(crate) timer: Timer,
    pub(crate) due: Duration,
    pub(crate) request: Bytes,
    /// The call that set the reminder, for its tenant and trace.
    pub(crate) origin: Option<Context>,
    pub(crate) failures: u32,
}

/// Sorted by due time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reminders(Vec<Reminder>);

impl Reminders {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn first(&self) -> Option<&Reminder> {
        self.0.first()
    }

    pub(crate) fn insert(&mut self, reminder: Reminder) {
        self.remove(&reminder.timer);
        let index = self.0.partition_point(|other| other.due <= reminder.due);
        self.0.insert(index, reminder);
    }

    pub(crate) fn remove(&mut self, timer: &Timer) {
        self.0.retain(|reminder| reminder.timer != *timer);
    }

    /// Schedules another attempt, with exponential backoff.
    pub(crate) fn retry(&mut self, mut failed: Reminder, now: Duration) {
        let delay = Duration::from_secs(2_u64.saturating_pow(failed.failures));
        failed.due = now + delay.min(MAX_RETRY_DELAY);
        failed.failures = failed.failures.saturating_add(1);
        self.insert(failed);
    }

    /// Has each new reminder that repeats the request of one in `saved` take over its schedule.
    /// A timer that `started` sets would otherwise multiply, or be put off, with every activation.
    pub(crate) fn merge_repeated(&mut self, saved: &Self) {
        let mut added = self.0.clone();
        added.retain(|reminder| !saved.0.contains(reminder));

        let mut merged = Vec::new();
        for old in &saved.0 {
            if let Some(index) = added.iter().position(|new| new.request == old.request) {
                self.0.retain(|reminder| reminder != old);
                merged.push(Reminder {
                    timer: added.remove(index).timer,
                    ..old.clone()
                });
            }
        }
        for reminder in merged {
            self.insert(reminder);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reminder(name: &str, due: u64, request: &'static str) -> Reminder {
        Reminder {
            timer: Timer::named(name),
            due: Duration::from_secs(due),
            request: request.into(),
            origin: None,
            failures: 0,
        }
    }

    #[test]
    fn timer_that_started_sets_again_neither_multiplies_nor_slips() {
        for name in ["a", "renamed"] {
            let saved = Reminders(vec![reminder("a", 1, "tick"), reminder("b", 2, "tick")]);
            let mut reminders = saved.clone();
            reminders.insert(reminder(name, 9, "tick"));
            reminders.insert(reminder("c", 3, "ring"));
            reminders.merge_repeated(&saved);

            let expected = [
                reminder(name, 1, "tick"),
                reminder("b", 2, "tick"),
                reminder("c", 3, "ring"),
            ];
            assert_eq!(reminders.0, expected);
        }
    }

    #[test]
    fn failing_reminder_backs_off_up_to_a_limit() {
        let mut reminders = Reminders(vec![reminder("a", 0, "tick")]);
        for delay in [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300] {
            reminders.retry(reminders.0[0].clone(), Duration::from_secs(1_000));
            assert_eq!(reminders.0[0].due.as_secs(), 1_000 + delay);
        }
    }
}
