//! Holds requests for a model that is scaled to zero, paused or updating until it can serve them.

use std::time::Duration;

use futures::future::OptionFuture;
use starling_ids::ModelId;
use starling_protocol::generate::GenerateError;
use tokio::time::sleep;

use crate::admit::admission::AdmissionPermit;
use crate::error::{HttpError, RequestError};
use crate::http::routing_headers::{MIN_WEIGHTS_HEADER, RoutingHeaders};
use crate::state::AppState;

/// Waits until `model` can serve, with recent enough weights. Must not run within
/// [`AppState::with_timeout`], because a cold start may outlast the stream idle timeout.
pub(crate) async fn wait_for_model(
    app: &AppState,
    permit: &AdmissionPermit,
    model: &ModelId,
    routing: &RoutingHeaders,
) -> Result<(), RequestError> {
    let arrived_at = permit.arrived_at();
    let deadline = routing.timeouts.deadline;
    let activation = async { Ok(app.backend.activate_model(model).await) };
    let cold_start = app.with_deadline(arrived_at, deadline, activation).await?;
    if !awaits_weights(app, model, routing)? && cold_start.is_none() {
        return Ok(());
    }

    let ready = async {
        OptionFuture::from(cold_start).await;
        loop {
            let changed = app.backend.catalog_changed();
            if !awaits_weights(app, model, routing)? {
                return Ok::<(), RequestError>(());
            }
            changed.await;
        }
    };

    // Lines of batches have their own bound, and would use up the places of other requests.
    let reservation = (!permit.is_batch_line).then(|| permit.reserve_cold_start());
    let _reservation = reservation.transpose()?;
    let _waiting = app.backend.count_waiting_request();
    let timeout = app.config.limits.queue_timeout;
    let total = deadline.into_iter().chain(app.config.request_timeout).min();
    let total = total.unwrap_or(Duration::MAX);
    tokio::select! {
        result = ready => result,
        () = permit.revoked() => Err(HttpError::ShuttingDown.into()),
        () = sleep(total.saturating_sub(arrived_at.elapsed())) => Err(GenerateError::Deadline.into()),
        () = sleep(timeout.saturating_sub(arrived_at.elapsed())) => {
            let message = format!(
                "model `{model}` did not start, resume or update within {timeout:?} (--queue-timeout-secs)"
            );
            Err(GenerateError::Unavailable(message).into())
        }
    }
}

/// Returns whether the demanded weights have yet to arrive. Fails if no update is bringing them.
fn awaits_weights(
    app: &AppState,
    model: &ModelId,
    routing: &RoutingHeaders,
) -> Result<bool, GenerateError> {
    let minimum = routing.constraints.min_weights_version;
    if minimum == 0 || !app.backend.is_known_model(model) {
        return Ok(false);
    }

    let versions = app.backend.versions(model, &routing.constraints);
    let is_missing = versions.iter().all(|served| served.workers == 0);
    let target = app.backend.target_weights_version(model);
    if is_missing && target < minimum {
        return Err(GenerateError::Unavailable(format!(
            "{MIN_WEIGHTS_HEADER} is {minimum}, but the latest weights of `{model}` are version {target}; lower it or update the weights"
        )));
    }
    Ok(is_missing)
}
