//! Generate: takes the [`OutputStream`] of an accepted request, and gives as much of its output as
//! the response needs before it starts.
//!
//! A document needs all of the output. An event stream starts at once, and reads the rest as the
//! client does. Dropping the stream cancels generation.

use crate::admit::admission::AdmissionPermit;
use crate::chat::parse::{AggregatedOutput, Usage};
use crate::generate::output_stream::{FailedRequest, OutputStream};

/// Candidate workers listed per routing decision in the response header. Kept low because proxies
/// limit headers to a few kilobytes.
const MAX_HEADER_CANDIDATES: usize = 3;

/// A request whose choices have all ended.
pub(super) struct FinishedRequest {
    pub(super) output: AggregatedOutput,
    pub(super) usage: Usage,
    /// One line of JSON, if the client asked for the routing decisions.
    pub(super) decision_records: Option<String>,
    pub(super) permit: AdmissionPermit,
}

/// Counts a stream's tokens also if the client leaves, which drops the future that reads them.
struct RecordOnDrop<'a>(&'a mut OutputStream);

impl Drop for RecordOnDrop<'_> {
    fn drop(&mut self) {
        self.0.record_end(None);
    }
}

/// Reads the whole output.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
pub(super) async fn collect(mut stream: OutputStream) -> Result<FinishedRequest, FailedRequest> {
    let output = RecordOnDrop(&mut stream).0.collect().await;

    let usage = stream.usage();
    let decision_records = stream.decision_records(MAX_HEADER_CANDIDATES);
    let permit = stream.into_permit();
    match output {
        Ok(output) => Ok(FinishedRequest {
            output,
            usage,
            decision_records,
            permit,
        }),
        Err(error) => Err(FailedRequest { error, permit }),
    }
}

/// Waits for the first output, which stays in the stream.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
pub(super) async fn wait_for_output(
    mut stream: OutputStream,
) -> Result<OutputStream, FailedRequest> {
    match stream.wait_for_output().await {
        Ok(()) => Ok(stream),
        Err(error) => {
            let permit = stream.into_permit();
            Err(FailedRequest { error, permit })
        }
    }
}
