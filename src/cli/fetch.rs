//! `starling fetch`: a model into the cache before a node needs it.

use clap::Args;

use super::error::Failure;
use crate::config::Config;
use crate::config::DEFAULT_MODEL;
use crate::node::model_loader;
use crate::node::load_progress::LoadProgress;

const EXAMPLES: &str = "\
Examples:
  starling fetch                                     the default model
  starling fetch HuggingFaceTB/SmolLM2-360M-Instruct
  starling fetch ORG/NAME@v1.0                       a branch, a tag or a commit
  starling fetch --engine vllm ORG/NAME              its tokenizer alone

For images and machines without network: what is in the cache is used as it is,
and the hub is not asked. The cache is that of the hub's own tools; HF_HOME,
HF_HUB_CACHE, HF_TOKEN, HF_ENDPOINT and HF_HUB_OFFLINE mean what they mean there.
A download that broke off is gone on with.

Prints the folder. Exit codes: 0 it is there, 1 failed, 2 no such name.";

/// Bring a model from the Hugging Face hub, once, and print its folder.
#[derive(Debug, Args)]
#[command(after_long_help = EXAMPLES)]
pub(super) struct Fetch {
    /// ORG/NAME or ORG/NAME@REVISION
    #[arg(default_value = DEFAULT_MODEL)]
    model: String,
    /// The engine it is for: all but the embedded one need no weights
    #[arg(long, default_value = "embedded", value_parser = ["embedded", "simulated", "vllm", "sglang", "llama.cpp", "openai"])]
    engine: String,
}

impl Fetch {
    pub(super) async fn run(self) -> Result<(), Failure> {
        // The simulated engine reads as little as those elsewhere do, and needs no address.
        let engine = if self.engine == "embedded" { "embedded" } else { "simulated" };
        let flags = [("model", self.model), ("role", "worker".to_owned()), ("engine", engine.to_owned())];
        let config = Config::load(false, None, &flags)?;
        crate::node::logging::start(config.log, &config.log_level).map_err(Failure::failed)?;
        let mut progress = LoadProgress::begin(&model_loader::title(&config));
        let place = model_loader::place(&config, &mut progress).await.map_err(Failure::failed)?;
        drop(progress);
        let place = place.ok_or_else(|| Failure::failed("there is no folder to keep it in"))?;
        println!("{}", place.display());
        Ok(())
    }
}
