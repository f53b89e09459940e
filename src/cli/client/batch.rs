//! `starling batch`: runs a file of requests through the Batch API, and saves its results.

use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use futures::StreamExt;
use indicatif::{ProgressBar, ProgressStyle};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_batches::{InputError, MAX_FILE_BYTES};
use starling_platform::fs::decode_text;
use tempfile::NamedTempFile;

use super::gateway_client::{GatewayArgs, GatewayClient, format_error_chain};
use crate::cli::error::CliError;

const EXAMPLES: &str = "\
Examples:
  starling batch requests.jsonl --output results.jsonl
  starling batch --follow BATCH_ID --output results.jsonl
  starling batch --cancel BATCH_ID

Each line of FILE is one request:
  {\"custom_id\": \"1\", \"method\": \"POST\", \"url\": \"/v1/chat/completions\", \"body\": {...}}

The results have one line for each request, with its custom_id: first those that
succeeded, then those that failed. Ctrl-C leaves the batch running.

Exit codes: 0 every request succeeded or --cancel did, 1 some request did not,
2 usage error, 3 no gateway reachable.";

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A batch outlasts a restart of its gateway, so this command waits for one this many polls.
const MAX_FAILED_POLLS: u32 = 120;

/// Run a file of requests on spare capacity.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct BatchArgs {
    /// Requests in the JSON Lines format of OpenAI's Batch API; - is standard input
    #[arg(required_unless_present_any = ["follow", "cancel"], conflicts_with_all = ["follow", "cancel"])]
    file: Option<PathBuf>,
    /// Wait for a batch that was submitted earlier, and get its results
    #[arg(long, value_name = "ID", conflicts_with = "cancel", value_parser = NonEmptyStringValueParser::new())]
    follow: Option<String>,
    /// Cancel a batch, and get its results so far
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    cancel: Option<String>,
    /// New file for the results, or - [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    gateway: GatewayArgs,
}

#[derive(Debug, Deserialize)]
struct Batch {
    id: String,
    status: String,
    request_counts: Counts,
    errors: Option<Errors>,
    output_file_id: Option<String>,
    error_file_id: Option<String>,
    delayed_by: Option<String>,
}

impl Batch {
    async fn fetch(gateway: &GatewayClient, id: &str) -> Result<Self, CliError> {
        let path = format!("/v1/batches/{id}");
        read_json(gateway.call(Method::GET, &path).await?).await
    }

    fn is_cancellable(&self) -> bool {
        ["validating", "in_progress"].contains(&&*self.status)
    }

    fn has_ended(&self) -> bool {
        ["completed", "failed", "expired", "cancelled"].contains(&&*self.status)
    }
}

#[derive(Debug, Deserialize)]
struct Counts {
    total: u64,
    completed: u64,
    failed: u64,
}

#[derive(Debug, Deserialize)]
struct Errors {
    data: Vec<InputError>,
}

impl BatchArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let output = self.output.as_deref().filter(|path| *path != "-");
        let output = output.map(Output::create).transpose()?;
        let gateway = self.gateway.connect()?;
        let id = match (&self.file, self.follow.or(self.cancel.clone())) {
            (Some(file), _) => submit(&gateway, file).await?,
            (None, id) => id.unwrap_or_default(),
        };
        if self.cancel.is_some() {
            cancel(&gateway, &id).await?;
        }

        let batch = tokio::select! {
            batch = follow(&gateway, &id) => batch?,
            _ = tokio::signal::ctrl_c() => {
                let hint = format!("the batch is still running; use `--follow {id}` or `--cancel {id}`");
                return Err(CliError::Failed(hint));
            }
        };
        if let Some(errors) = &batch.errors {
            return Err(CliError::Failed(describe_errors(&errors.data)));
        }
        save_results(&gateway, &batch, output)
            .await
            .map_err(|error| {
                CliError::Failed(format!("failed to save all results of {id}: {error}"))
            })?;

        let Counts {
            total, completed, ..
        } = batch.request_counts;
        let summary = format!(
            "{}: {completed} of {total} requests succeeded",
            batch.status
        );
        if self.cancel.is_none() && (completed < total || batch.status != "completed") {
            return Err(CliError::Failed(format!(
                "{summary}; the last results have the errors"
            )));
        }
        eprintln!("{summary}");
        Ok(())
    }
}

/// The file for the results. It is created before a batch runs, to report a bad path at once, and gets
/// its name only when the download has ended.
struct Output<'a> {
    path: &'a Path,
    file: NamedTempFile,
}

impl<'a> Output<'a> {
    fn create(path: &'a Path) -> Result<Self, CliError> {
        let unusable = |cause| CliError::Usage(format!("--output {}: {cause}", path.display()));
        if path.exists() {
            return Err(unusable(
                "it exists, so nothing was submitted or cancelled; choose another name".to_owned(),
            ));
        }

        let file = NamedTempFile::new_in(path.with_file_name("."));
        let file = file.map_err(|error| match error.kind() {
            ErrorKind::NotFound => unusable("its directory does not exist".to_owned()),
            kind => unusable(kind.to_string()),
        })?;
        Ok(Self { path, file })
    }
}

/// Reads `path`, or standard input for `-`. A pipe has no known length, so the read itself is bounded.
fn read_input(path: &Path) -> Result<Vec<u8>, CliError> {
    let unreadable = |error| CliError::Usage(format!("{}: {error}", path.display()));
    let input: Box<dyn Read> = if path == "-" {
        Box::new(std::io::stdin())
    } else {
        Box::new(File::open(path).map_err(unreadable)?)
    };

    let mut content = Vec::new();
    let mut input = input.take(MAX_FILE_BYTES + 1);
    input.read_to_end(&mut content).map_err(unreadable)?;
    if input.limit() == 0 {
        return Err(CliError::usage(starling_batches::BatchError::FileTooLarge));
    }
    Ok(content)
}

/// Uploads the file and creates its batch. Returns the batch's ID.
async fn submit(gateway: &GatewayClient, path: &Path) -> Result<String, CliError> {
    let content = read_input(path)?;
    let endpoint = find_endpoint(&decode_text(&content));

    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let part = reqwest::multipart::Part::bytes(content).file_name(name.into_owned());
    let form = reqwest::multipart::Form::new()
        .text("purpose", "batch")
        .part("file", part);
    let file: Value = read_json(gateway.upload("/v1/files", form).await?).await?;

    let request =
        json!({"input_file_id": file["id"], "endpoint": endpoint, "completion_window": "24h"});
    let batch = gateway.post("/v1/batches", &request).await;
    // The batch keeps its input for as long as it needs it. A file that stays behind expires.
    let file_path = format!("/v1/files/{}", file["id"].as_str().unwrap_or_default());
    gateway.call(Method::DELETE, &file_path).await.ok();

    let batch: Batch = read_json(batch?).await?;
    eprintln!("submitted {}", batch.id);
    Ok(batch.id)
}

/// Returns the first `url` that a batch may have. Without one, any will do: the gateway then reports
/// what is wrong with each line.
fn find_endpoint(text: &str) -> String {
    let url = |line: &str| {
        let request: Value = serde_json::from_str(line).ok()?;
        request["url"].as_str()?.parse().ok()
    };
    let endpoint = text.split(['\n', '\r']).find_map(url);
    endpoint
        .unwrap_or(starling_batches::Endpoint::Chat)
        .to_string()
}

/// The gateway refuses to cancel a batch whose lines have all ended. The user still wants its results.
async fn cancel(gateway: &GatewayClient, id: &str) -> Result<(), CliError> {
    let path = format!("/v1/batches/{id}/cancel");
    match gateway.call(Method::POST, &path).await {
        Err(error) if Batch::fetch(gateway, id).await?.is_cancellable() => Err(error),
        _ => Ok(()),
    }
}

/// Shows the batch's progress until it has ended.
async fn follow(gateway: &GatewayClient, id: &str) -> Result<Batch, CliError> {
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} {elapsed} {wide_msg}");
    let progress = ProgressBar::no_length().with_style(style.map_err(CliError::failed)?);
    let mut last_message = None;
    let mut failed_polls = 0;

    loop {
        let message = match Batch::fetch(gateway, id).await {
            Ok(batch) if batch.has_ended() => {
                progress.finish_and_clear();
                return Ok(batch);
            }
            Ok(batch) => {
                let counts = &batch.request_counts;
                progress.set_length(counts.total);
                progress.set_position(counts.completed + counts.failed);
                failed_polls = 0;
                let delay = batch
                    .delayed_by
                    .map(|reason| format!(", retrying: {reason}"));
                batch.status + &delay.unwrap_or_default()
            }
            Err(error) if last_message.is_none() => return Err(error),
            Err(error) if failed_polls == MAX_FAILED_POLLS => {
                let hint = format!("{error}; to wait again, run `starling batch --follow {id}`");
                return Err(CliError::Unreachable(hint));
            }
            Err(error) => {
                failed_polls += 1;
                format!("retrying: {error}")
            }
        };

        if !std::io::stderr().is_terminal() && last_message.as_ref() != Some(&message) {
            eprintln!("{message}");
        }
        progress.set_message(message.clone());
        last_message = Some(message);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Saves the results to `output`, or prints them. If one of the two files is gone, the other is saved
/// before that is reported.
async fn save_results(
    gateway: &GatewayClient,
    batch: &Batch,
    mut output: Option<Output<'_>>,
) -> Result<(), CliError> {
    let ids = Vec::from_iter(batch.output_file_id.iter().chain(&batch.error_file_id));
    let mut missing = Vec::new();
    for id in &ids {
        let response = gateway.download(&format!("/v1/files/{id}/content")).await?;
        match (response, &mut output) {
            (Some(response), Some(output)) => copy_body(response, &mut output.file).await?,
            (Some(response), None) => copy_body(response, &mut std::io::stdout()).await?,
            (None, _) => missing.push(id),
        }
    }
    if !ids.is_empty() && missing.len() == ids.len() {
        return Err(CliError::failed("they have expired or were deleted"));
    }

    if let Some(Output { path, file }) = output {
        file.persist(path).map_err(CliError::failed)?;
    }
    missing.first().map_or(Ok(()), |id| {
        let message = format!("{id} has expired or was deleted; only the other file was saved");
        Err(CliError::Failed(message))
    })
}

async fn copy_body(response: reqwest::Response, output: &mut impl Write) -> Result<(), CliError> {
    let mut chunks = response.bytes_stream();
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|error| CliError::Failed(format_error_chain(&error)))?;
        output.write_all(&chunk).map_err(CliError::failed)?;
    }
    output.flush().map_err(CliError::failed)
}

fn describe_errors(errors: &[InputError]) -> String {
    let lines = errors.iter().map(|error| match error.line {
        Some(line) => format!("\n  line {line}: {}", error.message),
        None => format!("\n  {}", error.message),
    });
    format!(
        "the batch has failed, and no request has run:{}",
        String::from_iter(lines)
    )
}

async fn read_json<T: serde::de::DeserializeOwned>(
    response: reqwest::Response,
) -> Result<T, CliError> {
    let document = response.json().await;
    document.map_err(|error| CliError::Failed(format_error_chain(&error)))
}
