//! Compiles structured output grammars before admission, outside the worker actor.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::transport::stream::RpcError;
use starling_engine::LoadedModel;
use starling_platform::thread::spawn_blocking;
use starling_protocol::structured_output::StructuredOutput;
use tokio::time::timeout;

use crate::worker::errors::{admission_error, overloaded};

/// Must be well below the time a client waits for the worker to accept its request.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(5);

/// Compiles the grammar unless it is cached. An invalid or unsupported grammar is a client error.
pub(crate) async fn compile_grammar(
    model: &Arc<dyn LoadedModel>,
    structured_output: Option<&StructuredOutput>,
) -> Result<(), RpcError> {
    let Some(structured_output) = structured_output.cloned() else {
        return Ok(());
    };
    let model = Arc::clone(model);
    let compilation = spawn_blocking(move || model.compile_grammar(&structured_output));
    match timeout(COMPILE_TIMEOUT, compilation).await {
        Ok(Ok(compiled)) => compiled.map_err(|error| admission_error(&error)),
        Ok(Err(error)) => Err(RpcError::internal(format!(
            "grammar compilation failed: {error}"
        ))),
        // Compilation continues in the background, so a retry finds the grammar cached.
        Err(_) => Err(overloaded("timed out waiting for grammar compilation")),
    }
}
