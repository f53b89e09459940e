//! The request fields of a server's own disaggregation. Each function returns a JSON object that
//! is merged into a completion request.

use serde_json::Value;

use crate::shared::http::addresses::{BootstrapAddress, DataParallelRank};

pub(crate) enum DisaggProtocol {
    /// The prefill ends first, and the decode server then reads the blocks under a lease.
    Pull(PullProtocol),
    /// Both phases start at once, and the prefill server writes to the decode server's blocks. A
    /// server runs only one phase.
    Push(PushProtocol),
}

pub(crate) struct PullProtocol {
    /// Returns the fields that turn a completion into a prefill.
    pub(crate) prefill_params: fn() -> Value,
    /// Extracts the decode request's fields from a prefill response. Returns `None` if the first
    /// token ended the sequence and the server holds no blocks.
    pub(crate) decode_params: fn(&Value) -> Result<Option<Value>, MissingParams>,
    /// Whether a read after the lease has expired returns other blocks, instead of failing.
    pub(crate) has_unsafe_late_reads: bool,
    pub(crate) bootstrap: Option<BootstrapProtocol>,
}

impl PullProtocol {
    /// Returns the variant that the workers of `group` use, if any.
    pub(crate) fn bootstrap_of(&self, group: &str) -> Option<&BootstrapProtocol> {
        (self.bootstrap.as_ref()).filter(|it| group.starts_with(it.group_prefix))
    }
}

/// A variant in which the prefill server returns no parameters, and the worker composes them.
pub(crate) struct BootstrapProtocol {
    /// The start of the names of the groups that use it.
    pub(crate) group_prefix: &'static str,
    /// The route at which the bootstrap service lists its engines.
    pub(crate) path: &'static str,
    /// Takes the service's URL, that list and the prefill server's local rank. Returns further fields of
    /// the prefill request, and those of the decode request.
    pub(crate) pair_params: fn(&str, &Value, u16) -> Result<[Value; 2], MissingParams>,
}

pub(crate) struct PushProtocol {
    /// Returns new fields that pair a prefill request on the given server with its decode request.
    pub(crate) pair_params: fn(&BootstrapAddress, Option<DataParallelRank>) -> Value,
    /// Returns the fields that make the server skip the transfer. The output is then meaningless.
    pub(crate) probe_params: fn() -> Value,
}

/// A prefill response without the parameters for a decode request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response has no {field}; {remedy}")]
pub(crate) struct MissingParams {
    pub(crate) field: &'static str,
    pub(crate) remedy: &'static str,
}
