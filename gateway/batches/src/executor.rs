//! The interface through which a gateway serves the lines of batches.

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_protocol::generate_call::UntilRouted;

use crate::batch::{Endpoint, Submitter};

/// Serves the lines of batches as a gateway serves requests.
pub trait LineExecutor: Send + Sync + 'static {
    /// Returns `false` if the cluster has models, and none by this name.
    fn may_serve(&self, submitter: &Submitter, model: &str) -> bool;

    /// Makes one attempt. Dropping the future cancels it.
    fn execute(&self, request: LineRequest) -> BoxFuture<'static, LineResponse>;
}

/// One attempt at a line.
#[derive(derive_more::Debug)]
pub struct LineRequest {
    /// On whose behalf it runs.
    pub submitter: Submitter,
    /// Its route.
    pub endpoint: Endpoint,
    /// The request, as JSON.
    #[debug(skip)]
    pub body: Bytes,
    /// One of the two priorities of batches.
    pub priority: i32,
    /// Holds the line's place among those that wait.
    pub until_routed: UntilRouted,
}

/// The outcome of one attempt.
#[derive(derive_more::Debug)]
pub struct LineResponse {
    /// The HTTP status.
    pub status: u16,
    /// The ID in the request's record.
    pub request_id: String,
    /// The response or the error, as JSON.
    #[debug(skip)]
    pub body: Bytes,
    /// Set if the cluster is at fault, and may recover: the error, without any text of the request.
    pub transient_error: Option<String>,
}
