//! Serves a read-only request from the store, on a copy of the actor. It shares nothing with the
//! key's activation, so it waits neither for a running request nor for a handover.

use starling_cluster::transport::stream::RpcError;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::Instrument;

use super::definition::{Actor, ActorContext, Durability, read_only_violation};
use super::envelope::{Envelope, from_handler};
use super::persistence::Persistence;
use super::spec::ActorSpec;

pub(crate) async fn serve<A: Actor>(
    spec: &ActorSpec<A>,
    mut saved: Box<dyn Persistence<A>>,
    mut context: ActorContext<A>,
    envelope: Envelope<A>,
) {
    let began = Instant::now();
    let (mut turn, mut responder) = envelope.open();
    let span = spec.begin_turn(&mut turn, |_, _| {});

    let reading = async {
        let mut actor = (spec.constructor)(context.key())?;
        saved.load(&mut actor).await?;
        context.reminders = Some(saved.reminders().clone());
        context.durability = Durability::ReadOnly;

        let outcome = turn.run(&mut actor, &mut context, &mut responder).await?;
        if saved.is_changed(&mut actor)?
            || context.reminders.as_ref() != Some(saved.reminders())
            || context.is_stopping()
        {
            return Err(read_only_violation());
        }
        Ok::<_, RpcError>(outcome.map_errors(from_handler))
    };
    let finished = spec.isolate(&Notify::new(), reading).instrument(span).await;

    spec.end_turn(began, &finished, &responder);
    responder.respond(finished.and_then(|result| result.map_err(from_handler)));
}
