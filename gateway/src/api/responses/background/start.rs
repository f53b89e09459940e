//! Accepts a request with `background: true`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use serde_json::value::RawValue;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::follow::EventFollower;
use super::job::{Job, SavedRequest, encode};
use super::progress::push_snapshot;
use super::transcript::Transcript;
use crate::admit::admission::AdmissionPermit;
use crate::api::pipeline;
use crate::api::pipeline::admit::ReceivedRequest;
use crate::api::responses::encoder::ResponseContext;
use crate::api::responses::request::TranslatedRequest;
use crate::api::responses::storage::{ResponseStorage, to_http_error};
use crate::error::{HttpError, RequestError};
use crate::http::json_response;
use crate::metrics::{Route, StatusClass};
use crate::state::{AppState, RequestContext};
use starling_response_store::{LogHandle, Position, Section};

/// A request that is rejected within this time gets an HTTP error instead of a failed response.
const REJECTION_WINDOW: Duration = Duration::from_secs(1);

/// A translated request to create a response.
pub(crate) struct NewResponse {
    pub(crate) received: ReceivedRequest,
    pub(crate) translated: TranslatedRequest,
    pub(crate) streams: bool,
}

/// Starts the job, and responds with the queued response or its events.
pub(crate) async fn start(
    app: Arc<AppState>,
    storage: &ResponseStorage,
    context: RequestContext,
    permit: AdmissionPermit,
    mut request: NewResponse,
    log: LogHandle,
) -> Response {
    // The job keeps `permit`, so the client's stream needs another.
    let mut client_permit = app.admission.begin_request(Route::StoredResponses);
    if request.streams
        && let Some(Err(error)) = permit.tenant().map(|tenant| client_permit.admit(tenant))
    {
        return json_response::reject(&error.into(), client_permit);
    }

    // The client's timeouts apply to this HTTP request, which does not wait for the output.
    request.received.routing.timeouts = Default::default();
    let job = match create_log(&context, &request, &log).await {
        Ok(job) => job,
        Err(error) => return json_response::reject(&error, client_permit),
    };

    let NewResponse {
        received,
        translated,
        streams,
    } = request;
    let TranslatedRequest {
        request,
        parser,
        response,
    } = translated;
    let document = response.queued_document();
    let keep_alive = app.config.limits.sse_keep_alive;
    let (decision, decided) = oneshot::channel();
    storage.spawn(async move {
        let generating = pipeline::run(&app, &context, permit, received, request, parser);
        run(job, generating, &response, decision).await;
    });

    let rejection = decided.await.map_or_else(
        |_| Some(error_response(HttpError::ShuttingDown)),
        Result::err,
    );
    if let Some(rejection) = rejection {
        client_permit.set_outcome(StatusClass::from_status(rejection.status().as_u16()));
        return rejection;
    }
    if streams {
        return EventFollower::new(&log, 0, client_permit).into_response(keep_alive);
    }
    json_response::ok(document, client_permit)
}

/// Writes the request without committing it. No gateway takes such a log over, so a request that is
/// rejected from here on never runs.
async fn create_log(
    context: &RequestContext,
    request: &NewResponse,
    log: &LogHandle,
) -> Result<Job, RequestError> {
    let received = &request.received;
    let response = &request.translated.response;
    let saved = SavedRequest {
        body: without_input(&received.body),
        caller: received.caller.clone(),
        routing: received.routing.clone(),
        priority: received.priority,
        trace_parent: context.trace_parent.clone(),
        baggage: context.baggage.to_header(),
        created_s: response.target.created_s,
    };

    let mut writer = log.writer(Position::default());
    for item in &response.input_items {
        writer.push(Section::InputItem, item.clone());
    }
    writer.begin();
    writer.push(Section::Request, encode(&saved)?);
    let mut transcript = Transcript::default();
    transcript.append(response.queued_events());
    push_snapshot(&mut writer, response.queued_document(), &transcript);

    let flushed = writer.flush().await;
    flushed.map_err(|error| to_http_error(error, "background"))?;
    Ok(Job::new(writer, transcript, context.record.clone()))
}

async fn run(
    mut job: Job,
    generating: impl Future<Output = Response>,
    context: &Arc<ResponseContext>,
    decision: oneshot::Sender<Result<(), Response>>,
) {
    let mut generating = Box::pin(generating);
    let early = timeout(REJECTION_WINDOW, &mut generating).await.ok();
    let committed = match early {
        Some(response) if !response.status().is_success() => Err(response),
        early => {
            job.writer.commit();
            let flushed = job.flush().await;
            flushed
                .map(|()| early)
                .map_err(|error| error_response(to_http_error(error, "background")))
        }
    };

    // A client that has gone never learns the response's ID.
    let early = match committed {
        Ok(early) if !decision.is_closed() => early,
        committed => {
            drop((generating, decision.send(committed.map(drop))));
            if let Err(error) = job.writer.log.delete().await {
                tracing::debug!(%error, "failed to delete a rejected background response");
            }
            return;
        }
    };
    job.expect_successor();
    drop(decision.send(Ok(())));

    let writing = async {
        let response = match early {
            Some(response) => response,
            None => job.keep_alive(generating).await?,
        };
        job.write_events(response, context).await
    };
    let result = writing.await;
    job.finish(result).await;
}

fn error_response(error: HttpError) -> Response {
    RequestError::from(error).to_api_error().to_response()
}

/// Empties `input` in a body that has been parsed before.
fn without_input(body: &Bytes) -> Bytes {
    let rewrite = || {
        let mut fields: BTreeMap<String, &RawValue> = serde_json::from_slice(body)?;
        fields.insert("input".to_owned(), serde_json::from_str("[]")?);
        serde_json::to_vec(&fields)
    };
    rewrite().map_or_else(|_| body.clone(), Bytes::from)
}
