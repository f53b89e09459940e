//! Ends a background response in place of its job.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value};
use tokio::time::sleep;

use crate::error::ApiError;
use crate::responses::encoder::{failure, write_error_event};
use crate::responses::output_item::EventSequence;
use crate::responses::store::{LogError, LogHandle, LogWriter, Section, Selection};
use crate::translate::object_writer::to_json;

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

/// Writes the final events and document. `writer` must have just claimed the log.
pub(super) async fn terminate(mut writer: LogWriter, ending: Ending<'_>) -> Result<(), LogError> {
    let (mut document, num_events) = read_progress(&writer.log).await?;
    let mut sequence = EventSequence::starting_at(num_events);

    // The API has no event for a cancellation.
    let name = match ending {
        Ending::Cancelled => {
            document.insert("status".to_owned(), "cancelled".into());
            "response.incomplete"
        }
        Ending::Failed(error) => {
            document.insert("status".to_owned(), "failed".into());
            document.insert("error".to_owned(), failure(error));
            let mut event = BytesMut::new();
            write_error_event(&mut event, &mut sequence, error);
            writer.push(Section::Event, event.freeze());
            "response.failed"
        }
    };

    let document = to_json(&document).freeze();
    let mut event = BytesMut::new();
    sequence
        .event(&mut event, name)
        .raw_field("response", &document);
    writer.push(Section::Event, event.freeze());
    writer.push(Section::Document, document);
    writer.end();
    writer.flush().await
}

/// Returns the latest document and the number of events.
async fn read_progress(log: &LogHandle) -> Result<(Map<String, Value>, usize), LogError> {
    let mut document = Bytes::new();
    let mut num_events = 0;
    let mut reader = log.reader(Selection::All);
    while reader.has_more() {
        for (section, value) in reader.next_page(false).await? {
            match section {
                Section::Document => document = value,
                Section::Event => num_events += 1,
                _ => {}
            }
        }
    }
    Ok((
        serde_json::from_slice(&document).unwrap_or_default(),
        num_events,
    ))
}
