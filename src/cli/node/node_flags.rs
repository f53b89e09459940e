//! Generates the flags of `up`, `join` and `config` from the settings table.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};
use itertools::Itertools;

use crate::config::settings::{Key, SETTINGS, Setting};

/// The settings that `-h` shows. `--help` shows all.
const COMMON_SETTINGS: &[Key] = &[
    Key::roles,
    Key::bind,
    Key::key_file,
    Key::engine_url,
    Key::worker_role,
    Key::http,
    Key::tls_cert_file,
    Key::tls_key_file,
    Key::api_keys_file,
];

/// Parsed flags as `(setting, value)` pairs. The help shows the defaults of `starling join` if
/// `JOIN` is set, and those of `starling up` otherwise.
#[derive(Debug, Default)]
pub(crate) struct NodeFlags<const JOIN: bool> {
    pub(crate) file: Option<PathBuf>,
    pub(crate) values: Vec<(Key, String)>,
}

impl<const JOIN: bool> NodeFlags<JOIN> {
    /// Puts the seeds that were given as positional arguments before those of `--seeds`.
    pub(crate) fn add_seeds(&mut self, members: Vec<String>) {
        if members.is_empty() {
            return;
        }
        let position = self.values.iter().position(|(key, _)| *key == Key::seeds);
        let flag_seeds = position.map(|index| self.values.swap_remove(index).1);
        let seeds = members.into_iter().chain(flag_seeds).join(",");
        self.values.push((Key::seeds, seeds));
    }

    fn build_arg(setting: &'static Setting) -> Arg {
        let default = setting.default_value(JOIN);
        let long_help = format!(
            "{}.\n\nMust be {}. Default: {default}. Environment: {}.",
            setting.help,
            setting.rule,
            setting.env_var()
        );

        let is_repeatable = matches!(
            setting.key,
            Key::roles | Key::labels | Key::served_model_name | Key::engine_url
        );
        let arg = Arg::new(setting.name)
            .long(setting.name)
            .aliases(setting.alias)
            .help(format!("{} [default: {default}]", setting.help))
            .long_help(long_help)
            .help_heading(setting.topic)
            .hide_short_help(!COMMON_SETTINGS.contains(&setting.key))
            .action(if is_repeatable {
                ArgAction::Append
            } else {
                ArgAction::Set
            });
        if let Some(placeholder) = setting.placeholder {
            return arg.value_name(placeholder);
        }

        // Without `require_equals`, the flag would consume a seed of `starling join`.
        arg.value_name("on|off")
            .num_args(0..=1)
            .require_equals(true)
            .default_missing_value("on")
    }
}

impl<const JOIN: bool> Args for NodeFlags<JOIN> {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf))
            .help("TOML configuration file with one key per flag; overrides STARLING_CONFIG");
        let command = command.arg(file).args(SETTINGS.iter().map(Self::build_arg));

        // vLLM separates names by spaces. That syntax would consume the seeds of `starling join`.
        if JOIN || command.get_positionals().any(|arg| !arg.is_last_set()) {
            return command;
        }
        let name = Key::served_model_name.setting().name;
        command.mut_args(|arg| {
            if arg.get_id() == name {
                arg.num_args(1..)
            } else {
                arg
            }
        })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const JOIN: bool> FromArgMatches for NodeFlags<JOIN> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut flags = Self::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.file = matches.get_one::<PathBuf>("config").cloned();
        for setting in SETTINGS {
            if let Some(mut occurrences) = matches.get_many::<String>(setting.name) {
                self.values.push((setting.key, occurrences.join(",")));
            }
        }
        Ok(())
    }
}
