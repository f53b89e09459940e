//! The actor that owns one run of the engine. It fails when the engine exits or hangs, so that
//! its supervisor restarts the actor and the engine.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::FailureSignal;

use super::LaunchError;
use super::monitor::{CHECK_INTERVAL, EngineMonitor};
use super::process::{ProcessSpec, RunningEngine, SHUTDOWN_GRACE};

#[derive(Clone)]
pub(super) struct EngineProcess {
    pub(super) spec: ProcessSpec,
    pub(super) monitor: Arc<EngineMonitor>,
}

pub(super) enum EngineMsg {
    /// Rearmed only after it has been handled.
    Check,
    /// The engine's main process exited with this status.
    Exited(String),
}

impl ractor::Message for EngineMsg {}

impl Actor for EngineProcess {
    type Msg = EngineMsg;
    type State = RunningEngine;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<EngineMsg>,
        (): (),
    ) -> Result<RunningEngine, ActorProcessingErr> {
        self.monitor.begin_run();
        myself.send_message(EngineMsg::Check)?;

        let failure = FailureSignal::new(&myself);
        let on_exit = move |status| drop(myself.send_message(EngineMsg::Exited(status)));
        RunningEngine::spawn(&self.spec, &failure, on_exit).map_err(|error| {
            let error = LaunchError::Spawn(self.spec.program.clone(), error);
            let message = error.to_string();
            if self.monitor.is_first_start() {
                self.monitor.escalate(error);
            } else {
                self.monitor.record_failure(error);
            }
            message.into()
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<EngineMsg>,
        message: EngineMsg,
        engine: &mut RunningEngine,
    ) -> Result<(), ActorProcessingErr> {
        let (summary, error) = match message {
            EngineMsg::Check => {
                let Some(hang) = self.monitor.check(engine.take_has_printed()) else {
                    myself.send_after(CHECK_INTERVAL, || EngineMsg::Check);
                    return Ok(());
                };
                let tail = engine.abort().await;
                (hang.to_string(), LaunchError::Hung { hang, tail })
            }
            EngineMsg::Exited(status) => {
                let tail = engine.abort().await;
                let summary = format!("the engine exited ({status})");
                (summary, LaunchError::Exited { status, tail })
            }
        };

        // A first start most likely fails on its command, so it is not repeated.
        if self.monitor.is_first_start() {
            self.monitor.escalate(error);
            myself.stop(None);
            return Ok(());
        }
        self.monitor.record_failure(error);
        Err(summary.into())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<EngineMsg>,
        engine: &mut RunningEngine,
    ) -> Result<(), ActorProcessingErr> {
        if !engine.is_terminated() {
            tracing::info!("stopping the engine");
            engine.terminate(SHUTDOWN_GRACE).await;
        }
        Ok(())
    }
}
