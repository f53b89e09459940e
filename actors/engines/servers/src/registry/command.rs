//! Recognizes the kind of server in a command line, and plans its launch. I/O-free.

use itertools::Itertools;

use crate::registry::{SERVERS, find_server};
use crate::shared::api::ServerKind;
use crate::shared::launch::command::{EngineCommand, SECRET_FLAGS};
use crate::shared::launch::config_file::{ConfigFile, YamlError};
use crate::shared::launch::error::PlanError;
use crate::shared::launch::group::{GroupOptions, GroupPlan};
use crate::shared::launch::launcher::{ConnectorProbe, Launcher, OptionalFlag};
use crate::shared::launch::plan::{LaunchPlan, LaunchResources};
use crate::shared::launch::settings::{LaunchSetting, LaunchSettings};

/// Runs the interpreter of the Python script `$0`: the one in its shebang line or, if the script is
/// a shell shim, the one in its directory.
const RUN_SCRIPT_INTERPRETER: &str = r#"
script=$(command -v "$0") && read -r shebang < "$script" || exit
case $shebang in
    '#!'*python*) exec ${shebang#??} "$@" ;;
    *) exec "${script%/*}/python" "$@" ;;
esac"#;

/// The command that starts a known kind of server. Not `Debug`, because it may contain API keys.
pub struct ServerCommand {
    kind: ServerKind,
    command: EngineCommand,
}

impl ServerCommand {
    /// Parses `argv`. `engine` is the value of `--engine`, which an unrecognized command requires.
    ///
    /// # Errors
    /// Fails if the kind of server is unknown, or flags cannot be appended to the command.
    pub fn parse(argv: Vec<String>, engine: Option<&str>) -> Result<Self, PlanError> {
        let (entry_point, detected) = (0..argv.len())
            .find_map(|index| Some((index, detect_server(&argv[index..])?)))
            .unzip();

        match leading_words(&argv) {
            ("docker" | "podman", _) => return Err(PlanError::Container),
            ("sh" | "bash", "-c" | "-lc") if detected.is_none() => {
                return Err(PlanError::QuotedCommand);
            }
            _ => {}
        }

        let kind = match (detected, engine) {
            (Some(detected), Some(engine)) if engine != detected.name => {
                return Err(PlanError::EngineMismatch(engine.to_owned(), detected.name));
            }
            (Some(detected), _) => detected,
            (None, engine) => engine.and_then(find_server).ok_or_else(unknown_command)?,
        };
        let mut args = argv[entry_point.unwrap_or(0)..].iter();
        if kind.capabilities.launcher.reads_flag_file
            && args.any(|arg| arg.starts_with("--config="))
        {
            return Err(PlanError::JoinedConfigFlag);
        }

        let command = EngineCommand::new(argv, entry_point);
        Ok(Self { kind, command })
    }

    /// Whether the command runs the engine itself, and not a script of the user's.
    pub fn is_recognized(&self) -> bool {
        self.command.entry_point.is_some()
    }

    /// Returns the path of the YAML file from which the engine reads more flags.
    pub fn config_file(&self) -> Option<&str> {
        let path = self.command.flags.value(&["config"]);
        path.filter(|_| self.launcher().reads_flag_file)
    }

    /// Adds the flags that the engine takes from its [configuration file](Self::config_file) and
    /// its environment, including assignments in an `env` wrapper.
    ///
    /// # Errors
    /// Fails if `yaml` is not a mapping that the node can read as the engine will.
    pub fn add_defaults(
        &mut self,
        yaml: &str,
        env_var: &dyn Fn(&str) -> Option<String>,
    ) -> Result<(), YamlError> {
        let launcher = self.launcher();
        let command = &mut self.command;
        command.file = ConfigFile::parse(yaml)?;
        command.flags.add_file(&command.file);

        for (variable, flag) in launcher.flag_variables {
            let prefix = format!("{variable}=");
            let assigned = command
                .argv
                .iter()
                .find_map(|arg| arg.strip_prefix(&prefix));
            let inherited = || env_var(variable).filter(|value| !value.is_empty());
            if let Some(value) = assigned.map(str::to_owned).or_else(inherited) {
                command.flags.add_default(flag, &value);
            }
        }

        if !launcher.is_guarded_by_key {
            command.confine_to_loopback();
        }
        Ok(())
    }

    /// Returns a command that runs the engine's Python interpreter under the same wrappers.
    pub fn interpreter(&self) -> Option<Vec<&str>> {
        let (wrappers, engine) = self.command.argv.split_at(self.command.entry_point?);
        let mut argv = wrappers.iter().map(String::as_str).collect_vec();
        if engine[0] == "-m" {
            return Some(argv);
        }

        // `uvx`, `uv tool run` and `pipx run` would install a package named after the shell.
        if argv
            .iter()
            .any(|arg| matches!(file_name(arg), "uvx" | "tool" | "pipx"))
        {
            return None;
        }
        argv.extend(["/bin/sh", "-c", RUN_SCRIPT_INTERPRETER, &engine[0]]);
        Some(argv)
    }

    /// Returns `None` if the command leaves no room for Starling's KV connector.
    pub fn connector_probe(&self) -> Option<ConnectorProbe> {
        (self.launcher().connector_probe)(&self.command)
    }

    /// Returns the flag to add that only newer releases have, unless the user has set it.
    pub fn optional_flag(&self) -> Option<OptionalFlag> {
        let flag = self.launcher().optional_flag;
        flag.filter(|flag| self.command.flags.switch(flag.name).is_none())
    }

    /// Returns a Python script that exits with 0 if the engine can load Starling's guard for the
    /// routes that ignore its API key.
    pub fn guard_probe(&self) -> Option<&'static str> {
        self.launcher().guard_probe
    }

    /// Returns the values that must not appear in logs, longest first.
    pub fn secrets(&self) -> Vec<String> {
        let values = self.command.flags.values(SECRET_FLAGS);
        values
            .flat_map(|value| value.split(','))
            .filter(|secret| !secret.is_empty())
            .sorted_by_key(|secret| std::cmp::Reverse(secret.len()))
            .map(str::to_owned)
            .collect()
    }

    /// Completes the command and the node's `settings`.
    ///
    /// # Errors
    /// Fails if they contradict each other, or ask for what the kind of server cannot do.
    pub fn plan(
        &self,
        settings: LaunchSettings,
        group: Option<GroupOptions>,
        resources: &LaunchResources<'_>,
    ) -> Result<LaunchPlan, PlanError> {
        let Self { kind, command } = self;
        let mut plan = LaunchPlan {
            argv: command.argv.clone(),
            settings,
            ..LaunchPlan::default()
        };
        plan.set_default(LaunchSetting::Engine, kind.name);
        plan.copy_model_flags(command);

        if let Some(options) = group {
            let flags = self.launcher().group_flags;
            let flags = flags.ok_or(PlanError::GroupUnsupported)?;
            plan.group = Some(GroupPlan::new(options, flags, command, &plan.settings)?);
        }
        (self.launcher().configure)(&mut plan, command, resources)?;

        if plan.get(LaunchSetting::SharedDevices).is_some() {
            let is_local = command.is_on_loopback() && plan.group.is_none();
            let flags = self.launcher().sleep_flags.filter(|_| is_local);
            for flag in flags.ok_or(PlanError::SharingUnsupported)? {
                plan.enable(command, flag);
            }
        }
        if let Some(flag) = resources.optional_flag {
            plan.enable(command, flag);
        }
        if let Some(key) = plan.api_key.clone() {
            let path = plan.add_file(resources, "api-key", key);
            plan.set_default(LaunchSetting::EngineApiKeyFile, path);
        }
        Ok(plan)
    }

    fn launcher(&self) -> &'static Launcher {
        self.kind.capabilities.launcher
    }
}

/// Returns the server whose entry point is at the start of `argv`.
fn detect_server(argv: &[String]) -> Option<ServerKind> {
    let (program, argument) = leading_words(argv);
    let is_entry_point =
        |&(name, first): &(&str, &str)| name == program && (first.is_empty() || first == argument);
    let is_module = |module: &str| {
        let rest = argument.strip_prefix(module);
        program == "-m" && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    };

    SERVERS.iter().copied().find(|kind| {
        let launcher = kind.capabilities.launcher;
        launcher.entry_points.iter().any(is_entry_point)
            || launcher.python_module.is_some_and(is_module)
    })
}

fn unknown_command() -> PlanError {
    let launchers = SERVERS.iter().map(|kind| kind.capabilities.launcher);
    let mut commands = launchers
        .flat_map(|launcher| launcher.entry_points)
        .map(|(program, argument)| format!("`{}`", format!("{program} {argument}").trim_end()));
    PlanError::UnknownCommand(commands.join(", "))
}

/// Returns the program's file name and its first argument.
fn leading_words(argv: &[String]) -> (&str, &str) {
    let word = |index: usize| argv.get(index).map_or("", String::as_str);
    (file_name(word(0)), word(1))
}

fn file_name(path: &str) -> &str {
    path.rsplit_once('/').map_or(path, |(_, name)| name)
}
