//! Saves a durable actor's state while one of its methods runs.

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use tokio::sync::Notify;

use super::persistence::Persistence;
use super::reminders::{Reminder, Reminders};
use crate::call::context::CallInfo;

/// What a checkpoint must know of the running method.
#[derive(Default)]
pub(crate) enum Phase {
    /// In `started`, with the reminders that were loaded.
    Starting(Reminders),
    #[default]
    Request,
    Reminder(Box<Delivery>),
}

/// A reminder whose handler is running.
pub(crate) struct Delivery {
    pub(crate) reminder: Reminder,
    /// Returns whether the activation has to end once the handler has.
    pub(crate) must_leave: Box<dyn Fn() -> bool + Send + Sync>,
    /// Cancels the handler, if it is cancellable.
    pub(crate) interrupt: Arc<Notify>,
}

/// The saved state of a durable activation.
pub(crate) struct Checkpoints<A> {
    pub(crate) persistence: Box<dyn Persistence<A>>,
    pub(crate) phase: Phase,
    /// The running call if no caller waits for it, so that its deadline can move.
    pub(crate) one_way_call: Option<Arc<CallInfo>>,
    /// Restarts the handler timeout.
    progress: Arc<Notify>,
}

impl<A> Checkpoints<A> {
    pub(crate) fn new(persistence: Box<dyn Persistence<A>>, progress: Arc<Notify>) -> Self {
        Self {
            phase: Phase::Starting(persistence.reminders().clone()),
            persistence,
            one_way_call: None,
            progress,
        }
    }

    pub(super) async fn save(
        &mut self,
        actor: &mut A,
        mut reminders: Reminders,
    ) -> Result<(), RpcError> {
        match &mut self.phase {
            Phase::Starting(loaded) => reminders.merge_repeated(loaded),
            Phase::Request => {}
            // The reminder stays saved until its handler succeeds, even beside a new one of its name.
            Phase::Reminder(delivery) => {
                if reminders.get(&delivery.reminder.timer).is_some() {
                    delivery.reminder.timer = delivery.reminder.timer.unfinished();
                }
                reminders.insert(delivery.reminder.clone());
            }
        }
        self.persistence.checkpoint(actor, reminders).await?;

        self.progress.notify_one();
        if let Some(call) = &self.one_way_call {
            call.restart_deadline();
        }

        if let Phase::Reminder(delivery) = &self.phase
            && (delivery.must_leave)()
        {
            delivery.interrupt.notify_one();
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    pub(super) fn interrupt(&self) -> Option<Arc<Notify>> {
        match &self.phase {
            Phase::Reminder(delivery) => Some(delivery.interrupt.clone()),
            Phase::Starting(_) | Phase::Request => None,
        }
    }
}
