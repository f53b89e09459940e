//! The routes under `/v1/files`. Uploads and downloads pass through a chunk at a time.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, future, stream};
use hyper::body::Body as _;
use hyper::header::{CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use multer::{Field, Multipart};
use serde_json::json;
use starling_batches::{BatchError, File, MAX_FILE_BYTES, Upload};
use tokio::time::{Instant, timeout_at};

use super::{Call, FILE_PREFIX, Reply, documents, parse_lifetime};
use crate::admit::admission::AdmissionPermit;
use crate::api::openai::audio::parse_boundary;
use crate::chat::validate::{MAX_NAME_BYTES, ValidationError, invalid_value};
use crate::error::{HttpError, RequestError};
use crate::http::request_record::{Interruption, RecordHandle};
use crate::metrics::StatusClass;

const MAX_LISTED_FILES: usize = 10_000;
/// The most that a form may have besides the file's bytes.
const MAX_FORM_BYTES: u64 = 64 << 10;
/// The largest file takes this long at half a megabit per second.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3_600);
/// A chunk, and its copy on the way to or from the store.
const TRANSFER_MEMORY_BYTES: usize = 4 << 20;

pub(super) async fn create(call: Call<'_>) -> Result<Reply, RequestError> {
    let boundary = parse_boundary(call.request.headers().get(CONTENT_TYPE).cloned())?;
    let body = call.request.into_body();
    let max_bytes = body.size_hint().exact().unwrap_or(MAX_FILE_BYTES);
    if max_bytes > MAX_FILE_BYTES + MAX_FORM_BYTES {
        return Err(BatchError::FileTooLarge.into());
    }
    (call.permit).set_memory(TRANSFER_MEMORY_BYTES.min(2 * max_bytes as usize))?;

    let mut form = Form {
        upload: call.batches.upload(&call.caller.tenant, max_bytes).await?,
        file_name: None,
        fields: HashMap::new(),
        unparsed_bytes: Arc::default(),
    };
    let frames = read_frames(body, call.app.config.limits.body_timeout);
    let frames = limit_unparsed(frames, form.unparsed_bytes.clone());
    let mut parts = Multipart::new(frames, boundary);
    while let Some(field) = parts.next_field().await.map_err(form_error)? {
        form.read(field).await?;
    }

    let field = |name: &str| form.fields.get(name).map(String::as_str);
    let missing = |name: &str| ValidationError::Missing(name.to_owned());
    field("purpose").ok_or_else(|| missing("purpose"))?;
    let [anchor, seconds] = ["expires_after[anchor]", "expires_after[seconds]"].map(field);
    let lifetime = parse_lifetime("expires_after", anchor, seconds)?;

    let name = form.file_name.ok_or_else(|| missing("file"))?;
    let file = form.upload.finish(name, lifetime).await?;
    Ok(Reply::Document(documents::file(&file)))
}

/// The parts of an upload's form, which may come in any order.
struct Form {
    upload: Upload,
    file_name: Option<String>,
    fields: HashMap<String, String>,
    /// What has arrived since the last bytes of the file.
    unparsed_bytes: Arc<AtomicUsize>,
}

impl Form {
    async fn read(&mut self, mut field: Field<'_>) -> Result<(), RequestError> {
        let name = field.name().unwrap_or_default().to_owned();
        if name == "file" {
            let file_name = field.file_name().unwrap_or("batch.jsonl");
            let file_name = file_name[..file_name.floor_char_boundary(MAX_NAME_BYTES)].to_owned();
            if self.file_name.replace(file_name).is_some() {
                return Err(invalid_value("file", "must be sent once").into());
            }
            while let Some(bytes) = field.chunk().await.map_err(form_error)? {
                self.unparsed_bytes.store(0, Ordering::Relaxed);
                self.upload.write(&bytes).await?;
            }
        } else if ["purpose", "expires_after[anchor]", "expires_after[seconds]"].contains(&&*name) {
            let mut value = Vec::new();
            while let Some(bytes) = field.chunk().await.map_err(form_error)? {
                value.extend(
                    bytes
                        .iter()
                        .take(MAX_NAME_BYTES.saturating_sub(value.len())),
                );
            }
            if name == "purpose" && value != b"batch" {
                let rule = "must be \"batch\", the only purpose for which this server stores files";
                return Err(invalid_value("purpose", rule).into());
            }
            self.fields
                .insert(name, String::from_utf8_lossy(&value).into_owned());
        }
        Ok(())
    }
}

/// Yields the body's frames within its size and time limits.
///
/// The form's parser takes all frames that are ready before it parses any, so this yields between
/// two. A fast client could otherwise put its whole file in memory.
fn read_frames(body: Body, idle_timeout: Duration) -> BoxStream<'static, Result<Bytes, HttpError>> {
    let deadline = Instant::now() + UPLOAD_TIMEOUT;
    let next = move |(mut frames, num_bytes): (axum::body::BodyDataStream, u64)| async move {
        tokio::task::yield_now().await;
        let idle_at = Instant::now() + idle_timeout;
        let limit = if idle_at < deadline {
            idle_timeout
        } else {
            UPLOAD_TIMEOUT
        };
        let frame = timeout_at(idle_at.min(deadline), frames.next()).await;

        let Some(frame) = frame.map_err(|_| HttpError::BodyTimeout(limit))? else {
            return Ok(None);
        };
        let frame = frame.map_err(|_| HttpError::IncompleteBody)?;
        let num_bytes = num_bytes + frame.len() as u64;
        if num_bytes > MAX_FILE_BYTES + MAX_FORM_BYTES {
            return Err(HttpError::Batch(BatchError::FileTooLarge));
        }
        Ok(Some((frame, (frames, num_bytes))))
    };
    stream::try_unfold((body.into_data_stream(), 0), next).boxed()
}

/// The form's parser keeps all that it reads while it looks for a boundary. This ends a body that has
/// none, which the parser then reports as incomplete.
fn limit_unparsed(
    frames: BoxStream<'static, Result<Bytes, HttpError>>,
    unparsed_bytes: Arc<AtomicUsize>,
) -> impl Stream<Item = Result<Bytes, HttpError>> {
    frames.take_while(move |frame| {
        let size = frame.as_ref().map_or(0, Bytes::len);
        future::ready(unparsed_bytes.fetch_add(size, Ordering::Relaxed) <= TRANSFER_MEMORY_BYTES)
    })
}

fn form_error(error: multer::Error) -> RequestError {
    if let multer::Error::StreamReadFailed(source) = &error
        && let Some(error) = source.downcast_ref::<HttpError>()
    {
        return error.clone().into();
    }
    invalid_value(
        "file",
        format!("must be a part of a valid multipart form: {error}"),
    )
    .into()
}

pub(super) async fn list(call: Call<'_>) -> Result<Reply, RequestError> {
    let query = call.page_query(FILE_PREFIX, MAX_LISTED_FILES, MAX_LISTED_FILES)?;
    let purpose = call.parameter("purpose");
    let is_selected = |file: &File| {
        purpose
            .as_ref()
            .is_none_or(|it| *it == file.purpose.to_string())
    };

    let page = call.batches.files(&call.caller.tenant, query, is_selected);
    Ok(Reply::Document(documents::list(
        &page.await?,
        documents::file,
    )))
}

pub(super) async fn retrieve(call: Call<'_>) -> Result<Reply, RequestError> {
    let id = call.id(FILE_PREFIX).ok_or(BatchError::FileNotFound)?;
    let file = call.batches.file(&call.caller.tenant, id).await?;
    Ok(Reply::Document(documents::file(&file)))
}

pub(super) async fn delete(call: Call<'_>) -> Result<Reply, RequestError> {
    let id = call.id(FILE_PREFIX).ok_or(BatchError::FileNotFound)?;
    call.batches.delete_file(&call.caller.tenant, id).await?;

    let id = format!("{FILE_PREFIX}{id}");
    Ok(Reply::Document(
        json!({"id": id, "object": "file", "deleted": true}),
    ))
}

pub(super) async fn content(call: Call<'_>) -> Result<Reply, RequestError> {
    let id = call.id(FILE_PREFIX).ok_or(BatchError::FileNotFound)?;
    let file = call.batches.file(&call.caller.tenant, id).await?;
    (call.permit).set_memory(TRANSFER_MEMORY_BYTES.min(2 * file.num_bytes() as usize))?;

    Ok(Reply::Download(Download {
        num_bytes: file.num_bytes(),
        chunks: call.batches.read(&call.caller.tenant, &file).boxed(),
    }))
}

pub(super) struct Download {
    num_bytes: u64,
    chunks: BoxStream<'static, Result<Bytes, BatchError>>,
}

impl Download {
    /// The length lets a client distinguish a download that breaks off from a whole file.
    pub(super) fn into_response(
        self,
        record: RecordHandle,
        mut permit: AdmissionPermit,
    ) -> Response {
        permit.set_outcome(StatusClass::Ok);
        let chunks = self.chunks.inspect(move |chunk| {
            if let Err(error) = chunk {
                permit.set_outcome(StatusClass::ServerError);
                let error = RequestError::from(error.clone()).to_api_error();
                record.update(|summary| summary.interruption = Some(Interruption::from(&error)));
            }
        });

        // A browser must not render what a client has uploaded.
        let headers = [
            (CONTENT_TYPE, "application/octet-stream".to_owned()),
            (CONTENT_DISPOSITION, "attachment".to_owned()),
            (X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
            (CONTENT_LENGTH, self.num_bytes.to_string()),
        ];
        (headers, Body::from_stream(chunks)).into_response()
    }
}
