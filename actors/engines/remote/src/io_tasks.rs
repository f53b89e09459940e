//! The tasks that run an engine's HTTP requests, health checks and KV event subscriptions.
//!
//! The channels to and from the engine are bounded. When the event channel is full, tasks stop
//! reading their sockets, which applies backpressure to the server.

use std::sync::Arc;

use starling_engine::Waker;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;

use crate::native_disagg::call::NativeCall;
use crate::protocol::types::ResponseChunk;
use crate::task_context::{EngineNotifier, EventSender, IoEvent, IoRequest, TaskContext};
use crate::{completion_call, health, http, kv_events};

const MAX_PENDING_EVENTS: usize = 4_096;
const MAX_PENDING_REQUESTS: usize = 1_024;

/// Cancels a request on drop.
pub(crate) type CancelGuard = oneshot::Sender<()>;

struct Submission {
    request: IoRequest,
    native: Option<Box<NativeCall>>,
    canceled: oneshot::Receiver<()>,
}

/// Dropping this handle stops the tasks and closes their connections.
pub(crate) struct IoTasks {
    pub(crate) context: Arc<TaskContext>,
    requests: mpsc::Sender<Submission>,
    events: mpsc::Receiver<IoEvent>,
    notifier: Arc<EngineNotifier>,
    _task: JoinSet<()>,
}

impl IoTasks {
    /// Spawns the tasks on the current runtime.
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
        let mut task = JoinSet::new();
        task.spawn(serve(context.clone(), request_rx, event_sender));

        Ok(Self {
            context,
            requests,
            events,
            notifier,
            _task: task,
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
        self.requests.try_send(submission).ok()?;
        Some(cancel)
    }

    /// Whether the tasks have ended, which only a panic causes.
    pub(crate) fn has_failed(&self) -> bool {
        self.requests.is_closed()
    }

    /// Returns pending events.
    pub(crate) fn drain_events(&mut self) -> Vec<IoEvent> {
        let pending = std::iter::from_fn(|| self.events.try_recv().ok());
        pending.take(MAX_PENDING_EVENTS).collect()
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
                // A task panicked. Closing `requests` fails the engine's next step.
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
