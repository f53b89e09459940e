//! The actor that owns one run of the engine. It fails when the engine exits or hangs, so that
//! its supervisor restarts the actor and the engine.

use std::sync::Arc;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_actors::worker::shared_devices::{DeviceLock, SharedDevices};
use starling_cluster::supervision::FailureSignal;
use tokio::task::JoinSet;

use super::LaunchError;
use super::monitor::{CHECK_INTERVAL, EngineMonitor};
use super::process::{ProcessSpec, RunningEngine, SHUTDOWN_GRACE};
use super::run_history::Run;

#[derive(Clone)]
pub(super) struct EngineProcess {
    pub(super) spec: ProcessSpec,
    pub(super) monitor: Arc<EngineMonitor>,
    pub(super) devices: Option<SharedDevices>,
}

pub(super) enum EngineMsg {
    Acquired(std::io::Result<Arc<DeviceLock>>),
    /// Rearmed only after it has been handled.
    Check,
    /// The engine's main process exited with this status.
    Exited(String),
}

impl ractor::Message for EngineMsg {}

#[derive(Default)]
pub(super) struct EngineRun {
    /// `None` while the engine waits for its shared devices.
    engine: Option<RunningEngine>,
    lock: Option<Arc<DeviceLock>>,
    acquiring: JoinSet<()>,
    course: Run,
}

impl EngineProcess {
    fn spawn(&self, myself: ActorRef<EngineMsg>, run: &mut EngineRun) -> Result<(), LaunchError> {
        myself.send_message(EngineMsg::Check).ok();

        // Duplicates survive `exec`, so the devices stay locked if the node dies before its engine.
        let files = run.lock.iter().flat_map(|lock| &lock.files);
        let inherited: Result<Vec<_>, _> = files.map(rustix::io::dup).collect();
        let _inherited = inherited.map_err(|error| LaunchError::SharedDevices(error.into()))?;

        let failure = FailureSignal::new(&myself);
        let on_exit = move |status| drop(myself.send_message(EngineMsg::Exited(status)));
        let fallback = &self.monitor.fallback;
        let spec = fallback.select(&self.spec, fallback.has_stepped_down());
        let engine = RunningEngine::spawn(&spec, &failure, on_exit)
            .map_err(|error| LaunchError::Spawn(self.spec.program.clone(), error))?;
        run.engine = Some(engine);
        Ok(())
    }

    fn fail_start(&self, run: &EngineRun, error: LaunchError) -> ActorProcessingErr {
        let message = error.to_string();
        if self.monitor.is_first_start() {
            self.monitor.escalate(error);
        } else {
            self.monitor.record_failure(&run.course, error);
        }
        message.into()
    }
}

impl Actor for EngineProcess {
    type Msg = EngineMsg;
    type State = EngineRun;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<EngineMsg>,
        (): (),
    ) -> Result<EngineRun, ActorProcessingErr> {
        let mut run = EngineRun::default();
        if let Some(devices) = self.devices.clone() {
            let limit = self.monitor.history.timeouts.start;
            run.acquiring.spawn(async move {
                let lock = devices.acquire(limit).await;
                myself.send_message(EngineMsg::Acquired(lock)).ok();
            });
        } else if let Err(error) = self.spawn(myself, &mut run) {
            return Err(self.fail_start(&run, error));
        }
        Ok(run)
    }

    async fn handle(
        &self,
        myself: ActorRef<EngineMsg>,
        message: EngineMsg,
        run: &mut EngineRun,
    ) -> Result<(), ActorProcessingErr> {
        let (summary, error) = match (message, run.engine.as_mut()) {
            (EngineMsg::Acquired(lock), _) => {
                let started = lock.map_err(LaunchError::SharedDevices).and_then(|lock| {
                    run.lock = Some(lock);
                    self.spawn(myself, run)
                });
                return started.map_err(|error| self.fail_start(run, error));
            }
            (_, None) => return Ok(()),
            (EngineMsg::Check, Some(engine)) => {
                if let Some(error) = run.lock.as_ref().and_then(|lock| lock.failure.get()) {
                    engine.abort().await;
                    return Err(format!("the engine did not sleep or wake: {error}").into());
                }
                let has_printed = engine.take_has_printed();
                let Some(hang) = self.monitor.check(&mut run.course, has_printed) else {
                    myself.send_after(CHECK_INTERVAL, || EngineMsg::Check);
                    return Ok(());
                };
                let tail = engine.abort().await;
                (hang.to_string(), LaunchError::Hung { hang, tail })
            }
            (EngineMsg::Exited(status), Some(engine)) => {
                let tail = engine.abort().await;
                let summary = format!("the engine exited ({status})");
                (summary, LaunchError::Exited { status, tail })
            }
        };

        // A first start most likely fails on its command, so it is repeated only with another.
        if self.monitor.is_first_start() {
            if self.monitor.fallback.step_down(&error) {
                return Err(summary.into());
            }
            self.monitor.escalate(error);
            myself.stop(None);
            return Ok(());
        }
        self.monitor.record_failure(&run.course, error);
        Err(summary.into())
    }

    async fn post_stop(
        &self,
        _myself: ActorRef<EngineMsg>,
        run: &mut EngineRun,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(engine) = &mut run.engine
            && !engine.is_terminated()
        {
            tracing::info!("stopping the engine");
            engine.terminate(SHUTDOWN_GRACE).await;
        }
        Ok(())
    }
}
