//! Holds requests for a model that is scaled to zero or paused until it can serve them.

use std::time::Duration;

use starling_ids::ModelId;
use starling_protocol::generate::GenerateError;
use tokio::time::sleep;

use crate::admission::AdmissionPermit;
use crate::error::{HttpError, RequestError};
use crate::state::AppState;

/// Waits until `model` can serve, if it is starting or paused. Must not run within
/// [`AppState::with_timeout`], because a cold start may outlast the stream idle timeout.
pub(super) async fn wait_for_model(
    app: &AppState,
    permit: &AdmissionPermit,
    model: &ModelId,
    deadline: Option<Duration>,
) -> Result<(), RequestError> {
    let arrived_at = permit.arrived_at();
    let activation = async { Ok(app.backend.activate_model(model).await) };
    let Some(cold_start) = app.with_deadline(arrived_at, deadline, activation).await? else {
        return Ok(());
    };

    let _reservation = permit.reserve_cold_start()?;
    let timeout = app.config.limits.queue_timeout;
    let total = deadline
        .into_iter()
        .chain(app.config.request_timeout())
        .min();
    let total = total.unwrap_or(Duration::MAX);
    tokio::select! {
        () = cold_start => Ok(()),
        () = permit.revoked() => Err(HttpError::ShuttingDown.into()),
        () = sleep(total.saturating_sub(arrived_at.elapsed())) => Err(GenerateError::Deadline.into()),
        () = sleep(timeout.saturating_sub(arrived_at.elapsed())) => {
            let message = format!(
                "model `{model}` did not start or resume within {timeout:?} (--queue-timeout-secs)"
            );
            Err(GenerateError::Unavailable(message).into())
        }
    }
}
