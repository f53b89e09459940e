//! A gateway's access to stored responses.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::admit::admission::AdmissionPermit;
use crate::error::HttpError;
use starling_response_store::{
    LogError, LogHandle, LogReader, ResponseId, ResponseLogs, ResponseTable, Section,
};

/// Where a gateway keeps and finds responses. The default stores nothing.
#[derive(Clone, Default)]
pub struct ResponseStorage {
    pub(super) logs: Option<Arc<dyn ResponseLogs>>,
    pub(super) table: Option<Arc<ResponseTable>>,
    /// The background responses that this gateway generates. Each has a copy in the table, which
    /// bounds them.
    jobs: Arc<Mutex<JoinSet<()>>>,
}

impl ResponseStorage {
    /// A gateway without a `table` of its own reads responses, but does not store new ones.
    pub fn new(logs: Arc<dyn ResponseLogs>, table: Option<Arc<ResponseTable>>) -> Self {
        Self {
            logs: Some(logs),
            table,
            jobs: Arc::default(),
        }
    }

    pub(super) fn open(&self, id: ResponseId, tenant: &str) -> Option<LogHandle> {
        Some(LogHandle {
            logs: self.logs.clone()?,
            id,
            tenant: tenant.to_owned(),
        })
    }

    /// Returns the log for a new response, or `None` if storage is disabled.
    pub(super) fn create(&self, tenant: &str) -> Option<LogHandle> {
        self.table.as_ref()?;
        self.open(self.logs.as_ref()?.new_id(), tenant)
    }

    pub(super) fn spawn(&self, job: impl Future<Output = ()> + Send + 'static) {
        let mut jobs = self.jobs.lock();
        while jobs.try_join_next().is_some() {}
        jobs.spawn(job);
    }

    /// Stops the background responses, which other gateways then continue.
    pub(crate) async fn abort_jobs(&self) {
        let mut jobs = std::mem::take(&mut *self.jobs.lock());
        jobs.shutdown().await;
    }

    /// Returns a guard that stops the background responses if the server is cancelled.
    pub(crate) fn abort_jobs_on_drop(&self) -> impl Drop + use<> {
        struct Guard(Arc<Mutex<JoinSet<()>>>);

        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.lock().abort_all();
            }
        }

        Guard(self.jobs.clone())
    }
}

/// Converts the error of an operation on the response that the field `param` names.
pub(super) fn to_http_error(error: LogError, param: &str) -> HttpError {
    match error {
        LogError::NotFound => HttpError::NotStored(param.to_owned()),
        LogError::Full => HttpError::StoreFull,
        LogError::Conflict | LogError::Unreachable => HttpError::StoreUnreachable,
    }
}

/// Reads the committed values, and charges them to `permit`.
pub(super) async fn read_all(
    reader: &mut LogReader,
    permit: &mut AdmissionPermit,
    param: &str,
) -> Result<Vec<(Section, Bytes)>, HttpError> {
    let mut values = Vec::new();
    while reader.has_more() {
        let page = reader.next_page(false).await;
        // The response has ended meanwhile, and its log has been compacted.
        if page == Err(LogError::Conflict) {
            reader.rewind();
            values.clear();
            continue;
        }
        for (section, value) in page.map_err(|error| to_http_error(error, param))? {
            permit.add_memory(value.len())?;
            values.push((section, value));
        }
    }
    Ok(values)
}

/// Joins items into JSON Lines.
pub(super) fn to_lines<'a>(items: impl IntoIterator<Item = &'a Bytes>) -> Bytes {
    let mut lines = Vec::new();
    for item in items {
        lines.extend_from_slice(item);
        lines.push(b'\n');
    }
    lines.into_boxed_slice().into()
}
