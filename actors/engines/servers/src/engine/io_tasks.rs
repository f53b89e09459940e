//! The tasks that run an engine's HTTP requests, health checks and KV event subscriptions.
//!
//! The channel to the engine is bounded. When it is full, tasks stop reading their sockets, which
//! applies backpressure to the server.

use std::sync::Arc;

use starling_engine::{EngineError, Waker};
use starling_kv_connector::StateReport;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use crate::engine::messages::{EventSender, IoEvent, IoRequest};
use crate::engine::native_disagg::call::NativeCall;
use crate::engine::task_context::TaskContext;
use crate::engine::{completion, health, kv_events};
use crate::shared::http;
use crate::shared::protocol::types::ResponseChunk;

const MAX_PENDING_EVENTS: usize = 4_096;

/// Cancels a request on drop.
pub(crate) type CancelGuard = oneshot::Sender<()>;

/// Dropping this handle stops the tasks, which aborts their requests.
pub(crate) struct IoTasks {
    context: Arc<TaskContext>,
    sender: EventSender,
    events: mpsc::Receiver<IoEvent>,
    /// The KV connector's latest report, for the health check to identify.
    pub(crate) report: watch::Sender<Option<Arc<StateReport>>>,
    tasks: JoinSet<()>,
}

impl IoTasks {
    /// Spawns the tasks on the current runtime.
    pub(crate) fn start(context: Arc<TaskContext>) -> Self {
        let (events, receiver) = mpsc::channel(MAX_PENDING_EVENTS);
        let sender = EventSender {
            events,
            notifier: Arc::default(),
        };
        let (report, reports) = watch::channel(None);

        // What the tasks of the worker's previous run found may be out of date.
        context
            .weights_check
            .send_modify(|check| check.confirmed_at = None);
        context
            .adapter_digests
            .send_modify(|digests| digests.clear());

        let mut tasks = JoinSet::new();
        tasks.spawn(sender.notifier.clone().run_wakeup_throttle());
        tasks.spawn(health::monitor(context.clone(), sender.clone(), reports));
        tasks.spawn(kv_events::follow(context.clone(), sender.clone()));

        Self {
            context,
            sender,
            events: receiver,
            report,
            tasks,
        }
    }

    /// Sets the callback that signals pending events.
    pub(crate) fn set_waker(&self, waker: Waker) {
        // Only the first waker is kept. Events that arrived before it was set are drained by the
        // engine's first step.
        drop(self.sender.notifier.waker.set(waker));
    }

    pub(crate) fn submit(
        &mut self,
        request: IoRequest,
        native: Option<Box<NativeCall>>,
    ) -> CancelGuard {
        let (cancel, canceled) = oneshot::channel();
        let context = self.context.clone();
        let sender = self.sender.clone();
        self.tasks
            .spawn(run_request(context, request, native, sender, canceled));
        cancel
    }

    /// Returns pending events. Fails if a task has panicked.
    pub(crate) fn drain_events(&mut self) -> Result<Vec<IoEvent>, EngineError> {
        while let Some(result) = self.tasks.try_join_next() {
            result.map_err(|error| EngineError::Step(format!("an I/O task failed: {error}")))?;
        }

        let pending = std::iter::from_fn(|| self.events.try_recv().ok());
        Ok(pending.take(MAX_PENDING_EVENTS).collect())
    }
}

async fn run_request(
    context: Arc<TaskContext>,
    mut request: IoRequest,
    native: Option<Box<NativeCall>>,
    sender: EventSender,
    canceled: oneshot::Receiver<()>,
) {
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
        finished = completion::run(&context, request, &sender) => {
            if let Some(response) = finished {
                http::drain(response).await;
            }
        }
    }
}
