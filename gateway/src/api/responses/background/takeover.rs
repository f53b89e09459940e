//! Continues the background responses of lost gateways, and frees expired responses.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::future::{BoxFuture, join};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hyper::Request;
use starling_ids::baggage::Baggage;
use starling_metrics::Metric;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use super::job::{Job, JobError, LEASE, RETRY_INTERVAL, SavedRequest, not_resumable};
use super::progress::{ResponseState, read_frames};
use super::transcript::Transcript;
use crate::api::pipeline;
use crate::api::pipeline::admit::ReceivedRequest;
use crate::api::responses::encoder::{ResponseContext, ResponseTarget};
use crate::api::responses::request::{ResponsesRequest, TranslatedRequest};
use crate::api::responses::storage::{ResponseStorage, to_lines};
use crate::error::{ApiError, RequestError};
use crate::generate::recording::Recording;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};
use starling_response_store::{
    LogError, LogHandle, LogWriter, Orphan, ResponseId, Section, Selection,
};

const SCAN_INTERVAL: Duration = Duration::from_millis(250);
/// A request that crashes gateways must not go on to crash all of them.
const MAX_WRITERS: usize = 8;
/// How long a response that was already accepted waits for its model, or for capacity.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(300);
const MIN_MODEL_WAIT: Duration = Duration::from_secs(1);

/// Runs until dropped.
pub(crate) async fn maintain(app: &Arc<AppState>, storage: &ResponseStorage) {
    let (Some(table), Some(logs)) = (&storage.table, &storage.logs) else {
        return std::future::pending().await;
    };

    let mut claiming = HashSet::new();
    let mut claims = FuturesUnordered::<BoxFuture<'static, (Orphan, Option<LogWriter>)>>::new();
    let mut scans = interval(SCAN_INTERVAL);
    scans.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            biased;
            Some((orphan, writer)) = claims.next() => {
                claiming.remove(&orphan.id);
                if let Some(writer) = writer {
                    storage.spawn(take_over(app.clone(), writer, orphan));
                }
                continue;
            }
            _ = scans.tick() => {}
        }

        let bytes = table.remove_expired(Instant::now());
        metrics::gauge!(Metric::GatewayResponseStoreBytes.name()).set(bytes as f64);

        let is_lost =
            |id, writer: &_, silence| silence > LEASE || logs.should_take_over(id, writer);
        for orphan in table.orphans(Instant::now(), is_lost) {
            if let Some(log) = storage.open(orphan.id, &orphan.tenant)
                && claiming.insert(orphan.id)
            {
                claims.push(claim(log, orphan).boxed());
            }
        }
    }
}

/// After the lease, every gateway with a copy tries this, and one gets the writer.
async fn claim(log: LogHandle, orphan: Orphan) -> (Orphan, Option<LogWriter>) {
    let mut writer = log.writer(orphan.position);
    if let Err(error) = writer.reclaim().await {
        tracing::debug!(%error, "did not take over a background response");
        return (orphan, None);
    }
    (orphan, Some(writer))
}

async fn take_over(app: Arc<AppState>, writer: LogWriter, orphan: Orphan) {
    let history = match History::read(&writer.log).await {
        Ok(history) => history,
        // The lease runs out, and the response is taken over again.
        Err(error) => return tracing::warn!(%error, "failed to read a background response"),
    };
    metrics::counter!(Metric::GatewayResponseTakeovers.name()).increment(1);

    let transcript = history.transcript();
    let is_resumable = transcript.is_some() && orphan.num_writers < MAX_WRITERS;
    // All tries share one record.
    let context = RequestContext::new(&Request::default(), &app.config);
    context.record.update(|summary| {
        summary.is_inference = true;
        summary.response_id = Some(writer.log.id.to_string());
    });

    let record = context.record.clone();
    let mut job = Job::new(writer, transcript.unwrap_or_default(), record);
    job.expect_successor();
    let result = if is_resumable {
        Box::pin(resume(&app, &context, &mut job, history)).await
    } else {
        Err(not_resumable())
    };
    job.finish(result).await;
}

async fn resume(
    app: &AppState,
    context: &RequestContext,
    job: &mut Job,
    history: History,
) -> Result<(), JobError> {
    let deadline = Instant::now() + ADMISSION_TIMEOUT;
    let id = job.writer.log.id;
    loop {
        let catalog_changed = app.backend.catalog_changed();
        let generating = Box::pin(history.generate(app, context, id));
        let error = match job.keep_alive(generating).await? {
            Ok((response, context)) => {
                drop(history);
                return job.write_events(response, &context).await;
            }
            Err(error) => error,
        };

        let time_left = deadline.saturating_duration_since(Instant::now());
        match &error {
            _ if time_left.is_zero() => return Err(error),
            // A gateway that has restarted knows only the models whose workers are back already.
            JobError::Request(refusal) if refusal.code == "model_not_found" => {
                // Most changes concern other models, and each try translates the request again.
                let changed = join(catalog_changed, sleep(MIN_MODEL_WAIT));
                let waited = job.keep_alive(timeout(time_left, changed)).await?;
                waited.map_err(|_| error)?;
            }
            JobError::Request(ApiError {
                retry_after: Some(delay),
                ..
            }) => {
                job.keep_alive(sleep(*delay)).await?;
            }
            _ => return Err(error),
        }
    }
}

/// The committed values of a log.
struct History(Vec<(Section, Bytes)>);

impl History {
    /// Reads the whole log. Retries until the lease expires, as no other gateway takes over earlier.
    async fn read(log: &LogHandle) -> Result<Self, LogError> {
        let deadline = Instant::now() + LEASE;
        let mut reader = log.reader(Selection::All);
        let mut values = Vec::new();
        while reader.has_more() {
            match reader.next_page(false).await {
                Err(LogError::Unreachable) if Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await
                }
                page => values.extend(page?),
            }
        }
        Ok(Self(values))
    }

    fn values(&self, wanted: Section) -> impl Iterator<Item = &Bytes> {
        let values = self.0.iter();
        values.filter_map(move |(section, value)| (*section == wanted).then_some(value))
    }

    fn transcript(&self) -> Option<Transcript> {
        let mut state = ResponseState::default();
        for (section, value) in &self.0 {
            state.read(*section, value.clone()).ok()?;
        }
        Some(state.transcript)
    }

    fn decode(&self) -> Option<(SavedRequest, Recording)> {
        let saved = starling_codec::decode(self.values(Section::Request).next()?).ok()?;
        let mut recording = Recording::default();
        for progress in self.values(Section::Progress) {
            read_frames(progress, &mut recording)?;
        }
        Some((saved, recording))
    }

    /// Admits the request again, and returns its event stream from the start.
    async fn generate(
        &self,
        app: &AppState,
        context: &RequestContext,
        id: ResponseId,
    ) -> Result<(Response, Arc<ResponseContext>), JobError> {
        let (saved, recording) = self.decode().ok_or_else(not_resumable)?;
        let mut blank = Request::new(Body::empty());
        let request_context = RequestContext {
            trace_parent: saved.trace_parent,
            baggage: Baggage::from_header(&saved.baggage).0,
            until_routed: Default::default(),
            waiting_events: Arc::default(),
            ..context.clone()
        };
        blank.extensions_mut().insert(request_context.clone());

        let mut permit = app.admission.begin_request(Route::Responses);
        app.admit(&mut permit, &saved.caller, &blank)
            .map_err(RequestError::from)?;

        let target = ResponseTarget {
            id,
            is_stored: true,
            created_s: saved.created_s,
            earlier_output: Some(recording),
        };
        let body = saved.body.clone();
        let items = to_lines(self.values(Section::InputItem));
        let limits = app.config.limits.request;
        let translate = move || {
            ResponsesRequest::parse(body, limits)?
                .with_input(items)
                .translate(target)
        };
        // A custom tool's grammar can take long to compile, whatever the request's size.
        let translated = app.pool.run(permit.tenant(), usize::MAX, translate).await?;
        let TranslatedRequest {
            request,
            parser,
            response: context,
        } = translated?;

        let received =
            ReceivedRequest::new(saved.caller, saved.routing, saved.priority, saved.body);
        let response =
            pipeline::run(app, &request_context, permit, received, request, parser).await;
        match response.extensions().get::<ApiError>() {
            Some(error) => Err(JobError::Request(error.clone())),
            None => {
                request_context.record.record_response(&response);
                Ok((response, context))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use super::*;
    use starling_response_store::single_copy::{SingleCopy, new_log, start};

    #[tokio::test(start_paused = true)]
    async fn takeover_outlasts_a_store_that_is_briefly_unreachable() {
        let logs = SingleCopy::new(1 << 20);
        let log = new_log(&logs, "a");
        start(&log, b"0").await.unwrap();
        logs.num_failing_reads.store(3, Ordering::SeqCst);

        let history = History::read(&log).await.unwrap();

        assert_eq!(history.values(Section::Event).collect::<Vec<_>>(), ["0"]);
    }
}
