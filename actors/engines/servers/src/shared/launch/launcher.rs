//! How the command of one kind of server is recognized and completed.

use super::command::EngineCommand;
use super::error::PlanError;
use super::group::GroupFlags;
use super::plan::{LaunchPlan, LaunchResources};

/// The command line of one kind of server.
pub(crate) struct Launcher {
    /// The programs and first arguments that start the server. An empty argument matches any.
    pub(crate) entry_points: &'static [(&'static str, &'static str)],
    /// The package whose modules start the server under `python -m`, or one such module.
    pub(crate) python_module: Option<&'static str>,
    /// The environment variables that the server reads in place of a flag, each with that flag.
    pub(crate) flag_variables: &'static [(&'static str, &'static str)],
    /// Whether `--config` names a YAML file with more flags.
    pub(crate) reads_flag_file: bool,
    /// Whether an API key guards every route that generates text or controls the server.
    pub(crate) is_guarded_by_key: bool,
    /// A Python script that exits with 0 if Starling's package can make the key guard those routes.
    pub(crate) guard_probe: Option<&'static str>,
    /// A flag to add that only newer releases have.
    pub(crate) optional_flag: Option<OptionalFlag>,
    /// Returns `None` if the command leaves no room for Starling's KV connector.
    pub(crate) connector_probe: fn(&EngineCommand) -> Option<ConnectorProbe>,
    /// `None` if the server cannot span machines.
    pub(crate) group_flags: Option<&'static GroupFlags>,
    /// The flags that let the server free its devices' memory and keep its weights.
    pub(crate) sleep_flags: Option<&'static [&'static str]>,
    pub(crate) configure: Configure,
}

/// Adds the server's flags, and the settings that connect the node to it.
type Configure = fn(&mut LaunchPlan, &EngineCommand, &LaunchResources<'_>) -> Result<(), PlanError>;

impl Launcher {
    /// Runs any program that takes `--host` and `--port`.
    pub(crate) const GENERIC: Self = Self {
        entry_points: &[],
        python_module: None,
        flag_variables: &[],
        reads_flag_file: false,
        is_guarded_by_key: false,
        guard_probe: None,
        optional_flag: None,
        connector_probe: |_| None,
        group_flags: None,
        sleep_flags: None,
        configure: |plan, command, resources| {
            plan.listen(command, resources, None)?;
            plan.adopt_api_key(command, resources);
            plan.report_open_port();
            plan.copy_jinja_template(command);
            Ok(())
        },
    };
}

/// A flag that only newer releases have. Engines exit on an unknown flag.
#[derive(Debug, Clone, Copy)]
pub struct OptionalFlag {
    /// The name without dashes.
    pub name: &'static str,
    /// A Python script that exits with 0 if the installed release has the flag.
    pub probe: &'static str,
}

/// How to find out whether an engine can run Starling's KV connector.
#[derive(Debug, Clone, Copy)]
pub struct ConnectorProbe {
    /// A warning with the remedy, if the engine's flags most likely rule out the connector.
    pub conflict: Option<&'static str>,
    /// A Python script that exits with 0 if the connector can run, and with 3 if it is not
    /// installed.
    pub script: &'static str,
    /// The script's other exit codes, each with a warning that names the remedy.
    pub obstacles: &'static [(i32, &'static str)],
    /// Whether the connector selects the engine's own host tier where it cannot run itself.
    pub has_fallback: bool,
}
