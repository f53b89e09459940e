//! The Control actor serves control-plane RPCs. It is the only actor that `ractor_cluster` exposes
//! to other nodes.
//!
//! Requests beyond [`MAX_INFLIGHT_REQUESTS`] are rejected as overloaded. A restart loses in-flight
//! requests, which time out at the caller. `ractor_cluster` announces the restarted actor to all
//! connected peers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use serde_bytes::ByteBuf;
use starling_metrics::Metric;

use super::SessionsHandle;
use super::envelope::{ControlMsg, ControlResponse, Envelope, decode_request, encode_response};
use crate::error::{RpcError, RpcErrorKind};
use crate::supervision::{ChildSpec, Handle, TaskOwner, permanent_child};

const MAX_INFLIGHT_REQUESTS: usize = 1024;
/// Upper bound on the timeout requested by the caller.
const MAX_HANDLER_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the child specification of the Control actor.
#[must_use]
pub fn control_child(sessions: &SessionsHandle) -> ChildSpec {
    let sessions = sessions.clone();
    let factory = move || (Control, sessions.clone());
    permanent_child("control", &Handle::new(), factory)
}

struct Control;

struct State {
    sessions: SessionsHandle,
    tasks: TaskOwner,
}

impl Actor for Control {
    type Msg = ControlMsg;
    type State = State;
    type Arguments = SessionsHandle;

    async fn pre_start(
        &self,
        _myself: ActorRef<ControlMsg>,
        sessions: SessionsHandle,
    ) -> Result<State, ActorProcessingErr> {
        Ok(State {
            sessions,
            tasks: TaskOwner::isolated(MAX_INFLIGHT_REQUESTS),
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<ControlMsg>,
        message: ControlMsg,
        state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        let ControlMsg { envelope, reply } = message;
        match decode_request(&envelope).and_then(|envelope| state.check_target(envelope)) {
            Ok(Some(envelope)) => state.spawn_handler(envelope, reply),
            Ok(None) => send(reply, ControlResponse::Misrouted),
            Err(error) => send(reply, ControlResponse::Error(error)),
        }
        Ok(())
    }
}

impl State {
    /// Returns `None` if the request targets another node, and an error if it targets another
    /// incarnation.
    fn check_target(&self, envelope: Envelope) -> Result<Option<Envelope>, RpcError> {
        let (node, current) = self.sessions.local_id();
        let (to, requested) = &envelope.to;
        if to != node {
            return Ok(None);
        }
        if *requested != current {
            metrics::counter!(Metric::StaleIncarnationRejected.name(), "kind" => "control")
                .increment(1);
            let message = format!(
                "node {node} is in incarnation {current}, but the request targeted {requested}"
            );
            return Err(RpcError::new(RpcErrorKind::StaleIncarnation, message));
        }
        Ok(Some(envelope))
    }

    fn spawn_handler(&self, envelope: Envelope, reply: RpcReplyPort<Vec<u8>>) {
        let Envelope { from, op, .. } = envelope;
        self.sessions.touch(&from);
        let timeout = Duration::from_millis(envelope.deadline_ms).min(MAX_HANDLER_TIMEOUT);
        let body = Bytes::from(envelope.body.into_vec());
        let handler = self.sessions.ops().dispatch(from.0, &op, body);

        // Share the reply port so that an error can still be sent if the spawn is rejected.
        let port = Arc::new(Mutex::new(Some(reply)));
        let task_port = port.clone();
        let started = self.tasks.spawner().spawn(async move {
            let result = tokio::time::timeout(timeout, handler).await;
            let response = match result {
                Ok(Ok(body)) => ControlResponse::Success(ByteBuf::from(Vec::from(body))),
                Ok(Err(error)) => ControlResponse::Error(error),
                Err(_) => {
                    ControlResponse::Error(RpcError::deadline_exceeded(format!("{op} timed out")))
                }
            };
            if let Some(reply) = task_port.lock().take() {
                send(reply, response);
            }
        });

        if !started && let Some(reply) = port.lock().take() {
            let error =
                RpcError::overloaded("too many in-flight control requests").retry_after_ms(100);
            send(reply, ControlResponse::Error(error));
        }
    }
}

fn send(reply: RpcReplyPort<Vec<u8>>, response: ControlResponse) {
    if reply.send(encode_response(response)).is_err() {
        tracing::debug!("control response dropped: caller stopped waiting");
    }
}
