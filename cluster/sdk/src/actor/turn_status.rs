//! What an actor is running, for listings and for the detection of call cycles.

use itertools::Itertools;
use parking_lot::Mutex;
use starling_cluster::transport::stream::{Context, RpcError};

/// Bounds the size of a call's context. A longer cycle waits until its deadline.
const MAX_CALLERS: usize = 64;

/// Returns an actor's name in [`Context::callers`].
pub(crate) fn caller_name(kind: &str, key: &str) -> String {
    format!("{kind}/{key:.48}")
}

struct RunningTurn {
    id: u64,
    method: String,
}

pub(crate) struct TurnStatus {
    name: String,
    running: Mutex<Option<RunningTurn>>,
}

impl TurnStatus {
    pub(crate) fn new(kind: &str, key: &str) -> Self {
        Self {
            name: caller_name(kind, key),
            running: Mutex::default(),
        }
    }

    /// Adds the turn to the callers in `context`, which its calls inherit.
    pub(crate) fn begin_turn(&self, method: &str, context: &mut Context) {
        let id = rand::random();
        let method = format!("{method:.64}");
        *self.running.lock() = Some(RunningTurn { id, method });

        if context.callers.len() >= MAX_CALLERS {
            context.callers.remove(0);
        }
        context.callers.push((self.name.clone(), id));
    }

    pub(crate) fn end_turn(&self) {
        *self.running.lock() = None;
    }

    pub(crate) fn running_method(&self) -> Option<String> {
        self.running.lock().as_ref().map(|turn| turn.method.clone())
    }

    /// Returns whether the running turn is the innermost of `callers`.
    pub(crate) fn is_sender(&self, callers: &[(String, u64)]) -> bool {
        let running = self.running.lock().as_ref().map(|turn| turn.id);
        callers.last().is_some_and(|(_, id)| Some(*id) == running)
    }

    /// Refuses a request that the running turn waits for. Turns are compared rather than names,
    /// because a task that outlives its turn may call the actor.
    pub(crate) fn check_cycle(&self, callers: &[(String, u64)]) -> Result<(), RpcError> {
        let running = self.running.lock().as_ref().map(|turn| turn.id);
        let Some(start) = callers.iter().position(|(_, id)| Some(*id) == running) else {
            return Ok(());
        };

        let names = callers[start..].iter().map(|(name, _)| name);
        let cycle = names.chain([&self.name]).join(" -> ");
        Err(RpcError::invalid(format!(
            "call cycle {cycle}; make one of these calls a one-way message with `send`"
        )))
    }
}
