//! Has a guide compiled before the engine's thread gets the request that asks for it.
//!
//! Called by the doors of requests and of tickets that compute. What cannot be followed is refused here, as the client's fault.
//! Bounds: [`WAIT_MAX`]; how many may wait for the compiler is the engine's to say.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_protocol::structured_output::Guide;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::context::WorkerShared;
use super::errors::overloaded;
use super::errors::refusal;

/// Well below what a client waits for a worker's yes or no.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Compiles it, unless that is done already.
pub(crate) async fn prepare(shared: &WorkerShared, guide: Option<&Guide>) -> Result<(), Fault> {
    let Some(guide) = guide.cloned() else { return Ok(()) };
    let model = Arc::clone(&shared.model);
    match timeout(WAIT_MAX, spawn_blocking(move || model.prepare(&guide))).await {
        Ok(Ok(prepared)) => prepared.map_err(|error| refusal(&error)),
        Ok(Err(error)) => Err(Fault::new(FaultKind::Internal, format!("the guide was not compiled: {error}"))),
        // It is compiled to its end, and ready when the client comes back.
        Err(_) => Err(overloaded("other guides are being compiled")),
    }
}
