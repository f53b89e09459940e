//! Runs the engine of `starling up -- COMMAND` as a supervised child process.
//!
//! The engine starts before the node joins the cluster and stops after the node has drained and
//! left, so it has its own supervisor. The node treats it like any other remote engine.

mod actor;
mod connector_probe;
mod error;
mod log;
mod plan;
mod process_group;
mod resources;

use std::io::ErrorKind;
use std::net::TcpListener;
use std::time::Duration;

use actor::{EngineProcess, KILL_TIMEOUT, SHUTDOWN_GRACE};
pub(crate) use error::LaunchError;
use plan::{API_KEY_FILE, EngineCommand, LaunchPlan, LaunchResources};
use resources::{PortReservation, RuntimeDir};
use starling_cluster::supervision::{
    ActorRegistry, Handle, Restart, RestartPolicy, SupervisorHandle, child,
};
use tokio::sync::mpsc;

use crate::config::{Config, ConnectorMode, Key, MergedSettings, connector_mode, env_var};

/// A planned engine that has not started yet.
pub(crate) struct EngineLaunch {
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
        let connector = match (mode, plan::accepts_connector(&command)) {
            (ConnectorMode::On, true) => true,
            (ConnectorMode::On, false) => return Err(LaunchError::ConnectorUnsupported),
            (ConnectorMode::Auto, true) => {
                obstacle = connector_probe::find_obstacle(&command).await;
                obstacle.is_none()
            }
            (ConnectorMode::Auto, false) | (ConnectorMode::Off, _) => false,
        };

        let runtime_dir = RuntimeDir::create()?;
        let port = PortReservation::acquire()?;
        let resources = LaunchResources {
            runtime_dir: &runtime_dir.path,
            free_port: port.port,
            connector,
        };
        let mut plan = LaunchPlan::new(&command, settings, &resources)?;
        plan.warnings.extend(obstacle);

        if let Some(key) = &plan.api_key {
            let path = format!("{}/{API_KEY_FILE}", runtime_dir.path);
            std::fs::write(&path, key).map_err(|error| LaunchError::ApiKeyFile(path, error))?;
        }

        Ok(Self {
            plan,
            secrets: command.secrets(),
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

    /// Fails if another server has the engine's address. The node would mistake it for its engine.
    pub(crate) fn check_address(&self) -> Result<(), LaunchError> {
        let address = &self.plan.address;
        if TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
            return Err(LaunchError::AddressInUse(address.clone()));
        }
        Ok(())
    }

    /// Starts the engine without waiting for it to become ready.
    pub(crate) async fn start(self) -> Result<ManagedEngine, LaunchError> {
        self.check_address()?;

        let plan = self.plan;
        for warning in plan.warnings {
            tracing::warn!("{warning}");
        }
        tracing::info!(added_flags = %plan.added_args.join(" "), "starting the engine");

        let (sender, mut startup_failure) = mpsc::channel(1);
        let process = EngineProcess {
            program: plan.argv[0].clone(),
            args: [&plan.argv[1..], &plan.added_args[..]].concat(),
            secrets: self.secrets,
            runtime_dir: self.runtime_dir.path.clone(),
            startup_failure: sender,
        };

        let supervisor = SupervisorHandle::root(ActorRegistry::default(), restart_policy()).await?;
        let factory = move || (process.clone(), ());
        let spec = child(
            "engine",
            "engine-process",
            Restart::Transient,
            &Handle::new(),
            factory,
        );

        if let Err(error) = supervisor.add(spec).await {
            return Err(startup_failure.try_recv().unwrap_or(error.into()));
        }

        Ok(ManagedEngine {
            supervisor,
            startup_failure,
            _runtime_dir: self.runtime_dir,
            _port: self.port,
        })
    }
}

fn restart_policy() -> RestartPolicy {
    RestartPolicy {
        min_backoff: Duration::from_secs(1),
        max_backoff: Duration::from_secs(60),
        // Uptime includes loading the model, which can take minutes.
        healthy_after: Duration::from_secs(600),
        stop_timeout: SHUTDOWN_GRACE + 2 * KILL_TIMEOUT,
        ..RestartPolicy::without_escalation()
    }
}

/// A supervised engine. Unless stopped first, it is killed when the node's process exits.
pub(crate) struct ManagedEngine {
    supervisor: SupervisorHandle,
    startup_failure: mpsc::Receiver<LaunchError>,
    _runtime_dir: RuntimeDir,
    _port: PortReservation,
}

impl ManagedEngine {
    /// Runs the node's `startup`, and fails if the engine exits meanwhile. Once `startup` has
    /// finished, an engine that exits is restarted.
    pub(crate) async fn monitor_startup<T>(
        &mut self,
        startup: impl Future<Output = T>,
    ) -> Result<T, LaunchError> {
        let output = tokio::select! {
            output = startup => output,
            Some(failure) = self.startup_failure.recv() => return Err(failure),
        };
        self.startup_failure.close();
        self.startup_failure.recv().await.map_or(Ok(output), Err)
    }

    /// Terminates the engine and waits for its processes to exit.
    pub(crate) async fn stop(self) {
        if let Err(error) = self.supervisor.stop_all().await {
            tracing::warn!(%error, "failed to stop the engine cleanly");
        }
    }
}
