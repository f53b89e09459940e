//! The node's settings that apply to Python processes.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use starling_hub::HubOptions;
use starling_protocol::tokenizer::TokenizerBundle;

/// Checks that gateways can render the chat template of a tokenizer.
pub type TemplateValidator = fn(&TokenizerBundle) -> Result<(), Box<dyn Error>>;

/// How a node serves Python processes.
#[derive(Debug, Clone)]
pub struct PythonOptions {
    /// The path of the socket. `None` puts it in the data directory.
    pub socket: Option<PathBuf>,
    /// How to download a model's tokenizer. `None` if the node has no cache directory.
    pub hub: Option<HubOptions>,
    /// Limit on the waiting requests of each model.
    pub max_num_waiting_seqs: u32,
    /// How long a process may go without answering before it counts as hung.
    pub stall_timeout: Duration,
    /// Applied to each model that brings its own tokenizer.
    pub validate_template: TemplateValidator,
}
