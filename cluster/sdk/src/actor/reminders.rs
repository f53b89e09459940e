//! Reminders: the timers of a durable actor, which are saved with its state. Times are durations
//! since the Unix epoch, because they pass between nodes.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use starling_cluster::transport::stream::Context;

/// An actor is kept active this long before a reminder, which spans several scans of
/// the store.
pub(crate) const REMINDER_HORIZON: Duration = Duration::from_secs(15);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// Starts a generated name, here and in the Python package.
const UNNAMED_PREFIX: &str = "starling/unnamed/";
const UNFINISHED_PREFIX: &str = "starling/unfinished/";

/// The name of a timer, which can be kept in an actor's state. Dropping it cancels nothing.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Timer(String);

impl Timer {
    /// Names a timer for [`set_timer`](crate::ActorContext::set_timer).
    pub fn named(name: impl Into<String>) -> Self {
        Self(name.into())
    }

    pub(crate) fn unnamed(id: u64) -> Self {
        Self(format!("{UNNAMED_PREFIX}{id:x}"))
    }

    /// Names a running reminder whose handler has set this timer again. The name is not random, so
    /// that a periodic reminder that keeps failing does not multiply, and can be canceled.
    pub(crate) fn unfinished(&self) -> Self {
        Self(format!("{UNFINISHED_PREFIX}{}", self.0))
    }

    fn is_unnamed(&self) -> bool {
        self.0.starts_with(UNNAMED_PREFIX)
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

    pub(crate) fn get(&self, timer: &Timer) -> Option<&Reminder> {
        self.0.iter().find(|reminder| reminder.timer == *timer)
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

    /// Has each new reminder that repeats one in `saved` take over its schedule. A timer that
    /// `started` sets would otherwise multiply, or be put off, with every activation.
    pub(crate) fn merge_repeated(&mut self, saved: &Self) {
        let same_name = |old: &Reminder, new: &Reminder| old.timer == new.timer;
        let same_unnamed_request = |old: &Reminder, new: &Reminder| {
            old.timer.is_unnamed() && new.timer.is_unnamed() && old.request == new.request
        };

        let mut added = self.0.clone();
        added.retain(|reminder| !saved.0.contains(reminder));
        let mut unmatched = saved.0.clone();

        for repeats in [same_name, same_unnamed_request] {
            for old in std::mem::take(&mut unmatched) {
                let Some(index) = added.iter().position(|new| repeats(&old, new)) else {
                    unmatched.push(old);
                    continue;
                };
                let Reminder { timer, request, .. } = added.remove(index);
                self.remove(&old.timer);
                self.insert(Reminder {
                    timer,
                    request,
                    ..old
                });
            }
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

    fn unnamed(id: u64, due: u64, request: &'static str) -> Reminder {
        reminder(&Timer::unnamed(id).0, due, request)
    }

    fn set_in_started(saved: &[Reminder], new: Reminder) -> Vec<Reminder> {
        let saved = Reminders(saved.to_vec());
        let mut reminders = saved.clone();
        reminders.insert(new);
        reminders.merge_repeated(&saved);
        reminders.0
    }

    #[test]
    fn named_timer_that_started_sets_again_keeps_its_own_due_time() {
        let saved = [reminder("a", 1, "tick"), reminder("b", 2, "tick")];
        for request in ["tick", "ring"] {
            let merged = set_in_started(&saved, reminder("b", 9, request));
            assert_eq!(merged, [saved[0].clone(), reminder("b", 2, request)]);
        }
    }

    #[test]
    fn only_unnamed_timers_are_matched_by_request() {
        let saved = [reminder("a", 1, "tick"), unnamed(1, 2, "tick")];
        let merged = set_in_started(&saved, unnamed(2, 9, "tick"));
        assert_eq!(merged, [saved[0].clone(), unnamed(2, 2, "tick")]);

        for new in [reminder("b", 9, "tick"), unnamed(2, 9, "ring")] {
            let merged = set_in_started(&saved, new.clone());
            assert_eq!(merged, [&saved[..], &[new]].concat());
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

    #[test]
    fn reminders_are_ordered_by_due_time_and_then_by_insertion() {
        let [a, b, c] = [("a", 2), ("b", 1), ("c", 2)].map(|(name, due)| reminder(name, due, ""));
        let mut reminders = Reminders::default();
        for reminder in [&a, &b, &c] {
            reminders.insert(reminder.clone());
        }

        assert_eq!(reminders.len(), 3);
        assert_eq!(reminders.first(), Some(&b));
        assert_eq!(reminders.0, [b, a, c]);
    }
}
