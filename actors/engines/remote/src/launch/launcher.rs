//! How the command of one kind of server is recognized and completed.

use super::command::EngineCommand;
use super::error::PlanError;
use super::group::GroupFlags;
use super::plan::{LaunchPlan, LaunchResources};

/// The command line of one kind of server.
pub(crate) trait Launcher: Sync {
    /// The programs and first arguments that start the server. An empty argument matches any.
    fn entry_points(&self) -> &'static [(&'static str, &'static str)];

    /// The package whose modules start the server under `python -m`, or one such module.
    fn python_module(&self) -> Option<&'static str> {
        None
    }

    /// The environment variables that the server reads in place of a flag, each with that flag.
    fn flag_variables(&self) -> &'static [(&'static str, &'static str)] {
        &[]
    }

    /// Whether `--config` names a YAML file with more flags.
    fn reads_flag_file(&self) -> bool {
        false
    }

    /// A flag to add that only newer releases have.
    fn optional_flag(&self) -> Option<OptionalFlag> {
        None
    }

    /// Returns `None` if the command leaves no room for Starling's KV connector.
    fn connector_probe(&self, _: &EngineCommand) -> Option<ConnectorProbe> {
        None
    }

    /// Returns `None` if the server cannot span machines.
    fn group_flags(&self) -> Option<&'static GroupFlags> {
        None
    }

    /// The flags that let the server free its devices' memory and keep its weights.
    fn sleep_flags(&self) -> Option<&'static [&'static str]> {
        None
    }

    /// Adds the server's flags, and the settings that connect the node to it.
    fn configure(
        &self,
        plan: &mut LaunchPlan,
        command: &EngineCommand,
        resources: &LaunchResources<'_>,
    ) -> Result<(), PlanError>;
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
}
