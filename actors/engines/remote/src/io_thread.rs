//! The I/O thread: a single-threaded runtime for HTTP requests, health checks and KV events.
//!
//! The channels to and from the engine thread are bounded. When the event channel is full, tasks
//! stop reading their sockets, which applies backpressure to the server.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use starling_engine::Waker;
use starling_platform::thread::Thread;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::native_disagg::call::NativeCall;
use crate::protocol::types::ResponseChunk;
use crate::task_context::{EngineNotifier, EventSender, IoEvent, IoRequest, TaskContext};
use crate::{completion_call, health, http, kv_events};

const MAX_PENDING_EVENTS: usize = 4_096;
const MAX_PENDING_REQUESTS: usize = 1_024;
/// How long to wait for the thread to close its connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Cancels a request on drop.
pub(crate) type CancelGuard = oneshot::Sender<()>;

struct Submission {
    request: IoRequest,
    native: Option<Box<NativeCall>>,
    canceled: oneshot::Receiver<()>,
}

/// Dropping this handle stops the thread and closes its connections.
pub(crate) struct IoThread {
    pub(crate) context: Arc<TaskContext>,
    requests: Option<mpsc::Sender<Submission>>,
    events: mpsc::Receiver<IoEvent>,
    notifier: Arc<EngineNotifier>,
    thread: Thread,
}

impl IoThread {
    pub(crate) fn start(mut context: TaskContext) -> std::io::Result<Self> {
        if context.kind.capabilities.keeps_connections {
            context.client = Arc::new(context.client.with_pool().map_err(std::io::Error::other)?);
        }

        let (requests, request_rx) = mpsc::channel(MAX_PENDING_REQUESTS);
        let (sender, events) = mpsc::channel(MAX_PENDING_EVENTS);
        let notifier = Arc::<EngineNotifier>::default();
        let event_sender = EventSender {
            events: sender,
            notifier: notifier.clone(),
        };

        let context = Arc::new(context);
        let task_context = context.clone();
        let thread = Thread::spawn_with_runtime("remote-io".to_owned(), async move || {
            serve(task_context, request_rx, event_sender).await;
        })?;

        Ok(Self {
            context,
            requests: Some(requests),
            events,
            notifier,
            thread,
        })
    }

    /// Sets the callback that signals pending events.
    pub(crate) fn set_waker(&self, waker: Waker) {
        // Only the first waker is kept. Events that arrived before it was set are drained by the
        // engine's first step.
        drop(self.notifier.waker.set(waker));
    }

    /// Submits a request. Returns `None` if the channel is full or closed.
    pub(crate) fn try_submit(
        &self,
        request: IoRequest,
        native: Option<Box<NativeCall>>,
    ) -> Option<CancelGuard> {
        let (cancel, canceled) = oneshot::channel();
        let submission = Submission {
            request,
            native,
            canceled,
        };
        self.requests.as_ref()?.try_send(submission).ok()?;
        Some(cancel)
    }

    /// Whether the thread has exited, which only a panic causes.
    pub(crate) fn has_failed(&self) -> bool {
        self.requests.as_ref().is_some_and(mpsc::Sender::is_closed)
    }

    /// Returns pending events. The next event to arrive wakes the engine thread again.
    pub(crate) fn drain_events(&mut self) -> Vec<IoEvent> {
        self.notifier.notified.store(false, Ordering::SeqCst);
        let pending = std::iter::from_fn(|| self.events.try_recv().ok());
        pending.take(MAX_PENDING_EVENTS).collect()
    }
}

impl Drop for IoThread {
    fn drop(&mut self) {
        drop(self.requests.take());
        // Unblock tasks that are waiting for channel capacity.
        self.events.close();
        if !self.thread.join(STOP_TIMEOUT) {
            tracing::warn!("abandoning an unresponsive I/O thread");
        }
    }
}

async fn serve(
    context: Arc<TaskContext>,
    mut requests: mpsc::Receiver<Submission>,
    event_sender: EventSender,
) {
    let mut tasks = JoinSet::new();
    tasks.spawn(event_sender.notifier.clone().run_wakeup_throttle());
    tasks.spawn(health::monitor(context.clone(), event_sender.clone()));
    tasks.spawn(kv_events::follow(context.clone(), event_sender.clone()));

    loop {
        let received = tokio::select! {
            received = requests.recv() => received,
            Some(result) = tasks.join_next() => match result {
                Ok(()) => continue,
                // A task panicked. Ending the thread fails the engine's next step.
                Err(_) => return,
            },
        };
        let Some(submission) = received else {
            return;
        };
        tasks.spawn(run_request(
            context.clone(),
            submission,
            event_sender.clone(),
        ));
    }
}

async fn run_request(context: Arc<TaskContext>, submission: Submission, sender: EventSender) {
    let Submission {
        mut request,
        native,
        canceled,
    } = submission;

    let files = request.adapter_files.take();
    if let Err(error) = health::confirm_weights(&context, request.needs_confirmation, files).await {
        return sender
            .send(IoEvent::Chunk(request.id, ResponseChunk::error(error)))
            .await;
    }
    if let Some(call) = native {
        return Box::pin(call.run(&context, request, &sender, canceled)).await;
    }

    // Cancellation drops the request future, which closes its connection.
    tokio::select! {
        biased;
        _ = canceled => {}
        finished = completion_call::run(&context, request, &sender) => {
            if let Some(response) = finished {
                http::drain(response).await;
            }
        }
    }
}
