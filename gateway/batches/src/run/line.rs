//! Runs one line of a batch, and retries it while the cluster cannot serve it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use starling_protocol::generate_call::UntilRouted;
use starling_protocol::routing::{BATCH_PRIORITY, LATE_BATCH_PRIORITY};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::results::LineResult;
use crate::batch::{BatchSpec, Endpoint, Submitter};
use crate::executor::LineRequest;
use crate::host::{Host, acquire};

/// The lines of one batch that may wait for a worker. They cover the time in which the next ones are
/// tokenized and reach the router.
const MAX_WAITING_LINES: u32 = 32;
/// How often a line may fail on a worker. An attempt that reaches none costs nothing, and does not count.
const MAX_FAILURES: u32 = 5;
const MIN_BACKOFF: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

#[derive(Clone)]
pub(super) struct PendingLine {
    pub(super) index: u32,
    pub(super) custom_id: String,
    pub(super) body: Bytes,
}

/// What the lines of one batch share.
pub(super) struct LineContext {
    host: Arc<Host>,
    submitter: Submitter,
    endpoint: Endpoint,
    waiting: Arc<Semaphore>,
    is_late: AtomicBool,
    delay: Mutex<Option<String>>,
}

/// A line that may start.
pub(super) struct AdmittedLine {
    context: Arc<LineContext>,
    line: PendingLine,
    waiting: OwnedSemaphorePermit,
    running: OwnedSemaphorePermit,
}

impl LineContext {
    pub(super) fn new(host: Arc<Host>, spec: &BatchSpec) -> Arc<Self> {
        Arc::new(Self {
            host,
            submitter: spec.submitter.clone(),
            endpoint: spec.endpoint,
            waiting: Arc::new(Semaphore::new(MAX_WAITING_LINES as usize)),
            is_late: AtomicBool::new(false),
            delay: Mutex::default(),
        })
    }

    pub(super) fn set_late(&self, is_late: bool) {
        self.is_late.store(is_late, Ordering::Relaxed);
    }

    /// See [`Progress::delay`](crate::Progress::delay).
    pub(super) fn delay(&self) -> Option<String> {
        self.delay.lock().clone()
    }

    pub(super) async fn admit(self: Arc<Self>, line: PendingLine) -> AdmittedLine {
        let weight = self.host.line_weight(line.body.len());
        AdmittedLine {
            waiting: acquire(&self.waiting, weight.min(MAX_WAITING_LINES)).await,
            running: self.host.admit_line(weight).await,
            context: self,
            line,
        }
    }
}

impl AdmittedLine {
    pub(super) async fn run(self) -> LineResult {
        let Self {
            context,
            line,
            waiting,
            mut running,
        } = self;
        // A line keeps its place until it is routed, also across retries. While the cluster is down,
        // the batch therefore retries a few lines instead of failing its way through the file.
        let mut until_routed = UntilRouted::new(waiting);
        let mut num_failures = 0;
        let mut backoff = MIN_BACKOFF;

        loop {
            let request = LineRequest {
                submitter: context.submitter.clone(),
                endpoint: context.endpoint,
                body: line.body.clone(),
                priority: match context.is_late.load(Ordering::Relaxed) {
                    true => LATE_BATCH_PRIORITY,
                    false => BATCH_PRIORITY,
                },
                until_routed: until_routed.clone(),
            };
            let executor = context.host.executor().await;
            let mut response = executor.execute(request).await;

            let was_routed = until_routed.is_released();
            num_failures += u32::from(was_routed || response.status == 500);
            let error = response.transient_error.take();
            let error = error.filter(|_| num_failures < MAX_FAILURES);
            let is_final = error.is_none();
            *context.delay.lock() = error;
            if is_final {
                return LineResult::answered(line.index, &line.custom_id, &response);
            }

            if was_routed {
                sleep(backoff).await;
                // Waiting for a place could deadlock with the lines that wait for this one's permit.
                until_routed = UntilRouted::new(context.waiting.clone().try_acquire_owned().ok());
            } else {
                // The lines of a model that is down must not keep those of others from running.
                let weight = running.num_permits() as u32;
                drop(running);
                sleep(backoff).await;
                running = context.host.admit_line(weight).await;
            }
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }
}
