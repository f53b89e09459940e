//! Groups the commands in `--help`, and names the replacements of removed commands.

use clap::Command;

/// The commands under each heading.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Run a node", &["up", "join", "config", "doctor"]),
    (
        "Inspect a cluster",
        &["status", "nodes", "instances", "requests", "plan", "actors"],
    ),
    (
        "Operate a cluster",
        &["workers", "adapters", "weights", "quarantine", "keys"],
    ),
    ("Use a model", &["chat", "client-config", "fetch"]),
    ("Tools", &["bench", "check-gpus", "fault", "completions"]),
];

/// Removed commands and their replacements.
const REPLACEMENTS: &[(&str, &str)] = &[
    ("drain", "workers drain WORKER"),
    ("undrain", "workers drain --undo WORKER"),
    ("role", "workers role WORKER ROLE"),
    ("kv", "workers kv"),
    ("profiles", "workers profiles"),
    ("start-worker", "workers start PROFILE"),
    ("stop-worker", "workers stop NODE"),
    ("why", "requests ID"),
];

/// Lists the subcommands by group. clap supports only one heading for them.
pub(super) fn group_subcommands(command: Command) -> Command {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(Command::get_about);
            let about = about.cloned().unwrap_or_default();
            template += &format!("  {literal}{name:15}{literal:#}{about}\n");
        }
    }

    template += "\n`starling help COMMAND` describes a command.\n";
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// Returns an error message if `name` is a removed command.
pub(super) fn explain_removal(name: &str) -> Option<String> {
    let (_, replacement) = REPLACEMENTS.iter().find(|(removed, _)| *removed == name)?;
    Some(format!(
        "`{name}` was removed; use `starling {replacement}`"
    ))
}
