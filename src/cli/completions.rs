//! `starling completions`: generates shell completion scripts.

use std::io::Write;

use clap::{Args, Command};
use clap_complete::Shell;

use super::error::CliError;

const EXAMPLES: &str = "\
Examples:
  source <(starling completions bash)
  starling completions zsh > ~/.zfunc/_starling
  starling completions fish > ~/.config/fish/completions/starling.fish";

/// Print a shell completion script.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

impl CompletionsArgs {
    pub(super) fn run(self, mut command: Command) -> Result<(), CliError> {
        // `generate` panics on a write error, so it must not write to a pipe.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "starling", &mut script);
        std::io::stdout()
            .write_all(&script)
            .map_err(CliError::failed)
    }
}
