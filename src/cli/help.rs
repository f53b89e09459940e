//! Groups the commands in `--help`.

use clap::Command;

/// The commands under each heading.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Run a node", &["up", "join", "config", "doctor"]),
    (
        "Inspect a cluster",
        &[
            "status",
            "nodes",
            "instances",
            "requests",
            "usage",
            "plan",
            "actors",
        ],
    ),
    (
        "Operate a cluster",
        &[
            "workers",
            "adapters",
            "aliases",
            "weights",
            "writer",
            "quarantine",
            "keys",
        ],
    ),
    ("Use a model", &["chat", "batch", "client-config", "fetch"]),
    ("Tools", &["bench", "check-gpus", "fault", "completions"]),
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
