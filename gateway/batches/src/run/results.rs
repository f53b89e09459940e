//! The lines of a batch's output file and error file.

use serde::Deserialize;
use serde_json::json;
use starling_sdk::{StateStore, StoreError};

use crate::batch::{Progress, StopReason, Usage};
use crate::content::ContentWriter;
use crate::executor::LineResponse;

/// The result of one line of the input.
pub(super) struct LineResult {
    index: u32,
    /// JSON, and a line feed.
    text: Vec<u8>,
    /// `None` if the line failed.
    usage: Option<Usage>,
}

impl LineResult {
    pub(super) fn answered(index: u32, custom_id: &str, response: &LineResponse) -> Self {
        let document = serde_json::from_slice::<Document>(&response.body);
        let mut text = format!(
            r#"{{"id":"{}","custom_id":{},"response":{{"status_code":{},"request_id":{},"body":"#,
            new_result_id(),
            json!(custom_id),
            response.status,
            json!(response.request_id),
        )
        .into_bytes();

        if serde_json::from_slice::<serde::de::IgnoredAny>(&response.body).is_ok() {
            // An engine's own JSON may be indented. In JSON, these bytes occur only between tokens.
            let bytes = response.body.iter();
            text.extend(bytes.filter(|byte| !matches!(byte, b'\n' | b'\r')));
        } else {
            let body = json!(String::from_utf8_lossy(&response.body));
            text.extend(body.to_string().into_bytes());
        }
        text.extend(b"},\"error\":null}\n");

        let usage = document.ok().and_then(|document| document.usage);
        Self {
            index,
            text,
            usage: (response.status == 200).then(|| usage.unwrap_or_default().into()),
        }
    }

    pub(super) fn abandoned(index: u32, custom_id: &str, reason: StopReason) -> Self {
        let (code, message) = match reason {
            StopReason::Cancelled => (
                "batch_cancelled",
                "the batch was cancelled before this request ended",
            ),
            StopReason::Expired => (
                "batch_expired",
                "the batch's completion window ended before this request did; send it in another batch",
            ),
        };
        let line = json!({
            "id": new_result_id(),
            "custom_id": custom_id,
            "response": null,
            "error": {"code": code, "message": message},
        });
        Self {
            index,
            text: format!("{line}\n").into_bytes(),
            usage: None,
        }
    }
}

fn new_result_id() -> String {
    format!("batch_req_{:032x}", rand::random::<u128>())
}

#[derive(Deserialize)]
struct Document {
    usage: Option<ReportedUsage>,
}

/// The names are those of the Responses API, and the aliases those of the other three.
#[derive(Default, Deserialize)]
struct ReportedUsage {
    #[serde(alias = "prompt_tokens")]
    input_tokens: Option<u64>,
    #[serde(alias = "prompt_tokens_details")]
    input_tokens_details: Option<Details>,
    #[serde(alias = "completion_tokens")]
    output_tokens: Option<u64>,
    #[serde(alias = "completion_tokens_details")]
    output_tokens_details: Option<Details>,
}

#[derive(Deserialize)]
struct Details {
    cached_tokens: Option<u64>,
    reasoning_tokens: Option<u64>,
}

impl From<ReportedUsage> for Usage {
    fn from(usage: ReportedUsage) -> Self {
        let cached = usage.input_tokens_details.and_then(|it| it.cached_tokens);
        let reasoning = usage
            .output_tokens_details
            .and_then(|it| it.reasoning_tokens);
        Self {
            input_tokens: usage.input_tokens.unwrap_or(0),
            cached_tokens: cached.unwrap_or(0),
            output_tokens: usage.output_tokens.unwrap_or(0),
            reasoning_tokens: reasoning.unwrap_or(0),
        }
    }
}

/// Appends results to a batch's two files. Its methods may be cancelled.
pub(super) struct Results {
    /// Its contents are current only in the value that [`Self::flush`] returns.
    pub(super) progress: Progress,
    output: ContentWriter,
    errors: ContentWriter,
}

impl Results {
    pub(super) fn new(store: &StateStore, progress: Progress) -> Self {
        Self {
            output: ContentWriter::new(store.clone(), progress.output.clone()),
            errors: ContentWriter::new(store.clone(), progress.errors.clone()),
            progress,
        }
    }

    pub(super) fn num_done(&self) -> u32 {
        self.progress.completed + self.progress.failed
    }

    pub(super) async fn add(&mut self, result: &LineResult) -> Result<(), StoreError> {
        let progress = &mut self.progress;
        debug_assert!(
            !progress.done.contains(result.index),
            "a line has two results"
        );
        progress.done.insert(result.index);

        let file = if let Some(usage) = result.usage {
            progress.completed += 1;
            progress.usage.input_tokens += usage.input_tokens;
            progress.usage.cached_tokens += usage.cached_tokens;
            progress.usage.output_tokens += usage.output_tokens;
            progress.usage.reasoning_tokens += usage.reasoning_tokens;
            &mut self.output
        } else {
            progress.failed += 1;
            &mut self.errors
        };
        file.push(&result.text);
        file.write_chunks().await
    }

    /// Writes all results so far, and returns the progress that they amount to.
    pub(super) async fn flush(&mut self) -> Result<Progress, StoreError> {
        Ok(Progress {
            output: self.output.flush().await?,
            errors: self.errors.flush().await?,
            ..self.progress.clone()
        })
    }
}
