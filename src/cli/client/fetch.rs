//! `starling fetch`: downloads a model into the Hugging Face cache.

use clap::Args;

use crate::cli::error::CliError;
use crate::config::{Config, DEFAULT_MODEL, EngineKind, Key};
use crate::node::model::load_progress::LoadProgress;
use crate::node::model::loader;

const EXAMPLES: &str = "\
Examples:
  starling fetch                           the default model
  starling fetch HuggingFaceTB/SmolLM2-360M-Instruct
  starling fetch ORG/NAME@v1.0             a branch, tag or commit
  starling fetch --engine vllm ORG/NAME    the tokenizer only

Models are stored in the standard Hugging Face cache and then load offline.
HF_HOME, HF_HUB_CACHE, HF_TOKEN, HF_ENDPOINT and HF_HUB_OFFLINE are honored.
Interrupted downloads resume.

Exit codes: 0 success, 1 download failed, 2 invalid model name.";

/// Download a model from the Hugging Face Hub and print its directory.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(crate) struct FetchArgs {
    /// ORG/NAME or ORG/NAME@REVISION
    #[arg(default_value = DEFAULT_MODEL)]
    model: String,
    /// Target engine; weights are downloaded only for the embedded engine
    #[arg(long, default_value = "embedded", value_parser = Vec::from_iter(EngineKind::choices().map(EngineKind::name)))]
    engine: String,
}

impl FetchArgs {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        // Substitute `simulated` for remote engines such as vLLM: it downloads the same files, and
        // its configuration is valid without an engine URL.
        let engine = if self.engine == "embedded" {
            "embedded"
        } else {
            "simulated"
        };
        let flags = [
            (Key::model, self.model),
            (Key::roles, "worker".to_owned()),
            (Key::engine, engine.to_owned()),
        ];
        let config = Config::load(false, None, &flags)?;
        let _log = crate::node::telemetry::logging::init(&config).map_err(CliError::failed)?;
        let mut progress = LoadProgress::start(&loader::display_name(&config));
        let path = loader::resolve_path(&config, &mut progress)
            .await
            .map_err(CliError::failed)?;
        drop(progress);
        let path = path.ok_or_else(|| CliError::failed("no model cache directory; set HF_HOME"))?;
        println!("{}", path.display());
        Ok(())
    }
}
