//! Runs the engine of `starling up -- COMMAND` as a supervised child process.
//!
//! The engine starts before the node joins the cluster and stops after the node has drained and
//! left, so it has its own supervisor. The node treats it like any other remote engine. An
//! engine that spans machines is the exception: its [`group`] starts it after the node has joined.

mod actor;
mod connector_probe;
mod error;
mod flag_probe;
pub(crate) mod group;
mod log;
mod monitor;
mod plan;
mod process;
mod python_probe;
mod resources;
mod search_paths;
mod watchdog;

use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::Arc;

use actor::EngineProcess;
pub(crate) use error::LaunchError;
use group::EngineGroup;
use monitor::EngineMonitor;
use plan::{API_KEY_FILE, CONFIG_FILE, EngineCommand, GroupPlan, LaunchPlan, LaunchResources};
use process::{ACTOR_KIND, ProcessSpec, restart_policy};
use resources::{PortReservation, RuntimeDir};
use starling_cluster::supervision::{ActorRegistry, Handle, Restart, SupervisorHandle, child};
use tokio::sync::mpsc;
use watchdog::EngineTimeouts;

use crate::config::{Config, ConnectorMode, Key, MergedSettings, connector_mode, env_var};

/// A planned engine that has not started yet.
pub(crate) struct EngineLaunch {
    /// The flags that are part of the model version.
    pub(crate) model_settings: serde_json::Value,
    plan: LaunchPlan,
    secrets: Vec<String>,
    runtime_dir: RuntimeDir,
    port: PortReservation,
}

impl EngineLaunch {
    /// Plans the launch of `argv`, which must not be empty, and reserves its resources.
    pub(crate) async fn prepare(
        argv: Vec<String>,
        settings: MergedSettings,
    ) -> Result<Self, LaunchError> {
        let mut command = EngineCommand::parse(argv, plan::explicit(&settings, Key::engine))?;
        let yaml = match command.config_file() {
            Some(path) => std::fs::read_to_string(path)
                .map_err(|error| LaunchError::ConfigFile(path.to_owned(), error))?,
            None => String::new(),
        };
        command.add_defaults(&yaml, &env_var);

        let mode = connector_mode(&settings)?;
        let mut obstacle = None;
        let is_group = settings.contains_key(&Key::engine_group);
        let connector = match (mode, plan::accepts_connector(&command)) {
            (ConnectorMode::On, _) if is_group => return Err(LaunchError::GroupConnector),
            _ if is_group => false,
            (ConnectorMode::On, true) => true,
            (ConnectorMode::On, false) => return Err(LaunchError::ConnectorUnsupported),
            // vLLM does not start an encoder-decoder model that has a KV connector.
            (ConnectorMode::Auto, true) if command.serves_whisper() => false,
            (ConnectorMode::Auto, true) => {
                obstacle = connector_probe::find_obstacle(&command).await;
                obstacle.is_none()
            }
            (ConnectorMode::Auto, false) | (ConnectorMode::Off, _) => false,
        };

        let optional_flag = match plan::optional_flag(&command) {
            Some(flag) if flag_probe::supports_optional_flag(&command).await => Some(flag),
            _ => None,
        };

        let runtime_dir = RuntimeDir::create()?;
        let port = PortReservation::acquire()?;
        let resources = LaunchResources {
            runtime_dir: &runtime_dir.path,
            free_port: port.port,
            secret: rand::random(),
            connector,
            optional_flag,
        };
        let mut plan = LaunchPlan::new(&command, settings, &resources)?;
        plan.warnings.extend(obstacle);

        // The user's own script may import its neighbors.
        if command.is_recognized() {
            plan.env.extend(search_paths::safe_path_variable());
        }

        for (name, text) in [(API_KEY_FILE, &plan.api_key), (CONFIG_FILE, &plan.config)] {
            if let Some(text) = text {
                let path = format!("{}/{name}", runtime_dir.path);
                std::fs::write(&path, text)
                    .map_err(|error| LaunchError::RuntimeFile(path, error))?;
            }
        }

        let mut secrets = command.secrets();
        secrets.extend(plan.api_key.clone());

        Ok(Self {
            plan,
            model_settings: command.model_settings(),
            secrets,
            runtime_dir,
            port,
        })
    }

    /// Returns the node's settings, including those that connect it to the engine.
    pub(crate) fn settings(&self) -> &MergedSettings {
        &self.plan.settings
    }

    /// Returns the first word of the command.
    pub(crate) fn program(&self) -> &str {
        &self.plan.argv[0]
    }

    /// Returns the features that the command rules out, each with its remedy.
    pub(crate) fn warnings(&self) -> &[&'static str] {
        &self.plan.warnings
    }

    /// Fails if the node has no worker to use the engine.
    pub(crate) fn check_role(config: &Config) -> Result<(), LaunchError> {
        let has_worker = config.roles.worker;
        has_worker.then_some(()).ok_or(LaunchError::NoWorkerRole)
    }

    /// Fails if another server has the engine's TCP address.
    pub(crate) fn check_address(&self) -> Result<(), LaunchError> {
        if let Some(address) = &self.plan.address
            && TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        {
            return Err(LaunchError::AddressInUse(address.clone()));
        }
        Ok(())
    }

    /// Starts the engine without waiting for it to become ready, unless its group starts it.
    pub(crate) async fn start(self, config: &Config) -> Result<ManagedEngine, LaunchError> {
        self.check_address()?;

        let plan = self.plan;
        for warning in plan.warnings {
            tracing::warn!("{warning}");
        }

        let process = ProcessSpec {
            program: plan.argv[0].clone(),
            args: [&plan.argv[1..], &plan.added_args[..]].concat(),
            env: plan.env,
            secrets: self.secrets,
            runtime_dir: self.runtime_dir.path.clone(),
        };
        let timeouts =
            EngineTimeouts::new(config.engine_start_timeout, config.engine_stall_timeout);
        let (sender, escalations) = mpsc::channel(1);
        let mut engine = ManagedEngine {
            supervisor: SupervisorHandle::root(ActorRegistry::default(), restart_policy()).await?,
            escalations,
            process,
            monitor: Arc::new(EngineMonitor::new(timeouts, sender)),
            group: plan.group,
            _runtime_dir: self.runtime_dir,
            _port: self.port,
        };

        let added_flags = plan.added_args.join(" ");
        if engine.group.is_some() {
            tracing::info!(%added_flags, "the engine starts once its group is complete");
        } else {
            tracing::info!(%added_flags, "starting the engine");
            engine.spawn(config).await?;
        }
        Ok(engine)
    }
}

/// A supervised engine. Unless stopped first, it is killed when the node's process exits.
pub(crate) struct ManagedEngine {
    supervisor: SupervisorHandle,
    escalations: mpsc::Receiver<LaunchError>,
    process: ProcessSpec,
    monitor: Arc<EngineMonitor>,
    group: Option<GroupPlan>,
    _runtime_dir: RuntimeDir,
    _port: PortReservation,
}

impl ManagedEngine {
    async fn spawn(&mut self, config: &Config) -> Result<(), LaunchError> {
        let actor = EngineProcess {
            spec: self.process.clone(),
            monitor: self.monitor.clone(),
            devices: config.shared_devices.clone(),
        };
        let factory = move || (actor.clone(), ());
        let handle = Handle::new();
        let spec = child("engine", ACTOR_KIND, Restart::Transient, &handle, factory);

        let started = self.supervisor.add(spec).await;
        started.map_err(|error| self.escalations.try_recv().unwrap_or(error.into()))
    }

    pub(crate) fn monitor(&self) -> Arc<EngineMonitor> {
        self.monitor.clone()
    }

    /// Creates this node's member of the engine group, if the engine spans machines.
    pub(crate) fn group(&self) -> Option<EngineGroup> {
        let plan = self.group.clone()?;
        Some(EngineGroup::new(plan, self.process.clone(), self.monitor()))
    }

    /// Waits for a failure that restarts are unlikely to cure. Cancel-safe.
    pub(crate) async fn next_escalation(&mut self) -> Option<LaunchError> {
        self.escalations.recv().await
    }

    /// Terminates the engine and waits for its processes to exit.
    pub(crate) async fn stop(self) {
        if let Err(error) = self.supervisor.stop_all().await {
            tracing::warn!(%error, "failed to stop the engine cleanly");
        }
    }
}
