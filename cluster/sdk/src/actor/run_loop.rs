//! Feeds an activation from its mailbox and its reminders, until the activation must end.

use std::convert::Infallible;
use std::time::Duration;

use starling_cluster::transport::stream::RpcError;
use tokio::time::sleep;

use super::activation::{Activation, Deactivation};
use super::definition::Actor;
use super::envelope::Envelope;
use super::mailbox::Mailbox;
use super::reminders::REMINDER_HORIZON;
use super::spec::ActorSpec;

/// Decides whether an actor belongs on this node.
pub(crate) trait Ownership<A: Actor>: Send {
    fn is_local(&mut self) -> bool;

    /// Returns a test for a move, which a running handler can hold.
    fn move_detector(&self) -> Box<dyn Fn() -> bool + Send + Sync>;

    /// Once the actor has moved, returns the next request that must still run here.
    fn next_before_leaving(&mut self, mailbox: &mut Mailbox<A>) -> Option<Box<Envelope<A>>>;
}

/// The ownership of an actor that never moves.
pub(super) struct Pinned;

impl<A: Actor> Ownership<A> for Pinned {
    fn is_local(&mut self) -> bool {
        true
    }

    fn move_detector(&self) -> Box<dyn Fn() -> bool + Send + Sync> {
        Box::new(|| false)
    }

    fn next_before_leaving(&mut self, _: &mut Mailbox<A>) -> Option<Box<Envelope<A>>> {
        None
    }
}

/// Alternates between requests and reminders, so that neither starves.
///
/// Turns are boxed, because this future is most of what an idle actor costs.
pub(crate) async fn serve<A: Actor, O: Ownership<A>>(
    activation: &mut Activation<A>,
    mailbox: &mut Mailbox<A>,
    ownership: &mut O,
) -> Result<Infallible, Deactivation> {
    loop {
        if let Some(envelope) = mailbox.unhandled.take() {
            Box::pin(activation.handle(*envelope)).await?;
        }
        if activation.time_to_reminder() == Some(Duration::ZERO) && ownership.is_local() {
            let has_moved = ownership.move_detector();
            Box::pin(activation.remind(has_moved)).await?;
        }

        loop {
            mailbox.unhandled = receive(activation, mailbox, ownership).await?;
            match activation.is_current().await {
                Ok(true) => break,
                Err(error) if mailbox.unhandled.is_some() => {
                    fail_unhandled(&activation.spec, mailbox, error);
                }
                // The next scan of the store finds the reminders again.
                Ok(false) | Err(_) => return Err(Deactivation::Stale),
            }
        }
    }
}

/// Returns the next request, or `None` if a reminder may be due.
async fn receive<A: Actor, O: Ownership<A>>(
    activation: &mut Activation<A>,
    mailbox: &mut Mailbox<A>,
    ownership: &mut O,
) -> Result<Option<Box<Envelope<A>>>, Deactivation> {
    while ownership.is_local() {
        let signals = &mailbox.sender.signals;
        let idle_timeout = activation.spec.idle_timeout;
        // A scan announces a later reminder, even if the wall clock jumps.
        let reminder = activation
            .time_to_reminder()
            .filter(|delay| *delay <= REMINDER_HORIZON);

        tokio::select! {
            biased;
            () = &mut activation.stop_signal => return Err(Deactivation::Stopped),
            () = signals.placement_changed.notified() => {}
            Some(envelope) = mailbox.queue.recv() => {
                if !envelope.is_abandoned() {
                    return Ok(Some(envelope));
                }
            }
            () = signals.reminder_found.notified() => return Ok(None),
            () = sleep(reminder.unwrap_or_default()), if reminder.is_some() => return Ok(None),
            () = sleep(idle_timeout) => {
                if !activation.awaits_timer() {
                    return Err(Deactivation::Idle);
                }
            }
        }
    }

    let next = ownership.next_before_leaving(mailbox);
    next.map(Some).ok_or(Deactivation::Moved)
}

/// Fails the request that the actor could not be readied for. Without one, that was a reminder.
pub(crate) fn fail_unhandled<A: Actor>(
    spec: &ActorSpec<A>,
    mailbox: &mut Mailbox<A>,
    error: RpcError,
) {
    spec.count_call("failed");
    match mailbox.unhandled.take() {
        Some(envelope) => envelope.reject(error),
        None => tracing::warn!(kind = spec.kind, %error, "a reminder is delayed"),
    }
}
