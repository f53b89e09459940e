//! Ends a background response in place of its job.

use std::time::Duration;

use bytes::BytesMut;
use serde_json::{Map, Value};
use tokio::time::sleep;

use super::progress::{ResponseState, push_snapshot};
use crate::api::responses::encoder::{failure, write_error_event};
use crate::api::responses::output_item::EventSequence;
use crate::api::translate::object_writer::to_json;
use crate::error::ApiError;
use crate::generate::sse::split_events;
use starling_response_store::{LogError, LogHandle, LogWriter, Selection};

const MAX_CANCEL_ATTEMPTS: usize = 8;
const CANCEL_RETRY_DELAY: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub(super) enum Ending<'a> {
    Cancelled,
    Failed(&'a ApiError),
}

/// Fences the job and ends the response, unless it has ended.
pub(crate) async fn cancel(log: LogHandle) -> Result<(), LogError> {
    for _ in 0..MAX_CANCEL_ATTEMPTS {
        let writer = match log.claim().await {
            // Only a log that has ended refuses a claim.
            Err(LogError::Conflict) => return Ok(()),
            claimed => claimed?,
        };
        match terminate(writer, Ending::Cancelled).await {
            // Another cancellation has claimed the log, and gets time to finish.
            Err(LogError::Conflict) => sleep(CANCEL_RETRY_DELAY).await,
            result => return result,
        }
    }
    Err(LogError::Unreachable)
}

/// Returns whether a job has lost its log to a cancellation or deletion, as opposed to a successor.
pub(super) async fn is_cancelled(log: &LogHandle) -> bool {
    // A cancellation fences the job before it writes the document.
    for _ in 0..MAX_CANCEL_ATTEMPTS {
        match read_state(log).await {
            Ok(ResponseState { document, .. }) => {
                let document: Value = serde_json::from_slice(&document).unwrap_or_default();
                if document["status"] == "cancelled" {
                    return true;
                }
            }
            Err(LogError::NotFound) => return true,
            Err(_) => {}
        }
        sleep(CANCEL_RETRY_DELAY).await;
    }
    false
}

/// Writes the final events and document. `writer` must have just claimed the log.
pub(super) async fn terminate(mut writer: LogWriter, ending: Ending<'_>) -> Result<(), LogError> {
    let ResponseState {
        document,
        mut transcript,
    } = read_state(&writer.log).await?;
    let mut document: Map<String, Value> = serde_json::from_slice(&document).unwrap_or_default();
    let mut sequence = EventSequence::starting_at(transcript.num_events());
    let mut events = BytesMut::new();

    // The API has no event for a cancellation.
    let name = match ending {
        Ending::Cancelled => {
            document.insert("status".to_owned(), "cancelled".into());
            "response.incomplete"
        }
        Ending::Failed(error) => {
            document.insert("status".to_owned(), "failed".into());
            document.insert("error".to_owned(), failure(error));
            write_error_event(&mut events, &mut sequence, error);
            "response.failed"
        }
    };

    let document = to_json(&document).freeze();
    sequence
        .event(&mut events, name)
        .raw_field("response", &document);
    transcript.append(split_events(&events.freeze()));

    writer.begin_summary();
    push_snapshot(&mut writer, document, &transcript);
    writer.end();
    writer.flush().await
}

/// Stops at a value that cannot be decoded, where every client's stream has stopped too, so that
/// such a response can still end.
async fn read_state(log: &LogHandle) -> Result<ResponseState, LogError> {
    let mut state = ResponseState::default();
    let mut reader = log.reader(Selection::Output);
    while reader.has_more() {
        for (section, value) in reader.next_page(false).await? {
            if let Err(error) = state.read(section, value) {
                tracing::warn!(%error, "failed to decode a background response");
                return Ok(state);
            }
        }
    }
    Ok(state)
}
