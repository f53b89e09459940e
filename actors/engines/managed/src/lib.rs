//! Runs the engine of `starling up -- COMMAND` as a supervised child process.
//!
//! The engine starts before the node joins the cluster and stops after the node has drained and
//! left, so it has its own supervisor. The node treats it like any other remote engine. An
//! engine that spans machines is the exception: its [`group`] starts it after the node has joined.

#![forbid(unsafe_code)]

mod actor;
mod connector_fallback;
mod error;
pub mod group;
mod log;
mod monitor;
mod options;
mod probes;
mod process;
mod resources;
mod run_history;
mod search_paths;

use std::io::ErrorKind;
use std::net::{IpAddr, TcpListener};
use std::sync::{Arc, OnceLock};

use actor::EngineProcess;
use connector_fallback::ConnectorFallback;
pub use error::LaunchError;
use group::EngineGroup;
use monitor::{EngineMonitor, Workers};
use options::env_var;
pub use options::{ConnectorMode, LaunchOptions, RunOptions};
use process::{ACTOR_KIND, ProcessSpec, restart_policy};
use resources::{PortReservation, RuntimeDir};
pub use run_history::Hang;
use run_history::{EngineTimeouts, RunHistory};
use starling_actors::worker::context::WorkerContext;
use starling_actors::worker::shared_devices::SharedDevices;
use starling_backend_remote::{
    GroupPlan, LaunchPlan, LaunchResources, LaunchSetting, ServerCommand,
};
use starling_cluster::supervision::{ActorRegistry, Handle, Restart, SupervisorHandle, child};
use tokio::sync::{mpsc, watch};

/// A planned engine that has not started yet.
pub struct EngineLaunch {
    plan: LaunchPlan,
    fallback: ConnectorFallback,
    secrets: Vec<String>,
    runtime_dir: RuntimeDir,
    port: PortReservation,
}

impl EngineLaunch {
    /// Plans the launch of `argv`, which must not be empty, and reserves its resources.
    pub async fn prepare(argv: Vec<String>, options: LaunchOptions) -> Result<Self, LaunchError> {
        let engine = options.settings.get(&LaunchSetting::Engine);
        let mut command = ServerCommand::parse(argv, engine.map(String::as_str))?;
        let path = command.config_file().unwrap_or_default().to_owned();
        let yaml = command
            .config_file()
            .map(starling_platform::fs::read_text)
            .transpose();
        let yaml = yaml.map_err(|error| LaunchError::ConfigFile(path.clone(), error))?;
        command
            .add_defaults(&yaml.unwrap_or_default(), &env_var)
            .map_err(|error| LaunchError::ConfigSyntax(path, error))?;

        let mut obstacle = None;
        let is_group = options.group.is_some();
        let connector = match (options.connector, command.connector_probe()) {
            (ConnectorMode::On, _) if is_group => return Err(LaunchError::GroupConnector),
            (_, Some(probe)) if is_group && !probe.has_fallback => false,
            (ConnectorMode::On, Some(_)) => true,
            (ConnectorMode::On, None) => return Err(LaunchError::ConnectorUnsupported),
            (ConnectorMode::Auto, Some(probe)) => {
                obstacle = probes::find_connector_obstacle(&command, probe).await;
                obstacle.is_none()
            }
            (ConnectorMode::Auto, None) | (ConnectorMode::Off, _) => false,
        };
        let optional_flag = probes::find_optional_flag(&command).await;
        let has_guard = probes::has_guard(&command).await;

        let runtime_dir = RuntimeDir::create()?;
        let port = PortReservation::acquire()?;
        let mut resources = LaunchResources {
            runtime_dir: &runtime_dir.path,
            free_port: port.port,
            secret: rand::random(),
            connector,
            host_bytes: options.host_bytes,
            shared_memory_bytes: rustix::fs::statvfs("/dev/shm")
                .map_or(0, |space| space.f_bavail * space.f_frsize),
            optional_flag,
            has_guard,
        };
        let mut plan = command.plan(options.settings.clone(), options.group.clone(), &resources)?;
        plan.warnings.extend(obstacle);

        resources.connector = false;
        let bare = command.plan(options.settings, options.group, &resources)?;
        let is_optional =
            options.connector == ConnectorMode::Auto && bare.added_args != plan.added_args;
        let fallback = ConnectorFallback {
            args: is_optional.then(|| [&bare.argv[1..], &bare.added_args[..]].concat()),
            reason: Arc::default(),
        };
        // With native disaggregation, the engine cannot take the connector anyway. With a socket
        // of the user's, a script may add the connector itself.
        let is_set = |setting| plan.settings.contains_key(&setting);
        if let Some((_, reason)) = obstacle.and_then(|warning| warning.split_once(": "))
            && !is_set(LaunchSetting::NativeDisaggregation)
            && !is_set(LaunchSetting::KvConnectorSocket)
        {
            fallback.reason.get_or_init(|| reason.to_owned());
        }

        // The user's own script may import its neighbors.
        if command.is_recognized() {
            plan.env.extend(search_paths::safe_path_variable());
        }

        for (path, text) in &plan.files {
            std::fs::write(path, text)
                .map_err(|error| LaunchError::RuntimeFile(path.clone(), error))?;
        }

        let mut secrets = command.secrets();
        secrets.extend(plan.api_key.clone());

        Ok(Self {
            plan,
            fallback,
            secrets,
            runtime_dir,
            port,
        })
    }

    /// Returns the completed command and settings.
    pub fn plan(&self) -> &LaunchPlan {
        &self.plan
    }

    /// Returns the cell with the reason why the engine runs without the KV connector, once that is known.
    pub fn no_connector_reason(&self) -> Arc<OnceLock<String>> {
        self.fallback.reason.clone()
    }

    /// Makes the engine announce `address` to other engines, unless its environment names another.
    pub fn set_node_address(&mut self, address: IpAddr) {
        let names = self.plan.address_variables.iter();
        let unset = names.filter(|name| env_var(name).is_none());
        self.plan
            .env
            .extend(unset.map(|name| (*name, address.to_string())));
    }

    /// Returns `text` without the API keys and tokens of the command.
    pub fn redact(&self, text: &str) -> String {
        let secrets = self.secrets.iter();
        secrets.fold(text.to_owned(), |text, secret| {
            text.replace(secret, "[redacted]")
        })
    }

    /// Returns whether the engine will serve HTTP on the TCP port `port`.
    pub fn has_port(&self, port: u16) -> bool {
        let address = self.plan.address.as_deref();
        address.is_some_and(|address| address.ends_with(&format!(":{port}")))
    }

    /// Adds a warning, which is logged when the engine starts.
    pub fn warn(&mut self, warning: &'static str) {
        self.plan.warnings.push(warning);
    }

    /// Fails if another server has the engine's TCP address.
    pub fn check_address(&self) -> Result<(), LaunchError> {
        if let Some(address) = &self.plan.address
            && TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        {
            return Err(LaunchError::AddressInUse(address.clone()));
        }
        Ok(())
    }

    /// Starts the engine without waiting for it to become ready, unless its group starts it.
    pub async fn start(self, options: RunOptions) -> Result<ManagedEngine, LaunchError> {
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
        let timeouts = EngineTimeouts::new(options.start_timeout, options.stall_timeout);
        let (sender, escalations) = mpsc::channel(1);
        let workers = watch::Sender::new(None);
        let monitor = EngineMonitor {
            history: RunHistory::new(timeouts),
            fallback: self.fallback,
            workers: workers.subscribe(),
            escalations: sender,
        };
        let mut engine = ManagedEngine {
            supervisor: SupervisorHandle::root(ActorRegistry::default(), restart_policy()).await?,
            escalations,
            process,
            monitor: Arc::new(monitor),
            workers,
            group: plan.group,
            _runtime_dir: self.runtime_dir,
            _port: self.port,
        };

        let added_flags = plan.added_args.join(" ");
        if engine.group.is_some() {
            tracing::info!(%added_flags, "the engine starts once its group is complete");
        } else {
            tracing::info!(%added_flags, "starting the engine");
            engine.spawn(options.shared_devices).await?;
        }
        Ok(engine)
    }
}

/// A supervised engine. Unless stopped first, it is killed when the node's process exits.
pub struct ManagedEngine {
    supervisor: SupervisorHandle,
    escalations: mpsc::Receiver<LaunchError>,
    process: ProcessSpec,
    monitor: Arc<EngineMonitor>,
    workers: watch::Sender<Workers>,
    group: Option<GroupPlan>,
    _runtime_dir: RuntimeDir,
    _port: PortReservation,
}

impl ManagedEngine {
    async fn spawn(&mut self, devices: Option<SharedDevices>) -> Result<(), LaunchError> {
        let actor = EngineProcess {
            spec: self.process.clone(),
            monitor: self.monitor.clone(),
            devices,
        };
        let factory = move || (actor.clone(), ());
        let handle = Handle::new();
        let spec = child("engine", ACTOR_KIND, Restart::Transient, &handle, factory);

        let started = self.supervisor.add(spec).await;
        started.map_err(|error| self.escalations.try_recv().unwrap_or(error.into()))
    }

    /// Returns the function that publishes the node's workers, which tell whether the engine hangs.
    pub fn worker_publisher(&self) -> impl Fn(&[Arc<WorkerContext>]) + use<> {
        let sender = self.workers.clone();
        move |workers: &[Arc<WorkerContext>]| drop(sender.send_replace(Some(workers.to_vec())))
    }

    /// Creates this node's member of the engine group, if the engine spans machines.
    pub fn group(&self) -> Option<EngineGroup> {
        let plan = self.group.clone()?;
        Some(EngineGroup::new(
            plan,
            self.process.clone(),
            self.monitor.clone(),
        ))
    }

    /// Waits for a failure that restarts are unlikely to cure. Cancel-safe.
    pub async fn next_escalation(&mut self) -> Option<LaunchError> {
        self.escalations.recv().await
    }

    /// Terminates the engine and waits for its processes to exit.
    pub async fn stop(self) {
        if let Err(error) = self.supervisor.stop_all().await {
            tracing::warn!(%error, "failed to stop the engine cleanly");
        }
    }
}
