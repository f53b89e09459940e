//! The actor that owns one run of the engine. It fails when the engine exits or hangs, so that
//! its supervisor restarts the actor and the engine.

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::FailureSignal;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::LaunchError;
use super::hang::{EngineUsers, wait_for_hang};
use super::process::{ORPHAN_GRACE, ProcessSpec, RunningEngine, SHUTDOWN_GRACE};

#[derive(Clone)]
pub(super) struct EngineProcess {
    pub(super) spec: ProcessSpec,
    /// While this channel is open, an exit is reported to it and the engine is not restarted.
    pub(super) startup_failure: mpsc::Sender<LaunchError>,
    pub(super) users: watch::Receiver<EngineUsers>,
}

pub(super) struct EngineState {
    engine: RunningEngine,
    _hang_detector: JoinSet<()>,
}

/// The engine's main process exited, or must be killed. The first message ends the actor.
pub(super) struct EngineExited {
    status: String,
}

impl ractor::Message for EngineExited {}

impl Actor for EngineProcess {
    type Msg = EngineExited;
    type State = EngineState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<EngineExited>,
        (): (),
    ) -> Result<EngineState, ActorProcessingErr> {
        let failure = FailureSignal::new(&myself);
        let mut hang_detector = JoinSet::new();
        let hang = wait_for_hang(self.users.clone());
        let actor = myself.clone();
        hang_detector.spawn(failure.monitor(async move {
            let status = format!("killed after {:?} without serving", hang.await);
            actor.send_message(EngineExited { status }).ok();
        }));

        let on_exit = move |status| drop(myself.send_message(EngineExited { status }));

        let engine = RunningEngine::spawn(&self.spec, &failure, on_exit).map_err(|error| {
            let error = LaunchError::Spawn(self.spec.program.clone(), error);
            let message = error.to_string();
            self.startup_failure.try_send(error).ok();
            message
        })?;
        Ok(EngineState {
            engine,
            _hang_detector: hang_detector,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<EngineExited>,
        EngineExited { status }: EngineExited,
        EngineState { engine, .. }: &mut EngineState,
    ) -> Result<(), ActorProcessingErr> {
        engine.terminate(ORPHAN_GRACE).await;
        let tail = engine.take_log_tail();

        let failure = format!("the engine exited ({status})");
        let report = LaunchError::Exited { status, tail };
        self.startup_failure.try_send(report).map_err(|_| failure)?;
        myself.stop(None);
        Ok(())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<EngineExited>,
        EngineState { engine, .. }: &mut EngineState,
    ) -> Result<(), ActorProcessingErr> {
        if !engine.is_terminated() {
            tracing::info!("stopping the engine");
            engine.terminate(SHUTDOWN_GRACE).await;
        }
        Ok(())
    }
}
